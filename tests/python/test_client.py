"""The client's interface, against one node."""

import array
import os
import pickle
import struct
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from harness import testbed
from harness.testbed import KIB, MIB, chain, payload, split
from ultrakv import Client, Keys, Layout, RequestError
from ultrakv._stream import Stream


def round_trip(cache, count=4, size=KIB):
    keys = chain(count)
    blocks = [payload(key, size) for key in keys]
    found = [bytearray(size) for _ in keys]
    return cache.store(keys, blocks) == cache.lookup(keys) == cache.load(keys, found) == count and found == blocks


@pytest.fixture
def sent(monkeypatch):
    """The lengths of what clients send."""
    lengths, send = [], Stream.send

    def counting(stream, parts, fd=None):
        lengths.extend(map(len, parts))
        send(stream, parts, fd)

    monkeypatch.setattr(Stream, "send", counting)
    return lengths


@pytest.mark.parametrize("shared", [False, True])
def test_blocks_of_any_size_come_back(client, shared):
    cache = client.namespace("m")
    sizes = [1, 7, 103, 104, 105, 4096, 64 * KIB + 1, 512 * KIB, 512 * KIB + 1, 3 * MIB - 5, 2]
    keys, allocate = chain(len(sizes)), client.buffer if shared else bytearray
    blocks, found = [allocate(size) for size in sizes], [allocate(size) for size in sizes]
    for key, block in zip(keys, blocks, strict=True):
        block[:] = payload(key, len(block))
    assert cache.lookup(keys) == 0
    assert cache.store(keys, blocks) == cache.lookup(keys) == cache.load(keys, found) == len(keys)
    assert list(map(bytes, found)) == list(map(bytes, blocks))


def test_a_chain_is_extended_and_read_from_the_middle(client):
    cache, keys = client.namespace("m"), chain(6)
    assert cache.store(keys[:2], [b"a", b"b"]) == 2
    assert cache.store(keys[:4], [b"c", b"d"], start=2) == 2
    found = split(bytearray(5), 1)
    assert cache.lookup(keys) == 4
    assert cache.load(keys, found, start=1) == 3
    assert b"".join(found[:3]) == b"bcd"
    assert cache.load(keys, found[:2]) == 2
    assert cache.lookup([]) == cache.load([], []) == cache.store(keys, [], start=6) == 0


def test_keys_are_a_sequence():
    plain = chain(6)
    keys, plain = Keys(plain)[:5], plain[:5]
    for index in (slice(None), slice(3), slice(-1), slice(9), slice(2, 9), slice(None, None, -2), slice(0, 0)):
        assert list(keys[index]) == plain[index] and len(keys[index]) == len(plain[index])
    assert (keys[0], keys[-1]) == (plain[0], plain[-1])
    with pytest.raises(IndexError):
        keys[5]


def test_keys_keep_namespaces_apart_and_a_lookup_is_never_remembered(client):
    cache, other, keys = client.namespace("m"), client.namespace("n"), Keys(chain(4))
    assert cache.lookup(keys) == 0
    assert cache.store(list(keys[:3]), [b"a", b"b", b"c"]) == cache.lookup(keys) == 3
    assert cache.lookup(keys[:2]) == 2
    assert other.store(keys[:1], [b"x"]) == cache.store(keys, [b"d"], 3) == 1
    found = split(bytearray(4), 1)
    assert cache.load(keys, found[2:], 2) == cache.load(keys, found[:2]) == 2 and b"".join(found) == b"abcd"
    assert other.load(keys, found) == 1 and found[0] == b"x"


def test_shared_and_private_buffers_mix_in_one_call(client):
    cache, keys, memory = client.namespace("m"), chain(4), client.buffer(32)
    buffers = [memory[16:], bytearray(16), client.buffer(16), memory[:16]]
    assert cache.store(keys, keys) == cache.load(keys, buffers) == 4
    assert cache.store(copy := chain(4), buffers) == cache.load(copy, found := split(bytearray(64), 16)) == 4
    assert found == keys


