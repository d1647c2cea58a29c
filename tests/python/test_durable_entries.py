"""Entries on disk: kills and clean stops of one node and of three, deletions, expiry, damage and tasks."""

import concurrent.futures
import contextlib
import json
import shutil
import time

import pytest
from harness import common, nodes, operator_mistakes, persistence, testbed
from harness.persistence import Api, refused_start, storage
from harness.testbed import MIB, wait_until

SERVICES = {"services": {"purged": {}, "durable": {"ack": "disk"}}}
PROFILES = ["bul", "business_agents", "content_redundancy", "export_ia", "gamma_app", "integration_system"]


@pytest.fixture
def start(binary, tmp_path):
    """Starts a standalone node, with these sections replaced."""
    settings = persistence.settings(64 * MIB, 64 * MIB, tmp_path) | SERVICES
    with contextlib.ExitStack() as stack:
        yield lambda **sections: stack.enter_context(testbed.start_node(binary, settings | sections))


def call(node, method, name, value=None, service="default"):
    """Repeats a request until a node serves the entry."""

    def attempt():
        status, body = Api(node, service).entry(method, name, value)
        return status not in (503, 504) and (status, body)

    return wait_until(attempt, f"{method} {name}", 120)


def put(node, name, value, service="default"):
    status, body = call(node, "PUT", name, value, service)
    assert status == 200, body
    return json.loads(body)["version"]


def get(node, name, service="default"):
    status, body = call(node, "GET", name, service=service)
    assert status in (200, 404), body
    return body if status == 200 else None


def crash(*members):
    for node in members:
        node.process.kill()
    for node in members:
        node.process.wait()
    persistence.start(*members)


def refusal(response):
    status, body = response
    return status, json.loads(body)["code"]


def test_a_standalone_node_keeps_what_it_acknowledged_and_nothing_that_ended(start, tmp_path):
    node = start()
    version = put(node, "kept?ack=disk", b"first")
    put(node, "by-default", b"value", "durable")
    put(node, "purged?ack=disk", b"value", "purged")
    put(node, "deleted?ack=disk", b"value")
    put(node, "cached?class=cached", b"value")
    put(node, "expired?ack=disk&ttl_ms=300", b"value")
    expired = time.time() + 0.3
    assert Api(node, "purged").call("POST", "/api/v1/kv-cache/clear/all")[0] == 200
    assert call(node, "DELETE", "deleted")[0] == 200
    testbed.kill(node)
    wait_until(lambda: time.time() > expired, "the expiry")
    persistence.start(node)
    assert (get(node, "kept"), get(node, "by-default", "durable")) == (b"first", b"value")
    assert [get(node, "purged", "purged"), *(get(node, name) for name in ("deleted", "cached", "expired"))] == [None] * 4
    assert Api(node).call("PUT", "/v1/kv/entries/kept", b"second", {"if-match": f'"{version}"'})[0] == 200
    assert put(node, "kept", b"third") > version
    persistence.restart(node)
    assert get(node, "kept") == b"third"
    assert (tmp_path / "entries").stat().st_mode & 0o777 == 0o600


def test_a_flipped_bit_stops_the_start_and_salvage_loses_nothing(start, tmp_path):
    node = start()
    put(node, "key?ack=disk", b"outdated")
    put(node, "key?ack=disk", b"current")
    testbed.kill(node)
    path = tmp_path / "entries"
    damaged = path.read_bytes().replace(b"current", b"currant")
    path.write_bytes(damaged)
    assert (refused_start(node), path.read_bytes()) == ("entry_log_damaged", damaged)
    assert storage(node, "salvage") == {"entries": 1, "repaired": 1, "lost": [], "possibly_outdated": 0, "original": "entries.damaged"}
    persistence.start(node)
    assert (get(node, "key"), (tmp_path / "entries.damaged").read_bytes()) == (b"current", damaged)


def test_salvage_keeps_the_records_around_destroyed_ones_and_counts_what_may_be_outdated(start, tmp_path):
    node = start()
    for name, value in [("key", b"outdated"), ("key", b"current"), ("later", b"value")]:
        put(node, f"{name}?ack=disk", value)
    testbed.kill(node)
    path = tmp_path / "entries"
    data = path.read_bytes().replace(b"current", bytes(7))
    # Also the log's first record, and those that complete the first slots.
    path.write_bytes(data[:40] + bytes(4096) + data[40 + 4096 :])
    report = storage(node, "salvage")
    assert (report["entries"], len(report["lost"]), report["possibly_outdated"]) == (2, 2, 1)
    persistence.start(node)
    assert (get(node, "key"), get(node, "later")) == (b"outdated", b"value")


