"""What a node keeps on its default settings, and with `--ephemeral`."""

import concurrent.futures
import contextlib
import http.client
import json
import pathlib
import random
import threading
import time

import pytest
from harness import backups, launcher, outages, persistence, races, resp, testbed
from harness.persistence import Api
from harness.testbed import wait_until

FREE_PORTS = ["--http", "127.0.0.1:0", "--admin", "127.0.0.1:0"]


def admin(node, method, path, body=None):
    with contextlib.closing(http.client.HTTPConnection(node.admin, timeout=120)) as connection:
        connection.request(method, path, body and json.dumps(body), {"content-type": "application/json"})
        response = connection.getresponse()
        assert response.status < 300, response.read()
        return json.loads(response.read() or "null")


def kill_and_start(*members):
    for node in members:
        node.process.kill()
    for node in members:
        node.process.wait()
    with concurrent.futures.ThreadPoolExecutor(len(members)) as pool:
        list(pool.map(lambda node: node.start(), members))


def changes(node):
    tokens = [token["name"] for token in admin(node, "GET", "/v1/tokens")["tokens"]]
    quotas = [service["bytes_max"] for service in admin(node, "GET", "/v1/quotas")["services"]]
    return tokens, quotas, admin(node, "GET", "/v1/pins"), admin(node, "GET", "/v1/services/default/strategy")


def test_entries_and_changes_outlast_a_kill_and_no_block_reaches_the_disk(binary):
    with testbed.start_node(binary) as node:
        untouched = changes(node)
        Api(node).store(["block"])
        admin(node, "PUT", "/v1/pins", {"keys": ["block"]})
        admin(node, "POST", "/v1/tokens", {"name": "till", "scopes": ["default:write"]})
        admin(node, "POST", "/v1/tokens", {"name": "former", "scopes": ["default:write"]})
        admin(node, "PUT", "/v1/quotas/default", {"bytes_max": 7_654_321})
        admin(node, "PUT", "/v1/services/default/strategy", {"strategy": "lru"})
        admin(node, "DELETE", "/v1/tokens/former")
        changed = changes(node)
        assert all(before != after for before, after in zip(untouched, changed, strict=True))
        assert json.loads(Api(node).entry("PUT", "order", b"paid")[1])["ack"] == "disk"
        assert json.loads(Api(node).entry("PUT", "page?class=cached", b"text")[1])["ack"] == "all"

        for _ in range(2):
            kill_and_start(node)
            assert (Api(node).entry("GET", "order"), changes(node)) == ((200, b"paid"), changed)
        Api(node).store(["block"])
        persistence.stop(node)
        data = pathlib.Path(node.folder.name, "ultrakv-data")
        assert (data.stat().st_mode & 0o777, list(data.rglob("*.blocks"))) == (0o700, [])


def test_a_folder_that_cannot_be_used_is_refused_with_both_ways_out(binary, own_node, tmp_path):
    (tmp_path / "file").touch()
    for data in (pathlib.Path(own_node.folder.name, "ultrakv-data"), tmp_path / "file/data"):
        message = launcher.refusal(binary, *FREE_PORTS, "--data", data, code=1)
        assert "--data" in message and "--ephemeral" in message, message


def test_an_ephemeral_node_keeps_nothing(binary):
    with testbed.start_node(binary, arguments=["--ephemeral"]) as node:
        assert json.loads(Api(node).entry("PUT", "order", b"paid")[1])["ack"] == "all"
        persistence.stop(node)
        node.start()
        assert Api(node).entry("GET", "order")[0] == 404
        assert [path for path in pathlib.Path(node.folder.name).iterdir() if path.is_dir()] == []


@contextlib.contextmanager
def started(binary, count, settings):
    """A standalone node, or so many members."""
    with testbed.start_cluster(binary, count, settings) if count > 1 else testbed.start_node(binary, settings) as it:
        yield it.nodes if count > 1 else [it]


@pytest.mark.parametrize(("count", "kills"), [(1, 5), (3, 2)])
def test_acknowledged_writes_outlast_a_kill_of_all_nodes(binary, count, kills):
    load = outages.Load(outages.KINDS)
    with started(binary, count, resp.SETTINGS | {"limits": {"rates": False}}) as nodes:
        assert json.loads(Api(nodes[0]).entry("PUT", "order", b"paid")[1])["ack"] == "disk"
        for _ in range(kills):
            with load.running([outages.Doors.of(node) for node in nodes], 5):
                for node in nodes:
                    node.process.kill()
            kill_and_start(*nodes)
            assert load.lost(outages.Doors.of(nodes[-1])) == []


