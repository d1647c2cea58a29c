"""Erasing users and clearing tenants, with real nodes."""

import concurrent.futures
import functools
import json
import pathlib
import re
import time

import pytest
from harness import backups, persistence, prompts, testbed
from harness.prompts import BLOCK_BYTES, SERVICES, cached, chat, command, missed, prose
from harness.testbed import MIB, chain, wait_until


def test_an_erased_user_is_in_no_file_and_not_on_a_node_that_returns(binary, tmp_path):
    settings = SERVICES | persistence.settings(16 * MIB, 64 * MIB) | {"audit": {"file": str(tmp_path / "audit")}}
    texts = {user: [f"{user}-secret-{number} {prose(number, 300)}" for number in range(12)] for user in ("ann", "bob")}
    with prompts.Engine() as engine, testbed.start_cluster(binary, 3, settings | engine.settings()) as cluster:
        first, _, last = members = cluster.nodes
        for at, node in enumerate(members):
            engine.connect(node)
            for user in texts:
                for text in texts[user][at::3]:
                    assert chat(first, text, cache_salt=user, prompt_cache_retention="24h").retention.startswith("kept")
        repeatable = {"model": "m", "messages": [{"role": "user", "content": texts["ann"][0]}], "temperature": 0, "cache_salt": "ann"}
        prompts.send(first, repeatable, **{"cache-control": "max-stale"})
        persistence.stop(last)
        assert prompts.files_with("ann-secret", f"{cluster.folder.name}/data-2")
        report = prompts.send(first, {"cache_salt": "ann"}, "/api/v1/kv-cache/erase").body
        assert (report["entries"], len(report["pending_nodes"])) == (1, 1)
        assert not prompts.files_with("ann-secret", *(f"{cluster.folder.name}/data-{at}" for at in (0, 1)))
        persistence.start(last)
        engine.connect(last)
        wait_until(lambda: not prompts.files_with("ann-secret", cluster.folder.name), "the returning node to erase")
        wait_until(lambda: all(cached(chat(first, text, cache_salt="bob")) for text in texts["bob"]), "the others' hits")
        with concurrent.futures.ThreadPoolExecutor(4) as pool:
            assert not any(pool.map(lambda text: cached(chat(first, text, cache_salt="ann")), texts["ann"]))
        assert any(json.loads(line)["route"] == "/api/v1/kv-cache/erase" for line in (tmp_path / "audit").read_text().splitlines())


def test_erasures_at_once_reach_past_a_clear_and_stop_running_requests(start_gateway):
    node, engine = start_gateway()
    cache, keys = engine.client.namespace("m").for_user("ann"), chain(1)
    running = cache.for_request(began=time.time())
    assert chat(node, prose(1, 99), service="other", cache_salt="ann", prompt_cache_retention="24h").retention.startswith("kept")
    prompts.send(node, {}, "/api/v1/kv-cache/clear/all", "other")
    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        list(pool.map(functools.partial(prompts.send, node, {"cache_salt": "ann"}, "/api/v1/kv-cache/erase"), ["other", "default"] * 4))
    assert json.loads(node.get("/v1/prompts", "admin")[1])["prompts"] == []
    assert (running.store(keys, [b"late"]), cache.store(keys, [b"new"])) == (0, 1)


def test_the_embedded_model_forgets_an_erased_user(binary, own_node):
    model = json.loads(own_node.get("/v1/models")[1])["data"][0]["id"]

    def reused(user):
        body = {"model": model, "prompt": prose(1, 40), "max_tokens": 1, "cache_salt": user}
        return cached(prompts.send(own_node, body, "/v1/completions"))

    wait_until(lambda: reused("ann") and reused("bob"), "both prompts to be stored")
    assert command(binary, own_node, "prompts", "erase", "ann").stdout == "erased\n"
    assert reused("ann") == 0 < reused("bob")
    wait_until(lambda: missed(own_node)["evicted"], "the reason")
    assert own_node.post("/api/v1/kv-cache/erase", {"cache_salt": ""})[1]["code"] == "field_invalid"


def test_an_erasure_reaches_the_responses_of_an_earlier_lossy_strategy(binary, own_node):
    def is_cached():
        body = {"text": "Once upon", "max_length": 2, "temperature": 0, "cache_salt": "ann"}
        return own_node.post("/api/v1/kv-cache/process", body)[1]["metadata"]["cache"] == "response"

    def accept(error):
        command(binary, own_node, "strategy", "default", "lru", "--quantize", "--error-max", error).check_returncode()

    accept(0.3)
    wait_until(is_cached, "a cached response")
    accept(0.2)
    assert not is_cached()
    assert command(binary, own_node, "prompts", "erase", "ann").stdout == "erased\n"
    accept(0.3)
    assert not is_cached()


def occurs_in_pool(node, text):
    """Searches the start of each mapping that the node leaves out of core dumps."""
    process = pathlib.Path("/proc", str(node.process.pid))
    mappings = re.findall(r"(?ms)^(\w+)-(\w+) rw-p .*?^VmFlags:(.*?)$", (process / "smaps").read_text())
    with (process / "mem").open("rb", buffering=0) as memory:
        for start, end, flags in mappings:
            memory.seek(int(start, 16))
            if "dd" in flags.split() and text in memory.read(min(MIB, int(end, 16) - int(start, 16))):
                return True
    return False