def test_a_start_without_the_secrets_is_refused_until_the_entries_are_discarded(start, tmp_path):
    node = start()
    put(node, "key?ack=disk", b"value")
    testbed.kill(node)
    (tmp_path / "state").write_bytes(b"damaged")
    assert refused_start(node) == "entry_log_no_secrets"
    assert storage(node, "discard") == {"original": "entries.discarded"}
    persistence.start(node)
    assert get(node, "key") is None


def test_a_start_with_wrong_settings_is_refused_and_loses_nothing(start, tmp_path):
    node = start(node={"data": str(tmp_path / "data")})
    put(node, "key", b"value", "durable")
    assert refused_start(node) == "persistence_unavailable"
    persistence.stop(node)
    assert refused_start(node, f"persistence.path={tmp_path / 'unmounted'}") == "entry_log_missing"
    assert refused_start(node, "services.durable.share_group=other") == "entry_log_unused"
    for sections in ({"services": {}}, {"persistence": {"path": str(tmp_path), "enabled": False}}):
        persistence.stop(start(**sections))
    persistence.start(node)
    assert get(node, "key", "durable") == b"value"


def test_a_service_leaves_a_share_group_with_entries_only_after_a_start_without_it(start):
    grouped = {"share_group": "all", "ack": "disk"}
    node = start(services={"stays": grouped, "leaves": grouped})
    put(node, "key", b"value", "leaves")
    persistence.stop(node)
    assert refused_start(node, "services.leaves.share_group=other") == "entry_log_unused"
    persistence.stop(persistence.loaded(start(services={"stays": grouped})))
    node = start(services={"stays": grouped, "leaves": {}})
    assert (get(node, "key", "stays"), get(node, "key", "leaves")) == (b"value", None)


def test_entries_beyond_a_lowered_budget_are_unavailable_and_return(start):
    node, value = start(), bytes(200_000)
    names = [f"entry-{number}" for number in range(12)]
    for name in names:
        put(node, f"{name}?ack=disk", value)
    persistence.stop(node)
    with start(cache={"bytes_max": 64 * MIB, "entry_bytes_max": MIB}) as small:
        wait_until(lambda: b"entry_bytes_max" in small.get("/readyz", "admin")[1], "the failing check")
        assert b"entries_unavailable" in small.get("/v1/overview", "admin")[1]
    persistence.start(node)
    assert all(get(node, name) == value for name in names)


def test_a_node_whose_log_fails_serves_from_memory_reports_it_and_recovers(start, tmp_path):
    # No new file can be written under this name.
    obstacle = tmp_path / "entries.new"
    obstacle.mkdir()
    node = start()

    def health():
        return json.loads(node.get("/api/v1/kv-cache/health")[1])["components"]["persistence"]

    assert json.loads(call(node, "PUT", "early", b"value")[1])["ack"] == "all"
    assert refusal(call(node, "PUT", "late?ack=disk", b"value")) == (507, "entry_disk_unavailable")
    assert health() == "unhealthy"
    checks = json.loads(node.get("/readyz?verbose", "admin")[1])["checks"]
    assert "entries are in memory only" in next(check["detail"] for check in checks if check["name"] == "persistence")
    obstacle.rmdir()
    wait_until(lambda: call(node, "PUT", "late?ack=disk", b"value")[0] == 200, "a working log", 120)
    wait_until(lambda: health() == "healthy", "a healthy disk", 120)
    crash(node)
    assert (get(node, "early"), get(node, "late")) == (b"value", b"value")


def test_ack_disk_is_refused_where_it_cannot_be_kept(start):
    node = start(node={"ephemeral": True}, persistence={})
    assert refusal(call(node, "PUT", "refused?ack=disk", b"value")) == (507, "entry_disk_unavailable")
    assert refusal(call(node, "PUT", "refused?ack=disk&class=cached", b"value")) == (400, "ack_invalid")
    assert get(node, "refused") is None


