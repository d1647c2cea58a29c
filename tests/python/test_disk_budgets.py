"""What the disk tier admits: its write budget, the shares of services, and its part in a member's capacity."""

import contextlib
import json
import pathlib
import tempfile

import pytest
from harness import common, diagnosis, nodes, persistence, testbed
from harness.persistence import report
from harness.testbed import KIB, MIB, chain, wait_until
from ultrakv import UltraKVError

# A prompt has 256 KiB.
PROMPT = [testbed.payload(b"block", 32 * KIB)] * 8


@pytest.fixture
def parent():
    # On tmpfs, because a disk that stalls makes the node drop blocks.
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        yield pathlib.Path(folder)


@pytest.fixture
def start(binary, parent):
    def start(memory_bytes, disk_bytes, **keys):
        settings = persistence.settings(memory_bytes, disk_bytes, parent / "cache") | {"services": {"batch": {}}}
        settings["persistence"] |= keys
        return persistence.loaded(stack.enter_context(testbed.start_node(binary, settings)))

    with contextlib.ExitStack() as stack:
        yield start


def save(cache, prompts):
    for keys in prompts:
        assert cache.store(keys, PROMPT) == len(PROMPT)
    return prompts


def new_prompts(count):
    return [chain(len(PROMPT)) for _ in range(count)]


def count_whole(cache, prompts):
    return sum(cache.lookup(keys) == len(keys) for keys in prompts)


def test_a_spent_budget_goes_to_prompts_that_return_and_to_a_clean_stop(start, connect):
    node = start(MIB, 16 * MIB, write_bytes_per_day=64 * MIB)
    cache = connect(node).namespace("m")
    prompts = save(cache, new_prompts(400))
    assert 48 * MIB < report(node)["written_bytes"] < 56 * MIB
    # Memory has room for at most four of these.
    declined = [keys for keys in prompts[300:] if not cache.lookup(keys)][:10]
    save(cache, declined + new_prompts(32))
    assert count_whole(cache, declined) == 10
    assert 48 <= report(node)["declined_returns"] <= 80
    assert diagnosis.finding(node, "disk_write_budget")["is_problem"]

    in_memory = [keys for keys in save(cache, new_prompts(4)) if cache.lookup(keys) == len(keys)]
    persistence.restart(node)
    assert count_whole(connect(node).namespace("m"), in_memory) == len(in_memory) > 0
    assert report(node)["write_budget_left_bytes"] < 16 * MIB


def test_kept_prompts_get_the_last_of_the_budget_and_are_then_refused_by_name(start, connect):
    node = start(2 * MIB, 8 * MIB, write_bytes_per_day=8 * MIB)
    cache = connect(node).namespace("m")
    save(cache, new_prompts(64))
    assert report(node)["declined"] > 0
    kept = []
    with pytest.raises(UltraKVError) as refusal:
        for keys in new_prompts(8):
            cache.for_request(will_keep=True).store(keys, PROMPT)
            cache.keep(keys, 600)
            kept.append(keys)
    assert refusal.value.code == "retention_write_budget" and kept
    with pytest.raises(UltraKVError) as refusal:
        cache.keep_prefix(chain(8), 600, reserve=(32 * KIB, 0))
    assert refusal.value.code == "retention_write_budget"
    save(cache, new_prompts(32))
    assert count_whole(cache, kept) == len(kept)
    assert cache.keep_prefix(kept[0], 600, reserve=(32 * KIB, 0)).blocks == len(PROMPT)


def test_a_drain_moves_a_kept_prompt_to_a_member_with_a_spent_budget_and_less_memory(binary, parent, connect):
    sections = [persistence.settings(MIB, 16 * MIB, parent / "staying"), persistence.settings(16 * MIB, 16 * MIB, parent / "leaving")]
    sections[0]["persistence"]["write_bytes_per_day"] = MIB
    with testbed.start_cluster(binary, 2, sections[0], overrides={1: sections[1]}) as cluster:
        staying, leaving = map(persistence.loaded, cluster.nodes)
        cache = connect(leaving).namespace("m")
        keys = chain(64)
        assert cache.store(keys, PROMPT * 8) == len(keys)
        cache.keep(keys, 3600)
        flood = connect(staying).namespace("m")
        wait_until(lambda: save(flood, new_prompts(16)) and report(staying)["declined"], "the budget to be spent")
        name = json.loads(leaving.get("/v1/kv/nodes")[1])["node"]
        job = wait_until(lambda: common.post(staying.admin, f"/v1/nodes/{name}/drain", {})[1].get("id"), "the join to end")
        wait_until(lambda: json.loads(staying.get(f"/v1/cluster/jobs/{job}", "admin")[1])["state"] == "done", "the drain to end")
        testbed.kill(leaving)
        assert flood.lookup(keys) == len(keys)


def test_a_service_with_a_quota_cannot_flush_the_others_from_the_disk(start, connect):
    node = start(8 * MIB, 32 * MIB)
    assert persistence.admin(node, "PUT", "/v1/quotas/batch", {"bytes_max": 2 * MIB})[0] == 200
    chat = connect(node).namespace("m")
    batch = connect(node, service="batch").namespace("m")
    chats = save(chat, new_prompts(60))
    batches = save(batch, new_prompts(240))
    assert count_whole(chat, chats) == len(chats)
    # Its memory and its share of the disk hold 40.
    assert 24 <= count_whole(batch, batches[-80:]) <= count_whole(batch, batches) <= 48


def test_members_fill_by_their_memory_and_disk_together(binary, parent, connect):
    settings = persistence.settings(2 * MIB, 4 * MIB) | {"cluster": testbed.LONG_TIMEOUTS}
    sizes = enumerate((4 * MIB, 96 * MIB))
    overrides = {at: {"persistence": persistence.settings(0, size, parent / str(at))["persistence"]} for at, size in sizes}
    with nodes.Cluster(binary, 2, settings, overrides=overrides) as cluster:
        small, large = map(persistence.loaded, cluster.nodes)
        cache = connect(small, transport="tcp").namespace("m")
        prompts = save(cache, new_prompts(200))
        assert report(large)["written_bytes"] > 4 * report(small)["written_bytes"]
        wait_until(lambda: count_whole(cache, prompts) >= 180, "nine in ten prompts")
