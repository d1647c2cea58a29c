"""Reasons for misses, the capacity curve, and keeping and erasing prompts, with real nodes."""

import concurrent.futures
import contextlib
import functools
import json
import pathlib
import re
import subprocess
import time

import pytest
from harness import common, persistence, prompts, testbed
from harness.prompts import BLOCK_BYTES, cached, chat, missed, prose
from harness.testbed import MIB, chain, wait_until
from model_server import ModelServer, Reply
from ultrakv import UltraKVError

SERVICES = {"services": {"probe": {}, "other": {}}}


@pytest.fixture
def start(binary):
    """Starts a gateway with an engine behind it."""

    def start(settings=None):
        engine = stack.enter_context(prompts.Engine())
        merged = engine.settings() | SERVICES
        for section, values in (settings or {}).items():
            merged[section] = merged.get(section, {}) | values
        node = stack.enter_context(testbed.start_node(binary, merged))
        engine.connect(node)
        return node, engine

    with contextlib.ExitStack() as stack:
        yield start


def command(binary, node, *words):
    address = ["--url", testbed.url(node)] if words[0] == "stats" or words[1] in ("warm", "erase") else ["--admin", node.admin]
    return subprocess.run([binary, *map(str, words), *address], capture_output=True, text=True)


def flood(cache, total_bytes):
    """Stores chains and reads them again, so that the policy values them."""
    for _ in range(total_bytes // (16 * 16 * BLOCK_BYTES)):
        cache.store(keys := chain(16), [testbed.payload(keys[0], 16 * BLOCK_BYTES)] * 16)
        cache.load(keys, [bytearray(16 * BLOCK_BYTES)] * 16)


def test_a_changed_prompt_is_named_and_no_tenant_learns_of_another(binary, start):
    node, engine = start()
    prompts.await_tickets(node)
    manual, tools = prose("manual", 1500), [{"name": name, "description": prose(name, 200)} for name in "abcde"]
    assert chat(node, f"It is 9:00. {manual}", "Hello").miss == "never_seen"
    assert chat(node, f"It is 10:00. {manual}", "Hello").miss == "prompt_changed; at=messages[0]"
    assert chat(node, f"It is 10:00. {manual}", "Hello", prose("turn", 99)).miss == "never_seen; at=messages[2]"
    chat(node, "Hello", tools=tools)
    assert chat(node, "Hello", tools=[*tools[:3], tools[4], tools[3]]).miss == "prompt_changed; at=tools[3]"
    assert chat(node, f"It is 9:00. {manual}", "Hello", service="other").miss == "never_seen"
    assert chat(node, f"It is 9:00. {manual}", "Hello", cache_salt="ann").miss == "never_seen"
    engine.weights = "v2"
    chat(node, f"It is 9:00. {manual}", "Hello")
    wait_until(lambda: set(missed(node)) >= {"never_seen", "prompt_changed", "other_weights"}, "the reasons")
    assert set(missed(node, "other")) == {"never_seen"}
    table = command(binary, node, "stats").stdout
    assert table.index("never seen") < table.index("prompt changed") < table.index("move timestamps") and " other  " not in table


def test_the_reasons_of_a_client_add_up_and_give_a_curve_and_a_trace(binary, connect, tmp_path):
    with testbed.start_node(binary, {"cache": {"bytes_max": 16 * MIB, "policy": "lru"}}) as node:
        cache, chains, block = connect(node).namespace("m", tokens=256), [chain(8) for _ in range(48)], bytes(range(256)) * 256
        recording = subprocess.Popen(["curl", "-sSv", f"http://{node.admin}/v1/trace?seconds=600"], stdout=-1, stderr=-1, text=True)
        next(line for line in recording.stderr if "200 OK" in line)
        for keys in chains * 3:
            assert cache.lookup(keys) == 0
            cache.store(keys, [block] * 8)
        wait_until(lambda: missed(node) == {"never_seen": 48 * 2048, "evicted": 96 * 2048}, "the reasons")
        curve = {point["percent"]: point for point in prompts.overview(node)["curve"] if point["tier"] == "host"}
        assert [round(curve[percent]["hit_rate"], 1) for percent in (50, 100, 200, 400)] == [0, 0, 0.7, 0.7]
        assert curve[100]["eviction_age_s"] is not None and curve[400]["eviction_age_s"] is None
        assert "more memory pays" in command(binary, node, "doctor", "--output=table").stdout
    (tmp_path / "trace").write_text(recording.communicate()[0])
    table = json.loads(common.output(binary, "lab", "replay", tmp_path / "trace", "--capacities", "100%", "--format", "json"))
    assert (table["requests"], table["unique_blocks"], table["block_tokens"]) == (144, 384, 256)


@pytest.mark.parametrize("has_disk", [False, True])
def test_a_kept_chain_outlasts_other_traffic_until_it_is_released(binary, connect, tmp_path, has_disk):
    settings = persistence.settings(16 * MIB, 32 * MIB, tmp_path) if has_disk else {"cache": {"bytes_max": 16 * MIB}}
    settings["cache"]["policy"] = "adaptive" if has_disk else "lru"
    with testbed.start_node(binary, settings) as node:
        cache, keys, blocks = connect(node).namespace("m", tokens=16), chain(8), [testbed.payload(b"kept", BLOCK_BYTES)] * 8
        with pytest.raises(UltraKVError, match="retention_not_cached"):
            cache.keep(keys, 3600)
        flood(cache, 32 * MIB)
        assert cache.for_request(will_keep=True).store(keys, blocks) == cache.attachment("state").store(keys, blocks[:1], 7) * 8 == 8
        name = cache.keep(keys, 3600, ["state"])
        if has_disk:
            persistence.restart(node)
            cache = connect(node).namespace("m", tokens=16)
        flood(cache, 100 * MIB)
        assert cache.match(keys, ["state"]) == (8, {"state": bytes(7) + b"\1"})
        assert command(binary, node, "prompts", "pin", name).stdout == "pinned\n"
        cache.release(keys)
        assert command(binary, node, "prompts", "list").stdout.split()[-5:] == [name, "default", "m", "pinned", "128"]
        assert command(binary, node, "prompts", "release", name).returncode == 0
        assert "prompt_not_found" in command(binary, node, "prompts", "release", name).stderr
        wait_until(lambda: flood(cache, 16 * MIB) or cache.lookup(keys) == 0, "the chain to be evicted")


@pytest.mark.parametrize("has_disk", [False, True])
def test_a_drain_moves_kept_and_pinned_prompts(binary, connect, has_disk):
    settings = persistence.settings(16 * MIB, 32 * MIB) if has_disk else {"cache": {"bytes_max": 16 * MIB}}
    settings["cache"]["policy"] = "lru"
    with testbed.start_cluster(binary, 2, settings) as cluster:
        staying, leaving = cluster.nodes
        cache, chains = connect(leaving).namespace("m", tokens=16), [chain(8) for _ in range(4)]
        assert [cache.store(keys, [testbed.payload(b"kept", BLOCK_BYTES)] * 8) for keys in chains] == [8] * 4
        names = [cache.keep(keys, 3600) for keys in chains]
        assert command(binary, leaving, "prompts", "pin", names[0]).returncode == 0
        assert command(binary, staying, "quota", "set", "default", "--pinned-bytes", "16KiB").returncode == 0
        name = json.loads(leaving.get("/v1/kv/nodes")[1])["node"]
        job = wait_until(lambda: common.post(staying.admin, f"/v1/nodes/{name}/drain", {})[1].get("id"), "the join to end")
        job = f"/v1/cluster/jobs/{job}"
        wait_until(lambda: b"retention_quota" in staying.get(job, "admin")[1], "the drain to stall")
        moved = testbed.metric(leaving, "ultrakv_blocks_moved_total")
        assert common.post(leaving.admin, f"{job}/throttle", {"throttle_bytes_per_second": 1})[0] == 200
        # The receiver evicts the copies meanwhile.
        flood(connect(staying).namespace("m", tokens=16), 100 * MIB)
        assert command(binary, staying, "quota", "set", "default", "--pinned-bytes", "1MiB").returncode == 0
        wait_until(lambda: testbed.metric(leaving, "ultrakv_blocks_moved_total") > moved, "the blocks to be sent again")
        # The throttle holds all but one prompt back, so these reach the receiver first.
        assert command(binary, staying, "prompts", "pin", names[2]).returncode == 0
        assert command(binary, staying, "prompts", "release", names[3]).returncode == 0
        assert json.loads(staying.get(job, "admin")[1])["state"] == "running"
        assert common.post(leaving.admin, f"{job}/throttle", {"throttle_bytes_per_second": None})[0] == 200
        wait_until(lambda: json.loads(staying.get(job, "admin")[1])["state"] == "done", "the drain to end")
        testbed.kill(leaving)
        cache, rows = connect(staying).namespace("m", tokens=16), json.loads(staying.get("/v1/prompts", "admin")[1])["prompts"]
        assert {row["id"]: row["until_unix_ms"] is None for row in rows} == {names[0]: True, names[1]: False, names[2]: True}
        flood(cache, 100 * MIB)
        assert [cache.lookup(keys) for keys in chains[:3]] == [8] * 3
        cache.release(chains[1])
        wait_until(lambda: flood(cache, 16 * MIB) or cache.lookup(chains[1]) == 0, "the released chain to be evicted")


def test_the_providers_fields_keep_a_prompt_within_the_quota(binary, start, tmp_path):
    node, _ = start()
    assert command(binary, node, "quota", "set", "other", "--pinned-bytes", "300KiB").returncode == 0

    def message(seed, ttl="1h", service="other", **fields):
        system = [{"type": "text", "text": prose(seed, 600), "cache_control": {"type": "ephemeral", "ttl": ttl}}]
        body = {"model": "m", "system": system, "messages": [{"role": "user", "content": "Hello"}]} | fields
        return prompts.send(node, body, "/v1/messages", service)

    prompts.await_tickets(node)
    first, second = message(1), message(1, stream=True)
    tokens = first.body["usage"]["cache_creation_input_tokens"]
    assert first.retention == second.retention == f"kept; tokens={tokens}; ttl=3600" and tokens > 700
    assert first.body["usage"]["input_tokens"] <= 16 and first.body["usage"]["cache_creation"]["ephemeral_1h_input_tokens"] == tokens
    usage = second.body["message"]["usage"]
    assert (usage["cache_read_input_tokens"], usage["cache_creation_input_tokens"]) == (tokens, 0)
    refused = message(2)
    assert (refused.retention, refused.body["usage"]["cache_creation_input_tokens"]) == ("refused; reason=retention_quota", 0)
    assert message(2, "3 weeks").retention == "refused; reason=retention_invalid"
    assert message(2, service="default").retention.startswith("kept")
    kept = chat(node, prose(3, 600), prompt_cache_retention="24h", temperature=0)
    assert kept.retention == f"kept; tokens={kept.body['usage']['prompt_tokens_details']['cache_write_tokens']}; ttl=86400"

    body = {"model": "m", "messages": [{"role": "user", "content": prose(4, 600)}]}
    (tmp_path / "body.json").write_text(json.dumps(body, indent=2), "utf-8-sig")
    assert command(binary, node, "prompts", "warm", tmp_path / "body.json").stdout.startswith("kept")
    assert cached(prompts.send(node, body)) > 700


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


def test_erasures_at_once_reach_past_a_clear_and_stop_running_requests(start):
    node, engine = start()
    cache, keys = engine.client.namespace("m").for_user("ann"), chain(1)
    running = cache.for_request(began=time.time())
    assert chat(node, prose(1, 99), service="other", cache_salt="ann", prompt_cache_retention="24h").retention.startswith("kept")
    prompts.send(node, {}, "/api/v1/kv-cache/clear", "other")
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


def test_routing_lookup_and_load_are_in_the_callers_trace(start):
    trace, parent = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"
    with ModelServer() as collector, prompts.Engine() as engine:
        collector.play(Reply({}))
        targets = engine.settings()["outbound"]["targets"] | {"otel": {"url": collector.url}}
        node, _ = start({"outbound": {"targets": targets}, "log": {"trace_target": "otel"}})
        engine.connect(node)
        prompts.await_tickets(node)
        body = {"model": "m", "messages": [{"role": "user", "content": prose(1, 99)}]}
        prompts.send(node, body, traceparent=f"00-{trace}-{parent}-00")
        prompts.send(node, body, traceparent=f"00-{trace}-{parent}-01")

        def spans():
            batches = (json.loads(body)["resourceSpans"][0]["scopeSpans"][0]["spans"] for body in list(collector.bodies))
            found = {span["name"]: span for batch in batches for span in batch}
            return "POST /v1/chat/completions" in found and found

        steps = wait_until(spans, "the spans")
        collector.shutdown()
    request = steps.pop("POST /v1/chat/completions")
    assert (collector.path, request["traceId"], request["parentSpanId"]) == ("/v1/traces", trace, parent)
    assert set(steps) == {"ultrakv.route", "ultrakv.lookup", "ultrakv.load"}
    assert {(span["traceId"], span["parentSpanId"]) for span in steps.values()} == {(trace, request["spanId"])}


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