def test_identity_covers_the_namespace_and_all_earlier_keys(client):
    keys, layout = chain(2), Layout("float16", layers=1, heads=1, head_size=1, tokens=1)
    assert client.namespace("m").store(keys, [b"aaaa", b"bbbb"]) == 2
    for other in (client.namespace("n"), client.namespace("m", salt="s"), client.namespace("m", layout)):
        assert other.lookup(keys) == 0
    assert client.namespace("m").lookup(keys[1:]) == 0
    assert client.namespace("m").load([b"other", keys[1]], [bytearray(4)], start=1) == 0


def test_cached_blocks_are_not_sent_again_and_the_first_writer_wins(node, connect, sent):
    cache, keys = connect(node, transport="tcp").namespace("m"), chain(3)
    cache.store(keys[:2], [b"a" * MIB] * 2)
    sent.clear()
    assert cache.store(keys, [b"b" * MIB] * 3) == 3
    assert MIB < sum(sent) < 2 * MIB
    found = [bytearray(MIB) for _ in keys]
    assert cache.load(keys, found) == 3
    assert [set(block) for block in found] == [set(b"a"), set(b"a"), set(b"b")]


def test_a_client_that_stored_only_new_blocks_checks_again_after_a_cached_one(node, connect, sent, monkeypatch):
    # Otherwise the client also checks once a second.
    monkeypatch.setattr("ultrakv._router.Router._has_no_choice", lambda *_: True)
    cache = connect(node, transport="tcp").namespace("m")
    for _ in range(8):
        assert cache.store(keys := chain(1), [bytes(MIB)]) == 1
    sent.clear()
    assert [cache.store(keys, [bytes(MIB)]) for _ in range(4)] == [1] * 4
    assert MIB < sum(sent) < 2 * MIB


def test_views_of_a_client_buffer_bypass_the_socket(node, connect, sent, monkeypatch):
    client = connect(node)
    cache, keys, memory = client.namespace("m"), chain(3), client.buffer(4 * MIB)
    numbers = np.frombuffer(memory, np.float32).reshape(4, 512, 512)
    numbers[:] = np.random.default_rng(1).random(numbers.shape)
    views = [memory[3 : MIB - 1], numbers[1], numbers[2:].view(np.uint16)]
    original = [view.tobytes() for view in views]
    assert cache.store(keys, views) == 3
    assert sum(sent) < 4 * KIB
    numbers[:] = 0
    monkeypatch.delattr(Stream, "read_into")
    assert cache.load(keys, views) == 3
    assert [view.tobytes() for view in views] == original
    assert bytes(memory[:3]) + bytes(memory[MIB - 1 : MIB]) == bytes(4)
    # The node reads memory that it has loaded into in another way.
    keys = chain(3)
    assert cache.store(keys, views) == 3
    numbers[:] = 0
    assert cache.load(keys, views) == 3
    assert [view.tobytes() for view in views] == original


def test_any_buffer_object_is_accepted(client):
    cache, grid = client.namespace("m"), np.arange(12, dtype=">i4").reshape(3, 4)
    blocks = [array.array("d", [1.5]), grid, grid.T, client.buffer(5).toreadonly(), np.ones(3, np.float16)]
    keys, found = chain(len(blocks)), [bytearray(memoryview(block).nbytes) for block in blocks]
    assert cache.store(keys, iter(blocks)) == cache.load(keys, found) == len(blocks)
    assert found == [block.tobytes() for block in blocks]


def test_more_buffers_than_a_connection_can_register(node, connect):
    client, keys = connect(node), chain(70)
    cache, buffers = client.namespace("m"), [client.buffer(16) for _ in keys]
    assert cache.store(keys, keys) == cache.load(keys, buffers) == 70
    assert list(map(bytes, buffers)) == keys


def test_a_freed_buffer_is_released_by_the_node(own_node, connect):
    client, keys = connect(own_node), chain(1)
    cache, memory = client.namespace("m"), client.buffer(MIB)
    cache.store(keys, [memory])
    assert testbed.maps_client_memory(own_node)
    del memory
    assert cache.lookup(keys) == 1
    testbed.wait_until(lambda: not testbed.maps_client_memory(own_node), "the node to unmap the buffer")