def test_a_task_survives_a_kill(start):
    node = start(service_doors={"open": True}, services={name: {"port": 0} for name in PROFILES})
    status, task = common.post(node.doors["bul"], "/query", {"query": "Plan a small shop", "business_area": "sales"})
    assert status in (200, 202), task
    crash(node)
    status, body = node.get(f"/tasks/{task['task_id']}/status", "bul")
    assert (status, json.loads(body)["task_id"]) == (200, task["task_id"])


def test_three_nodes_keep_entries_through_kills_an_absence_and_a_clean_stop(binary):
    settings = persistence.settings(64 * MIB, 64 * MIB) | {"cluster": testbed.LONG_TIMEOUTS}
    with nodes.Cluster(binary, 3, settings) as cluster:
        first, second, away = cluster.nodes
        values = {f"entry-{number}": b"old" for number in range(24)}
        for name, value in values.items():
            put(first, f"{name}?ack=disk", value)

        # The disk of the node that is away becomes outdated.
        testbed.kill(away)
        for name in list(values)[:8]:
            assert call(first, "DELETE", name)[0] == 200
            values[name] = None
        for name in list(values)[8:16]:
            put(second, f"{name}?ack=disk", b"new")
            values[name] = b"new"
        crash(*cluster.nodes)
        assert {name: get(away, name) for name in values} == values

        for name in list(values)[4:12]:
            put(first, name, b"in memory")
            values[name] = b"in memory"
        persistence.restart(*cluster.nodes)
        assert {name: get(second, name) for name in values} == values


def test_a_survivor_becomes_a_new_cluster_that_old_members_cannot_join(binary, tmp_path):
    settings = persistence.settings(64 * MIB, 64 * MIB) | {"cluster": testbed.LONG_TIMEOUTS}
    with nodes.Cluster(binary, 3, settings) as cluster:
        survivor, old, emptied = cluster.nodes
        names = [f"entry-{number}" for number in range(24)]
        for name in names:
            put(old, f"{name}?ack=disk", name.encode())
        testbed.kill(old)
        testbed.kill(emptied)
        wait_until(lambda: persistence.status(survivor)["cluster"]["quorum"]["reachable"] == 1, "the true count of voters")
        persistence.stop(survivor)

        data = emptied.command[emptied.command.index("--data") + 1]
        assert refused_start(emptied, f"persistence.path={tmp_path}") == "entry_log_missing"
        shutil.rmtree(data / "raft")
        assert refused_start(emptied) == "entry_log_no_metadata"
        shutil.rmtree(data)

        assert storage(survivor, "force-new-cluster")["slots_lost"] == 0
        persistence.start(survivor)
        assert [get(survivor, name) for name in names] == [name.encode() for name in names]
        with concurrent.futures.ThreadPoolExecutor() as pool:
            list(pool.map(common.Node.start, [old, emptied]))
        wait_until(lambda: "other_cluster" in old.log.read_text(), "the old member to be refused")
        put(emptied, "new?ack=disk", b"value")
        assert [get(emptied, name) for name in names] == [name.encode() for name in names]
        assert len(persistence.status(survivor)["cluster"]["members"]) == 2
        wait_until(lambda: survivor.get("/readyz", "admin")[0] == 200, "a ready survivor")


def test_a_member_with_a_destroyed_record_copies_from_its_running_peers(binary):
    settings = persistence.settings(64 * MIB, 64 * MIB) | {"cluster": testbed.LONG_TIMEOUTS}
    with nodes.Cluster(binary, 3, settings) as cluster:
        first, _, damaged = cluster.nodes
        put(first, "key?ack=disk", b"a-long-value")
        # The next synced write moves the log's synced length past that record.
        put(first, "key-2?ack=disk", b"value")
        testbed.kill(damaged)
        path = damaged.command[damaged.command.index("--data") + 1] / "cache/entries"
        path.write_bytes(path.read_bytes().replace(b"a-long-value", bytes(12)))
        put(first, "later?ack=disk", b"value")
        persistence.start(damaged)
        wait_until(lambda: b"a-long-value" in path.read_bytes(), "the copy from the peers", 120)
        assert path.with_suffix(".damaged").exists()


@pytest.mark.parametrize(("count", "steps"), [(1, 2 * len(operator_mistakes.MISTAKES)), (3, 4)])
def test_a_sequence_of_mistakes_loses_no_entry(binary, count, steps):
    assert operator_mistakes.run(binary, count, steps, seed=1).total() == steps
