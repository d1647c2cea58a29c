"""A hybrid model's checkpoints on real nodes: tails, replacement, and where they are placed."""

import pytest
from harness import testbed
from harness.testbed import KIB, MIB, chain
from ultrakv import RequestError
from ultrakv._connection import Connection
from ultrakv.keys import Tails

PAGE = testbed.payload(b"page", 4 * KIB)
STATE = testbed.payload(b"state", 256 * KIB)
NAMES = ["conv", "ssm"]
# Two tails lie in each block, from the second block on.
TAILS = Tails(after=1, each=2, keys=[f"tail {number}/" for number in range(6)], attachments=tuple(NAMES))


def attach(cache, keys, names=NAMES, blocks=1):
    for name in names:
        assert cache.attachment(name).store(keys, [STATE] * blocks, len(keys) - blocks) == blocks


def attach_tail(cache, keys, number, names=NAMES):
    attach(cache, keys[: TAILS.after + number // TAILS.each], [TAILS.keys[number] + name for name in names])


def test_a_lookup_finds_the_whole_tails_of_the_cached_blocks(cluster, connect):
    writer, reader = (connect(node, transport="tcp").namespace("m") for node in cluster.nodes[:2])
    keys = chain(3)
    writer.store(keys[:2], [PAGE] * 2)
    attach_tail(writer, keys, 0)
    attach_tail(writer, keys, 2, NAMES[:1])
    attach_tail(writer, keys, 3)
    assert reader.find_checkpoints(keys, NAMES, tails=TAILS)[:3] == (2, dict.fromkeys(NAMES, b"\0\0"), bytes([1, 0, 0, 1, 0, 0]))


def test_a_node_of_an_earlier_release_finds_no_tail_and_gets_no_spans(node, connect, monkeypatch):
    connect_now = Connection.__init__

    def connect_to_earlier(connection, *arguments):
        connect_now(connection, *arguments)
        connection._prompts_version = 3

    monkeypatch.setattr(Connection, "__init__", connect_to_earlier)
    cache, keys = connect(node).namespace("m"), chain(1)
    cache.store(keys, [PAGE])
    attach(cache, keys)
    attach_tail(cache, keys, 0)
    # The node would refuse these spans.
    assert cache.find_checkpoints(keys, NAMES, spans=[0], tails=TAILS)[:3] == (1, dict.fromkeys(NAMES, b"\1"), bytes(6))


@pytest.mark.parametrize(
    "options",
    [
        {"spans": [1]},
        {"spans": [1, 0]},
        {"tails": TAILS._replace(after=0)},
        {"tails": TAILS._replace(each=0)},
        {"tails": TAILS._replace(attachments=())},
        {"tails": TAILS._replace(keys=["x" * 64])},
    ],
)
def test_wrong_spans_and_tails_are_refused(node, connect, options):
    with pytest.raises(RequestError, match="options_invalid"):
        connect(node).namespace("m").find_checkpoints(chain(2), NAMES, **options)


@pytest.mark.parametrize("span", [1, 3])
def test_a_long_conversation_keeps_its_last_two_checkpoints_and_evicts_no_other(binary, connect, span):
    with testbed.start_node(binary, {"cache": {"bytes_max": 8 * MIB, "entry_bytes_max": 64 * KIB, "shrink": False}}) as node:
        cache = connect(node).namespace("m")
        idle, busy = chain(span), chain(24 * span)
        cache.store(idle, [PAGE] * span)
        attach(cache, idle, blocks=span)
        for end in range(span, len(busy) + 1, span):
            cache.find_checkpoints(busy[:end], NAMES, spans=[span] * 2)
            cache.store(busy[:end], [PAGE] * span, end - span)
            attach(cache, busy[:end], blocks=span)
        assert all(all(flags) for flags in cache.match(idle, NAMES).attached.values())
        for flags in cache.match(busy, NAMES).attached.values():
            assert all(flags[-2 * span :]) and not flags[0]


def test_a_conversation_with_many_attachments_stays_on_its_node(binary, connect):
    names = [f"rank {rank}" for rank in range(6)]
    with testbed.start_cluster(binary, 2) as cluster:
        caches = [connect(node, transport="tcp").namespace("m") for node in cluster.nodes]
        keys = chain(8)
        for end in range(1, len(keys) + 1):
            cache = caches[end % 2]
            cache.store(keys[:end], [PAGE], end - 1)
            attach(cache, keys[:end], names)

        def blocks():
            return sorted(testbed.metric(node, "ultrakv_blocks") for node in cluster.nodes)

        testbed.wait_until(lambda: sum(blocks()) >= len(keys) * (1 + len(names)), "the nodes' gauges")
        assert blocks() == [0, len(keys) * (1 + len(names))]
