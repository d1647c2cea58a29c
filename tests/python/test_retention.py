"""Keeping prompts, with real nodes."""

import functools
import json
import pathlib
import time

import pytest
from harness import backups, common, persistence, prompts, testbed
from harness.prompts import BLOCK_BYTES, cached, chat, command, flood, prose
from harness.testbed import MIB, chain, wait_until
from ultrakv import UltraKVError
from ultrakv._connection import Connection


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


def test_the_providers_fields_keep_a_prompt_within_the_quota(binary, start_gateway, tmp_path):
    node, _ = start_gateway()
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
    assert message(5).retention == f"kept; tokens={300 // 4 * 16 - tokens}; ttl=3600; limit=retention_quota"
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


def marked(text, **ttl):
    return [{"type": "text", "text": text, "cache_control": {"type": "ephemeral", **ttl}}]


def test_a_conversation_is_one_prompt_after_its_system_prompt_with_a_longer_duration(start_gateway):
    node, _ = start_gateway()
    system = marked(prose("system", 400), ttl="1h")
    body = {"model": "m", "system": system, "messages": [{"role": "user", "content": marked(prose(0, 800))}]}
    usage = prompts.send(node, body, "/v1/messages").body["usage"]["cache_creation"]
    assert usage == pytest.approx({"ephemeral_1h_input_tokens": 500, "ephemeral_5m_input_tokens": 1000}, abs=50)
    assert [row["ttl_s"] for row in prompts.kept(node)] == [3600, 300]
    turns = [prose(turn, 99) for turn in range(5)]
    for count in range(1, 6):
        response = chat(node, *turns[: count - 1], marked(turns[count - 1]), service="other")
    (row,) = [row for row in prompts.kept(node) if row["service"] == "other"]
    assert response.retention == f"kept; tokens={row['tokens']}; ttl=300"
    gauge = f'ultrakv_retained_bytes{{service="other"}} {row["tokens"] // 16 * BLOCK_BYTES}\n'
    wait_until(lambda: gauge.encode() in node.get("/metrics", "admin")[1], "the metric")


def test_a_service_can_take_a_day_of_retention_as_a_hint(start_gateway):
    node, _ = start_gateway({"cache": {"retention_is_hint": True}, "services": {"other": {"retention_is_hint": False}}})
    assert chat(node, prose(1, 99), prompt_cache_retention="24h").retention is None
    assert chat(node, prose(1, 99), prompt_cache_retention="24h", service="other").retention.endswith("ttl=86400")
    assert [row["service"] for row in prompts.kept(node)] == ["other"]


def test_a_prompt_in_memory_hits_and_is_in_no_file(binary, start_gateway, connect, tmp_path):
    node, _ = start_gateway(persistence.settings(16 * MIB, 64 * MIB, tmp_path / "disk"))
    private = functools.partial(chat, node, cache_salt="ann", prompt_cache_retention="in_memory")
    kept = marked("private " + prose(1, 99))
    assert private(kept).retention.startswith("kept")
    private("private " + prose(2, 99))
    chat(node, "ordinary " + prose(3, 99))
    backups.backup(binary, "create", tmp_path / "backup", node=node)
    flood(connect(node).namespace("m"), 32 * MIB)
    assert cached(private(kept)) > 99
    assert not prompts.files_with("private ", tmp_path)
    assert prompts.erase(node, "ann")["blocks"] > 0
    assert cached(private(kept)) == 0
    persistence.stop(node)
    assert not prompts.files_with("private ", tmp_path)
    assert len(prompts.files_with("ordinary ", tmp_path)) >= 2


def test_a_reservation_holds_its_quota_and_a_refusal_keeps_the_prefix(binary, own_node, connect):
    assert command(binary, own_node, "quota", "set", "default", "--pinned-bytes", 12 * BLOCK_BYTES).returncode == 0
    cache = connect(own_node).namespace("m", tokens=16)
    reserved = chain(8)
    later = chain(8)
    assert cache.keep_prefix(reserved, 60, reserve=(BLOCK_BYTES, 0)).blocks == 8
    for keys in later, reserved:
        cache.store(keys, [testbed.payload(b"kept", BLOCK_BYTES)] * 8)
    with pytest.raises(UltraKVError, match="retention_quota"):
        cache.keep(later, 3600)
    cache.keep(reserved, 60)
    assert [row["tokens"] for row in prompts.kept(own_node)] == [64, 128]


def test_the_embedded_model_stores_no_prompt_that_must_stay_in_memory(own_node):
    model = json.loads(own_node.get("/v1/models")[1])["data"][0]["id"]

    def reused(retention):
        body = {"model": model, "prompt": prose(retention, 40), "max_tokens": 1, "prompt_cache_retention": retention}
        return cached(prompts.send(own_node, body, "/v1/completions"))

    reused("in_memory")
    wait_until(lambda: reused("24h"), "a later prompt to be stored")
    assert reused("in_memory") == 0


def test_a_refused_turn_renews_the_state_of_the_turn_before(binary, own_node, connect):
    assert command(binary, own_node, "quota", "set", "default", "--pinned-bytes", 3 * BLOCK_BYTES).returncode == 0
    cache = connect(own_node).namespace("m", tokens=16)
    keys = chain(4)
    block = testbed.payload(b"kept", BLOCK_BYTES)
    cache.store(keys, [block] * 4)
    for end in 2, 4:
        cache.attachment("state").store(keys[:end], [block], end - 1)
    cache.keep(keys[:2], 5, ["state"])
    (first,) = prompts.kept(own_node)

    def has_outlived_its_first_expiry():
        with pytest.raises(UltraKVError, match="retention_quota"):
            cache.keep(keys, 5, ["state"])
        return time.time() > first["until_unix_ms"] / 1000 + 2

    wait_until(has_outlived_its_first_expiry, "the first promise to end")
    # A third block would have taken the place of an expired state.
    assert {row["tokens"] for row in prompts.kept(own_node)} == {32}


def test_prompt_options_of_version_2_are_understood(own_node, connect, monkeypatch):
    golden = pathlib.Path(__file__).with_name("prompt-options-v2.txt").read_bytes().splitlines()
    cache = connect(own_node).namespace("m", tokens=16)
    monkeypatch.setattr(Connection, "_prompt_options", lambda *_: b"," + golden[0])
    cache.match(chain(3), count_as="m")
    assert wait_until(lambda: prompts.missed(own_node).total(), "the miss") == 2 * 16 + 5
    monkeypatch.setattr(Connection, "_prompt_options", lambda *_: b"," + golden[1])
    assert cache.keep_prefix(chain(3), 60).blocks == 3


def test_a_member_that_has_not_loaded_its_disk_is_reported_as_silent(binary):
    with testbed.start_cluster(binary, 2, persistence.settings(16 * MIB, 32 * MIB)) as cluster:
        ids = {json.loads(node.get("/v1/kv/nodes")[1])["node"] for node in cluster.nodes}
        founder, alone = cluster.nodes
        testbed.kill(founder)
        testbed.kill(alone)
        # Without a quorum it cannot learn what it has missed, so its disk stays unloaded.
        alone.command[alone.command.index("--admin") + 1] = alone.admin
        alone.launch()
        wait_until(lambda: command(binary, alone, "prompts", "list").returncode == 0, "the admin listener")
        assert persistence.report(alone)["status"] == "loading"
        for words in (["list"], ["pin", "1"], ["release", "1"]):
            assert set(json.loads(command(binary, alone, "prompts", *words, "-o", "json").stdout)["silent"]) == ids
