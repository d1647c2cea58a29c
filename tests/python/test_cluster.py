"""Routing and failover in a cluster of three nodes. The last test kills one."""

import socket

import clientlib
import nodes
import pytest
from clientlib import KIB, MIB, chain, payload
from ultrakv._connection import Connection

# Chains are placed in runs of 16 blocks, so this many are all but certain to reach every node.
LONG = 16 * 48


def stored_chain(cache, count=LONG, size=64):
    keys = chain(count)
    assert cache.store(keys, [payload(key, size) for key in keys]) == count
    return keys


def loaded(cache, keys, size=64):
    found = [bytearray(size) for _ in keys]
    count = cache.load(keys, found)
    assert found[:count] == [payload(key, size) for key in keys[:count]]
    return count


@pytest.fixture
def loads(monkeypatch):
    """The ids of the nodes that clients load from."""
    ids, load = set(), Connection.load

    def recording(connection, *arguments):
        ids.add(connection.node)
        load(connection, *arguments)

    monkeypatch.setattr(Connection, "load", recording)
    return ids


def allow_only(monkeypatch, ports):
    """The client, but not a proxy of the test, finds other ports closed. Returns the refused ones."""
    refused, create = [], socket.create_connection

    def filtered(address, *timeout):
        if timeout and address[1] not in ports:
            refused.append(address[1])
            raise ConnectionRefusedError
        return create(address, *timeout)

    monkeypatch.setattr(socket, "create_connection", filtered)
    return refused


@pytest.mark.parametrize("transport", ["tcp", "local"])
def test_blocks_come_straight_from_their_holders(cluster, connect, loads, transport):
    keys = stored_chain(connect(cluster.nodes[0], transport=transport).namespace("m"))
    assert loaded(connect(cluster.nodes[1], transport=transport).namespace("m"), keys) == LONG
    assert len(loads) == 3


def test_a_lookup_at_any_node_sees_a_store_at_once(cluster, connect):
    caches = [connect(node).namespace("m") for node in cluster.nodes]
    for turn in range(30):
        keys = stored_chain(caches[turn % 3], 40)
        assert [cache.lookup([*keys, b"next"]) for cache in caches] == [40] * 3


def test_a_big_block_is_read_through_every_node(cluster, connect):
    keys = stored_chain(connect(cluster.nodes[0]).namespace("m"), 1, 40 * MIB)
    assert [loaded(connect(node).namespace("m"), keys, 40 * MIB) for node in cluster.nodes] == [1] * 3


def test_behind_a_port_mapping_the_node_in_the_url_relays(cluster, connect, loads, monkeypatch):
    link = nodes.Link(clientlib.address(cluster.nodes[0])[1], 1e12)
    refused = allow_only(monkeypatch, [link.port])
    with link.listener:
        cache = connect(f"http://127.0.0.1:{link.port}", transport="tcp").namespace("m")
        keys = stored_chain(cache, size=KIB)
        clientlib.wait_until(lambda: cache.lookup(keys) == LONG, "the directory")
        assert loaded(cache, keys, KIB) == LONG
    assert len(loads) == 1
    assert set(refused) == {clientlib.address(node)[1] for node in cluster.nodes[1:]}


def test_clients_go_on_when_the_node_in_their_url_is_killed(cluster, connect):
    victim, *survivors = cluster.nodes
    cache = connect(victim).namespace("m")
    keys = stored_chain(cache)
    short = [stored_chain(cache, 1) for _ in range(60)]
    clientlib.kill(victim)
    assert loaded(cache, keys) < LONG
    assert 0 < sum(loaded(cache, keys) for keys in short) < 60

    listed = connect([clientlib.url(victim), clientlib.url(survivors[0])]).namespace("m")
    blocks = [payload(key, 64) for key in keys]
    clientlib.wait_until(lambda: listed.store(keys, blocks) == loaded(cache, keys) == LONG, "the survivors to take the chain")