def test_the_longest_chain(node, connect):
    cache, keys = connect(node).namespace("m"), chain(1) + [struct.pack("<I", at) for at in range(65535)]
    assert cache.store(keys[:1100], keys[:1100]) == cache.lookup(keys) == 1100
    with pytest.raises(RequestError, match="chain_too_long"):
        cache.lookup([*keys, b"one more"])


def test_a_block_of_80_mib(client):
    cache, keys, found = client.namespace("m"), chain(1), client.buffer(80 * MIB)
    block = np.random.default_rng(2).bytes(80 * MIB)
    assert cache.store(keys, [block]) == cache.load(keys, [found]) == 1
    assert bytes(found) == block


def test_a_block_beyond_a_quarter_of_the_budget_is_refused_with_the_limit(binary, connect):
    with testbed.start_node(binary, {"cache": {"bytes_max": 64 * MIB}}) as node:
        cache = connect(node).namespace("m")
        with pytest.raises(RequestError, match=str(16 * MIB)) as refusal:
            cache.store(chain(1), [bytes(16 * MIB + 1)])
        assert refusal.value.code == "block_too_large"
        assert round_trip(cache, 1, 16 * MIB)


@pytest.mark.parametrize(
    ("code", "call"),
    [
        ("key_invalid", lambda cache: cache.lookup(["text"])),
        ("key_invalid", lambda cache: cache.lookup(b"one key")),
        ("key_invalid", lambda cache: cache.lookup(iter(chain(2)))),
        ("key_invalid", lambda cache: cache.store(iter(chain(1)), [b"a"])),
        ("key_invalid", lambda cache: cache.lookup(np.arange(3))),
        ("key_invalid", lambda cache: cache.lookup([np.arange(3)])),
        ("key_invalid", lambda cache: cache.lookup([b""])),
        ("key_invalid", lambda cache: cache.lookup([bytes(513)])),
        ("key_invalid", lambda _: Keys(["text"])),
        ("buffer_count", lambda cache: cache.store(chain(2), [b"a"])),
        ("buffer_count", lambda cache: cache.load(chain(1), [bytearray(1)], start=1)),
        ("buffer_count", lambda cache: cache.load(chain(1), [bytearray(1)], start=-1)),
        ("buffer_invalid", lambda cache: cache.store(chain(1), ["text"])),
        ("buffer_invalid", lambda cache: cache.load(chain(1), [b"read-only"])),
        ("buffer_invalid", lambda cache: cache.load_async(chain(1), [np.zeros(4)[::2]])),
        ("block_empty", lambda cache: cache.store(chain(1), [b""])),
        ("option_invalid", lambda cache: cache.lookup(chain(1), timeout=0)),
        ("layout_invalid", lambda _: Layout("int3", 1, 1, 1, 1)),
        ("layout_invalid", lambda _: Client("http://127.0.0.1:1").namespace("m", {"dtype": "float16"})),
        ("url_invalid", lambda _: Client("127.0.0.1:1")),
        ("url_invalid", lambda _: Client(["http://127.0.0.1:1", "https://127.0.0.1:1"])),
        ("option_invalid", lambda _: Client("http://127.0.0.1:1", transport="udp")),
    ],
)
def test_mistakes_raise(node, connect, code, call):
    with pytest.raises(RequestError) as error:
        call(connect(node).namespace("m"))
    assert error.value.code == pickle.loads(pickle.dumps(error.value)).code == code


