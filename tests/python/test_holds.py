"""What engines report about their own caches, with real nodes: hits, held chains and late saves."""

import pathlib
import time

import pytest
from harness import persistence, prompts, testbed
from harness.testbed import KIB, MIB, chain, wait_until
from ultrakv import RequestError
from ultrakv._connection import Connection

BLOCKS = 8
PAYLOAD = [testbed.payload(b"block", 64 * KIB)] * BLOCKS
# A node of this size has room for 16 chains.
SMALL = {"bytes_max": 8 * MIB, "entry_bytes_max": 64 * KIB, "shrink": False}


def start_small(binary, policy="adaptive"):
    return testbed.start_node(binary, {"cache": SMALL | {"policy": policy}})


def store_chains(cache, count):
    chains = [chain(BLOCKS) for _ in range(count)]
    for keys in chains:
        cache.store(keys, PAYLOAD)
    return chains


def next_millisecond():
    """Nodes count in milliseconds, and take a deletion in the same one to be later."""
    now = time.time()
    wait_until(lambda: time.time() > now + 0.002, "the next millisecond")
    return time.time()


def of_request(cache, **options):
    return cache.for_request(began=next_millisecond(), **options)


def hit_in_vllm(cache, keys):
    cache.for_request(local_blocks=BLOCKS).match(keys, ["state"])


def hit_in_sglang(cache, keys):
    cache.match([*keys, b"next"], ["state"], start=BLOCKS, count_as="m")


def look_up(cache, keys):
    cache.lookup(keys)


@pytest.mark.parametrize("policy", ["adaptive", "lru", "lfuda", "arc", "s3-fifo"])
@pytest.mark.parametrize(("use", "stays"), [(hit_in_vllm, True), (hit_in_sglang, True), (look_up, False)])
def test_a_hit_in_an_engine_is_a_use_and_a_plain_lookup_is_none(binary, connect, policy, use, stays):
    with start_small(binary, policy) as node:
        cache = connect(node).namespace("m")
        (keys,) = store_chains(cache, 1)
        assert cache.attachment("state").store(keys, PAYLOAD[:1], BLOCKS - 1) == 1
        for _ in range(200):
            store_chains(cache, 1)
            use(cache, keys)
        assert (cache.match(keys, ["state"]) == (BLOCKS, {"state": bytes(BLOCKS - 1) + b"\1"})) == stays


def test_a_hit_in_an_engine_reaches_the_node_that_has_the_chain(binary, connect):
    with testbed.start_cluster(binary, 2, {"cache": SMALL | {"policy": "lru"}}) as cluster:
        caches = [connect(node, transport="tcp").namespace("m") for node in cluster.nodes]
        chains = store_chains(caches[0], 6)
        for _ in range(100):
            store_chains(caches[0], 1)
            for keys in chains:
                hit_in_vllm(caches[1], keys)
        assert [caches[0].lookup(keys) for keys in chains] == [BLOCKS] * 6


@pytest.mark.parametrize("policy", ["adaptive", "lru"])
def test_a_held_chain_is_evicted_first_and_can_be_saved_late(binary, connect, policy):
    with start_small(binary, policy) as node:
        cache = connect(node).namespace("m")
        older = store_chains(cache, 8)
        held = store_chains(cache, 6)
        request = of_request(cache)
        assert {request.hold(keys, BLOCKS) for keys in held} == {(BLOCKS, BLOCKS, False)}
        store_chains(cache, 4)
        assert [cache.lookup(keys) for keys in older] == [BLOCKS] * 8
        assert request.hold(held[0], 0) == (0, BLOCKS, True)
        assert of_request(cache, is_late=True).store(held[0], PAYLOAD) == BLOCKS


def test_held_chains_are_found_in_a_cluster(binary, connect):
    with testbed.start_cluster(binary, 2, {"cache": SMALL}) as cluster:
        cache = connect(cluster.nodes[0], transport="tcp").namespace("m")
        held = store_chains(cache, 16)
        request = of_request(cache)
        assert [request.hold(keys, BLOCKS).cached for keys in held] == [BLOCKS] * 16
        newer = store_chains(cache, 24)
        assert [cache.lookup(keys) for keys in newer] == [BLOCKS] * 24
        assert sum(cache.lookup(keys) for keys in held) <= 8 * BLOCKS


@pytest.mark.parametrize("end", ["close", "end_holds"])
def test_marks_end_with_their_engine(binary, connect, end):
    with start_small(binary, "lru") as node:
        cache = connect(node).namespace("m")
        engine = connect(node, transport="tcp")
        older = store_chains(cache, 8)
        held = store_chains(cache, 6)
        for keys in held:
            of_request(engine.namespace("m")).hold(keys, BLOCKS)
        connections = testbed.metric(node, "ultrakv_http_connections")
        getattr(engine, end)()
        wait_until(lambda: testbed.metric(node, "ultrakv_http_connections") < connections, "the connection to end")
        store_chains(cache, 4)
        assert [cache.lookup(keys) for keys in held] == [BLOCKS] * 6
        assert cache.lookup(older[0]) == 0


