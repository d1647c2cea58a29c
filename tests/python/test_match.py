"""Attachments, segments, prefetching and the statistics of lookups."""

import json
import pathlib

import pytest
from harness import common, persistence, testbed
from harness.misbehaving import LOAD, Raw, frame, request
from harness.testbed import KIB, MIB, chain, payload, split, wait_until
from prometheus_client.parser import text_string_to_metric_families
from ultrakv import Layout, Match, RequestError


def test_every_node_finds_an_attachment_at_once_and_it_is_no_block(cluster, connect):
    layout, keys = Layout("float16", 1, 1, 4, 1), chain(6)
    caches = [connect(node, transport="tcp").namespace("hybrid", layout) for node in cluster.nodes]
    assert caches[0].store(keys[:5], [bytes(16)] * 5) == 5
    assert caches[1].attachment("window").store(keys[:4], [b"c", b"d"], 2) == 2
    assert caches[2].attachment("state").store(keys[:4], [b"s"], 3) == 1
    for cache in caches:
        assert cache.match(keys, ["window", "state"]) == Match(5, {"window": b"\0\0\1\1\0", "state": b"\0\0\0\1\0"})
        assert cache.attachment("window").load(keys, found := split(bytearray(3), 1), 2) == 2 and b"".join(found[:2]) == b"cd"
        assert cache.lookup([*keys[:4], b"state"]) == 4
    with pytest.raises(RequestError, match="options_invalid"):
        caches[0].match(keys, map(str, range(65)))


def test_segments_receive_a_block_and_nothing_else_changes(client):
    cache, keys, memory = client.namespace("segments"), chain(2), client.buffer(20)
    cache.store(keys, [b"abcde", b"fgh"])
    memory[:] = b"." * 20
    assert cache.load(keys, split(memory, 10), segments=[(8, 2), (1, 3)]) == 2
    assert memory == b".cde....ab.h......fg"
    with pytest.raises(RequestError, match="buffer_invalid"):
        cache.load(keys, split(memory, 10), segments=[(8, 3)])


@pytest.mark.parametrize("segments", [[(4090, 8)], [(0, 4), (2**64 - 2, 4)], [(0, 7)]])
def test_the_node_refuses_segments_outside_the_region(guarded, connect, segments):
    memory = connect(guarded).buffer(4096)
    with Raw(guarded, local=True, version=2) as raw:
        raw.register(1, memory.obj.fd)
        raw.response()
        raw.send(frame(LOAD, request(chain(1), [(0, 1, 0, 8)], (0, 0), segments=segments)))
        assert json.loads(raw.response()[1])["code"] == "region_invalid"


@pytest.mark.parametrize("transport", ["local", "tcp"])
def test_a_prefetch_brings_a_chain_and_its_last_window_up_from_disk(binary, connect, tmp_path, transport):
    keys = chain(40)
    blocks = [payload(key, 16 * KIB) for key in keys]
    with testbed.start_node(binary, persistence.settings(64 * MIB, 256 * MIB, tmp_path)) as node:
        cache = connect(persistence.loaded(node)).namespace("prefetch")
        cache.store(keys, blocks)
        for end in (20, 40):
            cache.attachment("window").store(keys[:end], blocks[:2], end - 2)
        persistence.restart(node)
        cache = connect(node, transport=transport).namespace("prefetch")
        assert cache.match(keys, ["window"], prefetch=True).blocks == 40
        wait_until(lambda: json.loads(node.get("/api/v1/kv-cache/stats")[1])["cache"]["blocks"] == 42, "the prefetch")
        read = persistence.report(node)["read_bytes"]
        assert cache.load(keys, found := split(bytearray(40 * 16 * KIB), 16 * KIB)) == 40 and found == blocks
        assert persistence.report(node)["read_bytes"] == read


def test_a_load_of_many_windows_reads_each_block_from_disk_once(binary, connect, tmp_path):
    keys, size = chain(120), 64 * KIB
    with testbed.start_node(binary, persistence.settings(16 * MIB, 256 * MIB, tmp_path)) as node:

        def read_bytes():
            return int(pathlib.Path(f"/proc/{node.process.pid}/io").read_text().split()[1])

        assert connect(persistence.loaded(node)).namespace("once").store(keys, [payload(key, size) for key in keys]) == len(keys)
        persistence.restart(node)
        client, before = connect(node, transport="local"), read_bytes()
        assert client.namespace("once").load(keys, split(client.buffer(len(keys) * size), size)) == len(keys)
        assert 1 <= (read_bytes() - before) / (len(keys) * size) < 1.2


def test_a_prefetch_brings_a_chain_to_the_node_on_this_machine(binary, connect):
    with testbed.start_cluster(binary, 2, overrides={1: {"binary": {"local": False}}}) as cluster:
        near, far = cluster.nodes

        def blocks(node):
            return json.loads(node.get("/api/v1/kv-cache/stats")[1])["cache"]["blocks"]

        writer = connect(far, transport="tcp").namespace("prefetch")
        while not blocks(far):
            writer.store(keys := chain(100), [bytes(256 * KIB)] * 100)
        cache, before = connect(near).namespace("prefetch"), blocks(near)
        assert cache.match(keys, prefetch=True).blocks == 100
        # A prefetch covers what the directory lists, which follows a store by a Raft commit.
        wait_until(lambda: cache.match(keys, prefetch=True) and blocks(near) == before + 100, "the prefetch")


@pytest.mark.parametrize("cache", [{}, {"remote_read_ahead": True}])
def test_blocks_are_read_ahead_from_other_nodes_only_on_request(binary, cache):
    with testbed.start_cluster(binary, 2, {"cache": cache, "cluster": {"copy_on_second_hit": False}}) as cluster:
        api, names = persistence.Api(cluster.nodes[1]), [f"block-{number}" for number in range(64)]
        api.store(names, "&ack=committed")
        api.batch("exists", names)
        for first in range(0, len(names), 2):
            assert len(api.read(names[first : first + 2])) == 2

        def report():
            return cluster.ask("/v1/prefetch")[1]

        wait_until(lambda: report()["read_ahead"]["asked_blocks"] if cache else report()["missed_blocks"], "the statistics")
        assert (report()["read_ahead"]["asked_blocks"] > 0) == bool(cache)


def test_lookups_are_counted_for_a_bounded_number_of_models(binary, own_node, connect):
    client, keys = connect(own_node), chain(1000)
    cache = client.namespace('org/"model"\n', tokens=16)
    cache.store(keys[:3], [b"x"] * 3)
    assert cache.lookup(keys) == cache.match(keys).blocks == 3
    shown = common.output(binary, "stats", "--url", testbed.url(own_node))
    assert shown.index("org/_model__") < shown.index("15 952") < shown.index("this node")
    for number in range(70):
        client.namespace(str(number), tokens=1).lookup(keys[:1])
    families = text_string_to_metric_families(own_node.get("/metrics", "admin")[1].decode())
    (samples,) = (family.samples for family in families if family.name == "ultrakv_engine_tokens")
    counts = {(sample.labels["model"], sample.labels["result"]): sample.value for sample in samples}
    assert (counts["org/_model__", "hit"], counts["(other)", "miss"], len(counts)) == (48, 7, 2 * 65)