def test_an_erasure_also_wipes_bytes_that_share_a_page_with_another_service(binary, connect):
    with testbed.start_node(binary, SERVICES | {"cache": {"shrink": False}}) as node:
        erased = connect(node, service="probe").namespace("m").for_user("ann")
        other = connect(node, service="other").namespace("m")
        for key in (keys := chain(4)):
            assert other.store([key], [key]) == erased.store([key], [b"a secret" * 2048]) == 1
        assert occurs_in_pool(node, b"a secret")
        assert node.post("/api/v1/kv-cache/erase", {"cache_salt": "ann"}, {"x-ultrakv-service": "probe"})[0] == 200
        assert not occurs_in_pool(node, b"a secret")
        assert all(other.load([key], [found := bytearray(16)]) == 1 and found == key for key in keys)


def test_an_erasure_counts_its_blocks_and_names_the_engines(start_gateway, tmp_path):
    node, engine = start_gateway({"audit": {"file": str(tmp_path / "audit")}})
    chat(node, "x" * (5 * prompts.BLOCK_TEXT + 1), cache_salt="ann", service="other")
    assert prompts.erase(node, "anne", "other")["blocks"] == 0
    report = prompts.erase(node, "ann", "other")
    assert {"engine": "own_cache"}.items() <= {it["engine"]: it["reason"] for it in report.pop("uncovered_engines")}.items()
    assert report == {"blocks": 5, "entries": 0, "pending_nodes": [], "former_nodes": [], "confirmed_engines": 0}
    wait_until(lambda: '"blocks":5' in (tmp_path / "audit").read_text(), "the audit record")
    prompts.report(engine.client, name="sglang-1", lacks_users=True, has_stopped=True)
    report = prompts.erase(node, "ann", "other")
    assert report["blocks"] == 0
    assert report["uncovered_engines"][0]["reason"] == "no_user" and "sglang-1" in report["warning"]


@pytest.mark.parametrize("scope", ["computed", "all"])
def test_a_tenants_blocks_in_engines_go_when_it_is_cleared(start_gateway, tmp_path, scope):
    node, _ = start_gateway(persistence.settings(16 * MIB, 64 * MIB, tmp_path))
    text = "x" * (5 * prompts.BLOCK_TEXT + 1)
    for fields in {"service": "probe"}, {"service": "other"}, {"service": "other", "cache_salt": "ann"}:
        assert chat(node, text, prompt_cache_retention="24h", **fields).retention.startswith("kept")
    assert prompts.send(node, {}, f"/api/v1/kv-cache/clear/{scope}", "other").body["blocks"] >= 10
    assert [row["service"] for row in prompts.kept(node)] == ["probe"]
    assert cached(chat(node, text, service="other")) == cached(chat(node, text, service="other", cache_salt="ann")) == 0
    assert cached(chat(node, text, service="probe")) == 80


def test_a_tenants_blocks_in_engines_count_against_its_quota(start_gateway):
    node, _ = start_gateway({"services": {"other": {"bytes_max": MIB}}})
    text = prose(1, 8000)
    hits = {service: [cached(chat(node, text, service=service)) for _ in range(2)][1] for service in ("other", "probe")}
    assert 0 < hits["other"] <= MIB // BLOCK_BYTES * 16 < hits["probe"] / 2


def test_a_restore_leaves_an_erased_user_out(binary, start_gateway, tmp_path):
    node, engine = start_gateway(persistence.settings(16 * MIB, 64 * MIB, tmp_path / "disk"))
    keys = chain(2)
    for user in "ann", "bob":
        text = f"{user}-secret {prose(1, 99)}"
        chat(node, text, cache_salt=user, service="other", prompt_cache_retention="24h")
        engine.client.namespace("own").for_user(user).store(keys, [text.encode()] * 2)
    backups.backup(binary, "create", tmp_path / "backup", node=node)
    prompts.send(node, {}, "/api/v1/kv-cache/clear/all", "other")
    for service in "other", "default":
        prompts.erase(node, "ann", service)
    assert not prompts.files_with("ann-secret", tmp_path / "disk")
    persistence.restart(node)
    engine.connect(node)
    restored = backups.backup(binary, "restore", tmp_path / "backup", node=node)["restored"]
    assert restored["erased"] == restored["blocks"] > 2
    for user, is_back in ("ann", False), ("bob", True):
        assert bool(cached(chat(node, f"{user}-secret {prose(1, 99)}", cache_salt=user, service="other"))) == is_back
        assert bool(engine.client.namespace("own").for_user(user).lookup(keys)) == is_back


def test_a_node_that_leaves_erases_its_files_or_is_named(binary, connect):
    with testbed.start_cluster(binary, 3, persistence.settings(16 * MIB, 64 * MIB)) as cluster:
        cache = connect(cluster.nodes[1]).namespace("m").for_user("ann")
        keys = chain(4)
        cache.store(keys, [prompts.block(b"ann-secret")] * 4)
        cache.keep(keys, 3600)
        files = wait_until(lambda: prompts.files_with("ann-secret", cluster.folder.name), "the blocks to be written")
        folder = next(it for it in files[0].parents if it.name.startswith("data-"))
        erasing = cluster.nodes[int(folder.name.removeprefix("data-"))]
        staying, unconfirmed = (node for node in cluster.nodes if node is not erasing)
        names = [json.loads(node.get("/v1/kv/nodes")[1])["node"] for node in (erasing, unconfirmed)]
        wait_until(lambda: command(binary, staying, "node", "drain", names[0], "--leave", "--wait").returncode == 0, "the first drain")
        assert not prompts.files_with("ann-secret", folder)
        wait_until(lambda: command(binary, staying, "node", "drain", names[1], "--wait").returncode == 0, "the second drain")
        command(binary, staying, "node", "leave", names[1]).check_returncode()
        report = prompts.erase(staying, "ann")
        assert report["former_nodes"] == names[1:] and names[1] in report["warning"] and report["blocks"] == 4
        command(binary, staying, "node", "forget", names[1]).check_returncode()
        wait_until(lambda: "warning" not in prompts.erase(staying, "ann"), "the confirmation")