def test_a_kept_prompt_outranks_a_mark(binary, connect):
    with start_small(binary) as node:
        cache = connect(node).namespace("m")
        (keys,) = store_chains(cache, 1)
        cache.keep(keys, 3600)
        of_request(cache).hold(keys, BLOCKS)
        store_chains(cache, 64)
        assert cache.lookup(keys) == BLOCKS


def test_a_block_on_disk_is_not_wanted_again(binary, connect, tmp_path):
    with testbed.start_node(binary, persistence.settings(8 * MIB, 64 * MIB, tmp_path)) as node:
        cache = connect(node).namespace("m")
        (keys,) = store_chains(cache, 1)
        request = of_request(cache)
        request.hold(keys, BLOCKS)
        store_chains(cache, 32)
        assert request.hold(keys, 0) == (BLOCKS, BLOCKS, False)


def erase(node):
    prompts.erase(node, "ann")


def clear_computed(node):
    prompts.send(node, {}, "/api/v1/kv-cache/clear/computed")


def clear_all(node):
    prompts.send(node, {}, "/api/v1/kv-cache/clear/all")


def erase_and_restart(node):
    erase(node)
    persistence.stop(node)
    node.start()


@pytest.mark.parametrize("delete", [erase, clear_computed, clear_all, erase_and_restart])
def test_a_late_save_brings_back_nothing_that_was_deleted_since_its_request(own_node, connect, delete):
    keys = chain(BLOCKS)
    began = next_millisecond()
    delete(own_node)
    cache = connect(own_node).namespace("m").for_user("ann")
    assert cache.for_request(began=began).hold(keys, 0).wanted == 0
    assert cache.for_request(began=began, is_late=True).store(keys, PAYLOAD) == 0
    assert cache.lookup(keys) == 0
    assert of_request(cache, is_late=True).store(keys, PAYLOAD) == BLOCKS


@pytest.mark.parametrize("delete", [erase, clear_computed, clear_all])
def test_every_member_knows_of_a_deletion(binary, connect, delete):
    with testbed.start_cluster(binary, 2) as cluster:
        caches = [connect(node).namespace("m").for_user("ann") for node in cluster.nodes]
        saves = [of_request(cache, is_late=True) for cache in caches]
        delete(cluster.nodes[0])
        assert [save.store(chain(BLOCKS), PAYLOAD) for save in saves] == [0, 0]


def test_the_deletions_of_others_stop_no_late_save(binary, connect):
    with testbed.start_node(binary, prompts.SERVICES) as node:
        save = of_request(connect(node).namespace("m").for_user("bob"), is_late=True)
        erase(node)
        prompts.send(node, {}, "/api/v1/kv-cache/clear/all", "other")
        assert save.store(chain(BLOCKS), PAYLOAD) == BLOCKS


def test_the_capacity_curve_adds_the_caches_of_engines_that_save_late(binary, connect):
    with start_small(binary, "lru") as node:
        client = connect(node)
        cache = client.namespace("m", tokens=16)
        chains = [chain(BLOCKS) for _ in range(24)]

        def predicted(held_bytes, percent):
            prompts.report(client, held_bytes=held_bytes)
            # The curve samples blocks at random. With so many rounds, the first one's misses stay far below the threshold.
            for keys in chains * 10:
                cache.lookup(keys)
                cache.store(keys, PAYLOAD)
            return testbed.metric(node, f'ultrakv_predicted_hit_ratio{{tier="host",percent="{percent}"}}')

        wait_until(lambda: predicted(0, 400) > 0.7, "the curve")
        assert predicted(0, 100) < 0.1
        # The curve starts again when the size reaches the observer, so the traffic must go on.
        wait_until(lambda: predicted(8 * MIB, 100) > 0.7, "the engine's cache to count")


def test_a_wrong_hold_is_refused(client):
    cache = client.namespace("m")
    with pytest.raises(RequestError, match="option_invalid"):
        of_request(cache).hold(chain(2), 3)
    with pytest.raises(RequestError, match="hold needs began"):
        cache.hold(chain(2), 2)


def test_prompt_options_of_version_3_are_understood(own_node, connect, monkeypatch):
    golden = pathlib.Path(__file__).with_name("prompt-options-v3.txt").read_bytes().splitlines()
    cache = connect(own_node).namespace("m")
    monkeypatch.setattr(Connection, "_prompt_options", lambda *_: b"," + golden[0])
    assert cache.hold(chain(3), 1) == (0, 3, False)
    monkeypatch.setattr(Connection, "_prompt_options", lambda *_: b"," + golden[1])
    assert cache.store(chain(BLOCKS), PAYLOAD) == 0