@pytest.mark.parametrize(("remove", "count"), [(races.delete, 30), (races.clear, 10)])
def test_a_readers_copy_brings_no_block_back(binary, remove, count):
    with started(binary, 2, {"cache": {"bytes_max": 512 * testbed.MIB}}) as nodes:
        names = [f"name-{number}" for number in range(count)]
        returned = [name for name in races.race_reads(nodes, names, remove) if races.is_readable(nodes, name)]
        assert returned + [name for name in names if races.is_readable(nodes, name)] == []
        assert Api(nodes[0]).block("PUT", names[-1], b"again")[0] == 201


@pytest.mark.parametrize("hours", [-1, 1])
def test_an_erasure_stops_a_request_whatever_the_clocks_and_after_a_restart(own_node, connect, monkeypatch, hours):
    real_time = time.time
    for name in ("time.time", "ultrakv._connection.time"):
        monkeypatch.setattr(name, lambda: real_time() + 3600 * hours)

    def stored(began):
        return connect(own_node).namespace("m").for_user("ann").for_request(began=began).store(testbed.chain(1), [b"private"])

    before = time.time()
    assert races.erase(own_node, "ann")
    assert stored(before) == 0
    wait_until(lambda: stored(time.time()), "a later request to store")
    kill_and_start(own_node)
    assert stored(before) == 0


def test_an_erasure_writes_no_earlier_one_again(own_node):
    def size(name):
        return pathlib.Path(own_node.folder.name, "ultrakv-data/cache", name).stat().st_size

    assert races.erase(own_node, "first")
    state = size("state")
    growths = set()
    for number in range(10, 30):
        before = size("erasures")
        assert races.erase(own_node, f"user-{number}")
        growths.add(size("erasures") - before)
    assert (size("state"), max(growths) < 400) == (state, True)


@pytest.mark.parametrize("count", [1, 3])
def test_a_backup_has_no_part_of_a_transaction(binary, tmp_path, count):
    accounts, done, transfers = [f"account-{number}" for number in range(50)], threading.Event(), []

    def transfer(node):
        with resp.Raw(resp.port(node)) as client:
            while not done.is_set():
                source, target = random.sample(accounts, 2)
                transfers.append(client.pipeline([["MULTI"], ["DECRBY", source, 7], ["INCRBY", target, 7], ["EXEC"]]))

    with started(binary, count, resp.SETTINGS | {"limits": {"rates": False}}) as nodes, resp.Raw(resp.port(nodes[0])) as client:
        client.pipeline([["SET", name, 1000] for name in accounts] + [["SET", number, "x" * 4000] for number in range(500)])
        archives = [tmp_path / f"{number}.ukvb" for number in range(3)]
        with concurrent.futures.ThreadPoolExecutor(3) as pool:
            writers = pool.map(transfer, (nodes * 3)[:3])
            try:
                for archive in archives:
                    enough = len(transfers) + 5
                    wait_until(lambda enough=enough: len(transfers) > enough, "transfers")
                    backups.backup(binary, "create", archive, "--no-blocks", node=nodes[0])
            finally:
                done.set()
            list(writers)
        for archive in archives:
            backups.backup(binary, "restore", archive, node=nodes[0])
            assert sum(map(int, client.call("MGET", *accounts).split()[2::2])) == 1000 * len(accounts)


def test_a_full_table_gives_up_only_services_without_data(binary):
    def declare(node, names):
        persistence.stop(node)
        path = pathlib.Path(node.folder.name, "node.yaml")
        path.write_text(json.dumps(json.loads(path.read_text()) | {"services": {name: {} for name in names}}))
        node.start()

    def can_store(service):
        return Api(node, service).entry("PUT", "order", b"paid")[0] == 200

    kept = [f"kept-{number}" for number in range(1_020)]
    with testbed.start_cluster(binary, 1) as cluster:
        (node,) = cluster.nodes
        declare(node, [*kept, "with-entry", "with-erasure", "without-data"])
        assert can_store("with-entry")
        assert races.erase(node, "ann", "with-erasure")
        declare(node, [*kept, "new-1", "new-2"])
        assert [can_store(service) for service in ("default", "new-1", "new-2")] == [True, True, False]
        assert b"new-2" in Api(node, "new-2").entry("PUT", "order", b"paid")[1]
        node.wait_for_log(r"service_table_full.*new-2|new-2.*service_table_full")
        declare(node, [*kept, "with-entry"])
        assert Api(node, "with-entry").entry("GET", "order") == (200, b"paid")
