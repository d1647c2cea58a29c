"""Placement, routing and failover in clusters of three nodes. The last test kills a node of the shared one."""

import json
import socket

import pytest
from harness import testbed
from harness.link import Link
from harness.testbed import KIB, MIB, chain, payload, split
from ultrakv import Keys
from ultrakv._connection import Connection

LONG = 200


def stored_chain(cache, count=LONG, size=64, head=()):
    keys = [*head, *chain(count)]
    assert cache.store(keys, [payload(key, size) for key in keys]) == len(keys)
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


def by_id(cluster):
    return {json.loads(node.get("/v1/kv/nodes")[1])["node"]: node for node in cluster.nodes}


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
def test_chains_with_one_head_spread_over_the_nodes_and_each_branch_comes_from_one(cluster, connect, loads, transport):
    writer, reader = (connect(node, transport=transport).namespace("m") for node in cluster.nodes[:2])
    head, holders, queried = chain(20), set(), list(by_id(cluster))[1]
    for _ in range(24):
        keys = stored_chain(writer, 40, 16 * KIB, head)
        loads.clear()
        assert reader.load(keys, [bytearray(16 * KIB) for _ in keys[20:]], 20) == 40
        (holder,) = loads
        # The node that the reader queries may serve the head from its own copy.
        assert loaded(reader, keys, 16 * KIB) == 60 and loads <= {holder, queried}
        holders.add(holder)
    assert len(holders) == 3


def test_a_chain_continues_where_it_is_whoever_extends_it(cluster, connect, loads):
    caches, keys = [connect(node).namespace("m") for node in cluster.nodes], []
    for cache in caches * 3:
        keys = stored_chain(cache, 20, head=keys)
    assert loaded(caches[0], keys) == len(keys) and len(loads) == 1


def test_explain_names_the_holders_of_a_chain_and_of_its_head(binary, connect):
    def admin(node, path):
        return json.loads(node.get(path, "admin")[1])

    def holdings(node):
        (leaf, *_) = admin(node, "/v1/policy")["shards"][0]["next"]
        return [part["blocks"] for part in admin(node, f"/v1/policy/explain?key={leaf['key']}")["chain"]]

    with testbed.start_cluster(binary, 3) as cluster:
        cache, head = connect(cluster.nodes[0], transport="tcp").namespace("m"), chain(20)
        for _ in range(24):
            stored_chain(cache, 40, 16 * KIB, head)
        for node in cluster.nodes:
            testbed.wait_until(lambda node=node: holdings(node) == [60, 20, 20], "the directory to list the heads")


def test_a_transfer_in_parts_sends_the_keys_once_to_the_queried_node_and_once_to_the_holder(cluster, connect, loads):
    def keys_received():
        return {name: testbed.metric(node, "ultrakv_binary_keys_total") for name, node in nodes_by_id.items()}

    nodes_by_id, plain = by_id(cluster), stored_chain(connect(cluster.nodes[0]).namespace("m"))
    for queried, node in nodes_by_id.items():
        cache, keys, found, before = connect(node).namespace("m"), Keys(plain), split(bytearray(LONG * 64), 64), keys_received()
        parts = [cache.load_async(keys, found[at : at + 10], at) for at in range(0, LONG, 10)]
        assert sum(part.result() for part in parts) == LONG and found == [payload(key, 64) for key in plain]
        assert keys_received() == {name: count + LONG * (name in {queried, *loads}) for name, count in before.items()}


def test_a_client_stores_on_its_own_machine_and_a_chain_larger_than_a_node_spans_several(binary, connect, loads):
    remote = {number: {"binary": {"local": False}} for number in (0, 2)}
    with testbed.start_cluster(binary, 3, {"cache": {"bytes_max": 32 * MIB}}, overrides=remote) as cluster:
        cache = connect(cluster.nodes[0]).namespace("m")
        assert loaded(cache, stored_chain(cache, 1)) == 1
        assert [by_id(cluster)[name] for name in loads] == [cluster.nodes[1]]
        loads.clear()
        assert loaded(cache, stored_chain(cache, 192, 256 * KIB), 256 * KIB) == 192 and len(loads) > 1


def test_a_node_relays_from_shared_memory_what_it_cannot_hold(binary, connect):
    with testbed.start_cluster(binary, 2, {"cache": {"bytes_max": 32 * MIB}}) as cluster:
        client, keys, size = connect(cluster.nodes[0]), chain(150), 256 * KIB - 3
        buffers = split(client.buffer(len(keys) * size), size)
        for key, buffer in zip(keys, buffers, strict=True):
            buffer[:] = payload(key, size)
        assert client.namespace("m").store(keys, buffers) == loaded(client.namespace("m"), keys, size) == len(keys)


def test_with_two_copies_a_load_survives_the_death_of_its_node(binary, connect, monkeypatch):
    with testbed.start_cluster(binary, 3, {"cluster": {"block_copies": 2}}) as cluster:
        cache, nodes_by_id, load = connect(cluster.nodes[0]).namespace("m"), by_id(cluster), Connection.load
        keys = Keys(stored_chain(cache))
        testbed.wait_until(lambda: sum(testbed.metric(node, "ultrakv_blocks") for node in cluster.nodes) == 2 * LONG, "the copies")
        assert sorted(testbed.metric(node, "ultrakv_blocks") for node in cluster.nodes) == [0, LONG, LONG]
        assert loaded(cache, keys[:10]) == 10

        def kill_first(connection, *arguments):
            if all(node.alive() for node in cluster.nodes):
                testbed.kill(nodes_by_id[connection.node])
            load(connection, *arguments)

        monkeypatch.setattr(Connection, "load", kill_first)
        assert loaded(cache, keys) == LONG
        assert sum(node.alive() for node in cluster.nodes) == 2


def test_a_lookup_at_any_node_sees_a_store_at_once(cluster, connect):
    caches = [connect(node).namespace("m") for node in cluster.nodes]
    for number in range(30):
        keys = stored_chain(caches[number % 3], 40)
        assert [cache.lookup([*keys, b"next"]) for cache in caches] == [40] * 3


def test_a_big_block_is_read_through_every_node(cluster, connect):
    keys = stored_chain(connect(cluster.nodes[0]).namespace("m"), 1, 40 * MIB)
    assert [loaded(connect(node).namespace("m"), keys, 40 * MIB) for node in cluster.nodes] == [1] * 3


def test_behind_a_port_mapping_the_node_in_the_url_relays(cluster, connect, loads, monkeypatch):
    with Link(cluster.nodes[0].http) as link:
        refused = allow_only(monkeypatch, [link.port])
        cache = connect(link.url, transport="tcp").namespace("m")
        for _ in range(12):
            assert loaded(cache, stored_chain(cache, 40, 64 * KIB), 64 * KIB) == 40
    assert len(loads) == 1
    assert refused and testbed.address(cluster.nodes[0])[1] not in refused


def test_clients_go_on_when_the_node_in_their_url_is_killed(cluster, connect, loads):
    cache = connect(cluster.nodes[0]).namespace("m")
    keys = stored_chain(cache)
    assert loaded(cache, keys) == LONG
    victim = by_id(cluster)[loads.pop()]
    cache = connect(victim).namespace("m")
    assert loaded(cache, keys) == LONG
    testbed.kill(victim)
    assert loaded(cache, keys) == 0

    listed = connect([testbed.url(node) for node in (victim, *cluster.nodes)]).namespace("m")
    blocks = [payload(key, 64) for key in keys]
    testbed.wait_until(lambda: listed.store(keys, blocks) == loaded(cache, keys) == LONG, "the survivors to take the chain")