def test_errors_of_the_node_keep_their_code_and_the_client_goes_on(client):
    cache, keys, short = client.namespace("m"), chain(1), client.buffer(3)
    cache.store(keys, [b"four"])
    with pytest.raises(RequestError) as error:
        cache.load(keys, [short])
    assert (error.value.code, error.value.status // 100) == ("buffer_too_small", 4)
    assert client.is_shared(short)
    with pytest.raises(RequestError):
        client.namespace("m", Layout("float16", 1, 1, 16, 16)).store(keys, [bytes(8 * MIB)])
    assert cache.load(keys, [larger := bytearray(b"......")]) == 1
    assert larger == b"four.."


def test_blocks_expire_and_take_hints(client):
    cache, keys = client.namespace("m", tokens=16), chain(2)
    assert cache.store(keys[:1], [b"kept"], next_use=1) == 1
    cache.expect(keys, next_use=5)
    with pytest.raises(RequestError):
        cache.expect(keys, next_use=601)
    cache.store(keys, [b"brief"], start=1, ttl=0.05)
    testbed.wait_until(lambda: cache.lookup(keys) == 1, "the block to expire")


def test_a_lossy_contract_applies_only_with_a_layout(binary, connect):
    layout = {"dtype": "float16", "layers": 4, "heads": 4, "head_size": 64, "tokens": 64}
    settings = {"cache": {"strategy": "quantized"}, "services": {"lossy": {"error_max": 0.1}, "exact": {"error_max": 0}}}
    blocks = np.random.default_rng(3).standard_normal((2, 4, 2, 4, 64, 64)).astype(np.float16)
    assert blocks[0].nbytes == Layout(**layout).nbytes

    def error(service, layout, transport="auto"):
        client, keys = connect(node, transport=transport, service=service), chain(2)
        cache, found = client.namespace("m", layout), np.frombuffer(client.buffer(blocks.nbytes), np.float16).reshape(blocks.shape)
        assert cache.store(keys, blocks) == cache.load(keys, found) == 2
        return np.linalg.norm((found - blocks).astype(np.float32)) / np.linalg.norm(blocks.astype(np.float32))

    with testbed.start_node(binary, settings) as node:
        assert 0 < error("lossy", layout) < 0.1
        assert 0 < error("lossy", layout, "tcp") < 0.1
        assert error("lossy", None) == error("exact", layout) == error("exact", layout, "tcp") == 0
        assert error("lossy", layout | {"dtype": "float8_e4m3", "layers": 8}) == 0


def test_futures_and_close(client):
    cache, chains = client.namespace("m"), [chain(2) for _ in range(20)]
    assert [future.result() for future in [cache.store_async(keys, keys) for keys in chains]] == [2] * 20
    assert cache.lookup_async(chains[0]).result() == 2
    found = [split(client.buffer(32), 16) for _ in chains]
    with client:
        loads = [cache.load_async(keys, buffers) for keys, buffers in zip(chains, found, strict=True)]
    assert [load.result(0) for load in loads] == [2] * 20
    assert found == chains
    with pytest.raises(RequestError, match="client_closed"):
        cache.lookup(chains[0])


def test_threads_share_a_client(client):
    cache = client.namespace("m")
    with ThreadPoolExecutor(8) as pool:
        assert all(pool.map(lambda size: round_trip(cache, size=size), range(1000, 100_000, 2500)))


def test_a_forked_child_and_its_parent_share_a_client(client):
    cache = client.namespace("m")
    assert cache.lookup_async(chain(1)).result() == 0

    def work():
        return all(round_trip(cache) and cache.lookup_async(chain(1)).result(60) == 0 for _ in range(20))

    if not (child := os.fork()):
        try:
            os._exit(0 if work() else 1)
        finally:
            os._exit(2)
    assert work()
    assert os.waitpid(child, 0)[1] == 0
    assert round_trip(cache)


def test_the_example_in_the_book(node):
    section = (testbed.PACKAGE.parent / "docs" / "engines.md").read_text().split("## The client\n")[1]
    names = {}
    exec(section.split("```")[1].removeprefix("python").replace("http://127.0.0.1:7800", testbed.url(node)), names)
    assert bytes(names["memory"]) == b"a" * 4096 + b"b" * 4096


def test_a_large_load_on_several_connections_stops_at_a_hole(client, monkeypatch):
    monkeypatch.setattr("ultrakv._router._LOAD_STRIPES_MAX", 4)
    monkeypatch.setattr("ultrakv._batches._STRIPE_BYTES_MIN", 1)
    cache, keys, found = client.namespace("m"), chain(70), split(client.buffer(70 * 16), 16)
    assert cache.store(keys[:20], keys[:20]) == 20
    for key, buffer in zip(keys[21:], found[21:], strict=True):
        buffer[:] = key
    assert cache.store(keys, found[21:], start=21) == 49
    found[69][:] = bytes(16)
    assert cache.load(keys, found) == 20
    assert cache.store(keys, keys) == cache.load(keys, found) == 70
    assert found == keys
