"""Chains whose blocks have a part for each of several writers."""

import json
import random
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import testbed
from harness.misbehaving import LOAD, LOCATE, MODEL, STORE, TOKENS, Raw, checksum, frame, request
from harness.testbed import KIB, chain, payload, split
from test_cluster import by_id
from test_handles import locate
from ultrakv import Keys


def blocks_of(keys, part, size):
    return [payload(key + bytes([part]), size) for key in keys]


def store(caches, keys, size=KIB, pieces=None, **options):
    """Each of the caches stores its part, so many blocks in a request. Returns how many each has stored."""
    join = random.getrandbits(64)

    def write(part):
        cache = caches[part].part(part, join=join, **options)
        own = Keys(keys)
        blocks = blocks_of(keys, part, size)
        piece = pieces[part] if pieces else len(keys)
        return sum(cache.store(own[: at + piece], blocks[at : at + piece], at) for at in range(0, len(keys), piece))

    with ThreadPoolExecutor(len(caches)) as pool:
        return list(pool.map(write, range(len(caches))))


def load(cache, keys, part, size=KIB):
    """How many blocks of a part can be loaded. They have the right bytes."""
    buffers = split(bytearray(len(keys) * size), size)
    count = cache.part(part).load(keys, buffers)
    assert buffers[:count] == blocks_of(keys[:count], part, size)
    return count


@pytest.mark.parametrize("size", [KIB, 300 * KIB])
@pytest.mark.parametrize("pieces", [None, [7, 2, 30]])
def test_each_part_comes_back_however_its_writer_cut_the_transfer(node, connect, size, pieces):
    caches = [connect(node, transport=transport).namespace("m").in_parts(3) for transport in ("tcp", "local", "tcp")]
    assert store(caches, keys := chain(30), size, pieces) == [30] * 3
    assert [load(caches[0], keys, part, size) for part in range(3)] == [30] * 3
    assert [connect(node).namespace("m").in_parts(parts).lookup(keys) for parts in (1, 2, 3)] == [0, 0, 30]


def test_nothing_is_stored_without_all_writers_and_a_late_one_does_not_wait(own_node, connect):
    cache = connect(own_node).namespace("m").in_parts(2)
    keys = chain(2)
    assert cache.part(0, join=1).store(keys, [b"a", b"b"], timeout=8) == 0
    assert cache.part(1, join=1).store(keys, [b"c", b"d"]) == 0
    assert cache.lookup(keys) == 0
    assert testbed.metric(own_node, "ultrakv_binary_joins_failed_total") == 1
    assert store([cache] * 2, keys) == [2, 2]


def test_writers_of_different_prompts_with_one_number_store_only_their_common_blocks(node, connect):
    cache = connect(node).namespace("m").in_parts(2)
    head = chain(1)
    prompts = [head + chain(1), head + chain(1)]

    def write(part):
        # The round of the second block fails after an eighth of the timeout.
        return cache.part(part, join=5).store(prompts[part], blocks_of(prompts[part], part, KIB), timeout=100)

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(write, range(2))) == [1, 1]
    assert [load(cache, keys, part) for keys in prompts for part in range(2)] == [1] * 4


def test_the_writers_of_a_join_share_a_handle_until_it_ends(guarded):
    def handle(raw):
        return locate(raw, keys, keep=True, parts=2, join=9)[0]

    keys = chain(2)
    with Raw(guarded, version=2) as second:
        with Raw(guarded, version=2) as first:
            shared = handle(first)
            assert handle(second) == shared
        testbed.wait_until(lambda: handle(second) not in (0, shared), "a new handle")


def test_a_damaged_part_fails_its_own_writer_and_stores_no_block(guarded, connect):
    cache = connect(guarded, TOKENS["beta"]).namespace(MODEL).in_parts(2)
    with Raw(guarded, version=2) as raw:
        raw.send(frame(STORE, request(keys := chain(1), [(0, 0, 0, 1)], (0, 0), parts=2, part=1, join=7)) + b"x" + checksum(b"y"))
        assert cache.part(0, join=7).store(keys, [b"a"]) == 0
        assert json.loads(raw.response()[1])["code"] == "checksum_mismatch"
    assert cache.lookup(keys) == 0


@pytest.mark.parametrize(
    ("kind", "blocks", "options"),
    [
        (LOCATE, None, {"parts": 0}),
        (LOCATE, None, {"parts": 17}),
        (LOAD, [0], {"parts": 2, "part": 2}),
        (STORE, [0], {"parts": 2}),
        (STORE, [0, 2], {"parts": 2, "join": 1}),
    ],
)
def test_wrong_options_are_refused(guarded, kind, blocks, options):
    with Raw(guarded, version=2) as raw:
        raw.send(frame(kind, request(chain(3), blocks and [(at, 0, 0, 1) for at in blocks], (0, 0), **options)))
        assert json.loads(raw.response()[1])["code"] == "options_invalid"


def test_an_attachment_is_cached_once_all_its_parts_are(client):
    cache = client.namespace("m").in_parts(2)
    store([cache] * 2, keys := chain(3))
    for part, flags in ((1, b"\0\0\0"), (0, b"\0\1\0")):
        assert cache.part(part).attachment("state").store(keys[:2], [bytes([part])], 1) == 1
        assert cache.match(keys, ["state"]).attached == cache.match(keys, ["state"], start=1).attached == {"state": flags}
    assert cache.part(1).attachment("state").load(keys, [found := bytearray(1)], 1) == 1 and found == b"\1"


def test_a_full_cache_evicts_the_parts_of_a_block_together(binary, connect):
    with testbed.start_node(binary, {"cache": {"bytes_max": "64MiB", "strategy": "adaptive"}}) as node:
        cache = connect(node).namespace("m").in_parts(4)
        prompts = [chain(16) for _ in range(30)]
        for keys in prompts:
            store([cache] * 4, keys, 64 * KIB)
        hits = [cache.lookup(keys) for keys in prompts]
        assert 0 < sum(hits) < 30 * 16
        # At most the block at a chain's end has lost only some parts.
        for keys, hit in zip(prompts, hits, strict=True):
            assert all(hit <= load(cache, keys, part, 64 * KIB) <= hit + 1 for part in range(4))


def test_remote_writers_agree_on_one_node_for_each_prompt(cluster, connect):
    caches = [connect(node, transport="tcp").namespace("m").in_parts(3) for node in cluster.nodes]
    via = next(iter(by_id(cluster)))
    holders = set()
    for cache in caches:
        # The client learns the members.
        cache.lookup(chain(1))
    for _ in range(9):
        keys = Keys(chain(40))
        assert store(caches, list(keys), 16 * KIB, [40, 9, 16], via=via) == [40] * 3
        assert [load(cache, keys, part, 16 * KIB) for part, cache in enumerate(caches)] == [40] * 3
        (holder,) = {member.id for route in keys._routes.values() for member in route.location.members}
        holders.add(holder)
    assert len(holders) > 1
