"""Dead, paused and restarted nodes, and damage on the way."""

import contextlib
import socket
import threading

import pytest
from harness import misbehaving, testbed
from harness.link import Link
from harness.testbed import KIB, MIB, chain, payload
from ultrakv import RequestError, UnavailableError


def test_a_dead_node_is_a_miss_and_a_restarted_one_is_used_again(binary, own_node, connect):
    client, keys = connect(own_node), chain(1)
    cache, unaware, memory = client.namespace("m"), connect(own_node).namespace("m"), client.buffer(1)
    assert cache.store(keys, [memory]) == unaware.lookup(keys) == 1
    testbed.kill(own_node)
    assert cache.load(keys, [memory]) == cache.lookup(keys) == 0
    with pytest.raises(UnavailableError, match="unreachable"):
        cache.store(keys, [b"a"])
    with testbed.start_node(binary, http=own_node.http):
        assert unaware.store(keys, [b"b"]) == cache.load(keys, [memory]) == 1
    assert memory == b"b" and client.is_shared(memory)


def test_a_paused_node_is_a_miss_and_is_remembered(own_node, connect):
    cache, keys = connect(own_node, timeout=3600, response_timeout=3600).namespace("m"), chain(1)
    cache.store(keys, [b"a"])
    with testbed.paused(own_node):
        assert cache.lookup(keys, timeout=0.2) == 0
        # These would wait for an hour if they tried the node again.
        assert cache.lookup_async(keys).result(60) == cache.load_async(keys, [bytearray(1)]).result(60) == 0
        with pytest.raises(UnavailableError, match="timeout"):
            cache.store_async(keys, [b"a"]).result(60)
    testbed.wait_until(lambda: cache.lookup(keys), "the client to use the node again")


def test_a_late_write_cannot_reach_a_buffer_after_a_timeout(own_node, connect, monkeypatch):
    client, keys = connect(own_node, transport="local"), chain(1)
    cache, memory, block = client.namespace("m"), client.buffer(3 * MIB), payload(b"late", MIB)
    target = memory[100 : 100 + MIB]
    target[:] = block
    assert cache.store(keys, [target]) == 1
    memory[:] = b"n" * len(memory)
    # The load goes out without a LOCATE. A second mapping shows what the node sees.
    monkeypatch.setattr(client._router, "_located_at", float("inf"))
    with open(memory.obj.fd, "r+b", buffering=0, closefd=False) as shared:
        with testbed.paused(own_node):
            assert cache.load(keys, [target], timeout=0.2) == 0
            target[:] = b"r" * MIB
        # The node may or may not get to the write, so it is also made here.
        shared.seek(100)
        shared.write(block)
    testbed.wait_until(lambda: cache.lookup(keys), "the client to use the node again")
    assert bytes(memory) == b"n" * 100 + b"r" * MIB + b"n" * (2 * MIB - 100)
    assert not client.is_shared(target) and client.is_shared(memory[2 * MIB :])

    # Detaching an overlapping range keeps the contents, and the memory stays usable.
    memory.obj.detach(MIB // 2, MIB)
    other = chain(1)
    assert cache.store(other, [target]) == cache.load(other, [memory[2 * MIB :]]) == cache.load(keys, [target]) == 1
    assert bytes(memory[2 * MIB :]) == b"r" * MIB and bytes(target) == block


def test_an_abandoned_store_never_stores_a_reused_buffer(own_node, connect, monkeypatch):
    client, keys = connect(own_node, transport="local"), chain(1)
    cache, memory = client.namespace("m"), client.buffer(MIB)
    assert cache.store(chain(1), [memory]) == 1
    # The store goes out without a LOCATE, on a socket that stays open elsewhere, as in a forked child.
    monkeypatch.setattr(client._router, "_located_at", float("inf"))
    (connection,) = client._cluster._seeds[0].idle
    with connection.stream.socket.dup():
        with testbed.paused(own_node):
            with pytest.raises(UnavailableError, match="timeout"):
                cache.store(keys, [memory], timeout=0.5)
            memory[:] = b"r" * MIB
        testbed.wait_until(lambda: not testbed.maps_client_memory(own_node), "the node to end the connection")
    assert connect(own_node).namespace("m").lookup(keys) == 0


@pytest.mark.parametrize("direction", ["load", "store"])
def test_a_flipped_bit_on_the_network_is_detected(node, connect, monkeypatch, direction):
    def carry(source, target, _):
        total = 0
        with contextlib.suppress(OSError):
            while data := bytearray(source.recv(1 << 16)):
                if total <= 96 * KIB < total + len(data):
                    data[96 * KIB - total] ^= 1
                total += len(data)
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)

    monkeypatch.setattr(Link, "carry", staticmethod(carry))
    link = Link(node.http)
    direct, damaged = connect(node).namespace("m"), connect(link.url, transport="tcp").namespace("m")
    keys = chain(3)
    blocks = [payload(key, 64 * KIB) for key in keys]
    with link:
        if direction == "load":
            direct.store(keys, blocks)
            assert damaged.load(keys, [bytearray(64 * KIB) for _ in keys]) == 1
        else:
            with pytest.raises(RequestError, match="checksum_mismatch"):
                damaged.store(keys, blocks)
            assert direct.lookup(keys) <= 1


def test_a_server_that_is_not_a_node_is_unavailable(connect):
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def respond():
            with listener.accept()[0] as connection:
                connection.recv(4096)
                connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")

        threading.Thread(target=respond).start()
        with pytest.raises(UnavailableError, match="binary protocol"):
            connect(f"http://127.0.0.1:{listener.getsockname()[1]}").namespace("m").store(chain(1), [b"a"])


def test_a_client_that_stops_reading_loses_its_connection(binary, connect):
    with testbed.start_node(binary, {"limits": {"header_timeout": "3s"}}) as node:
        cache, keys = connect(node).namespace(misbehaving.MODEL), chain(48)
        assert cache.store(keys, [bytes(MIB)] * len(keys)) == len(keys)
        with misbehaving.Raw(node) as raw:
            raw.send(misbehaving.frame(misbehaving.LOAD, misbehaving.request(keys, [(at, 0, 0, MIB) for at in range(len(keys))])))
            testbed.wait_until(lambda: b'operation="load",code="connection_lost"' in node.get("/metrics", "admin")[1], "the error")
            assert len(raw.reader.read()) < len(keys) * MIB
