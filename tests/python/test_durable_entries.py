"""Entries on disk: kills and clean stops of one node and of three, deletions, expiry, damage and tasks."""

import contextlib
import json
import time

import clientlib
import disklib
import lib
import nodes
import pytest
from clientlib import MIB, wait_until
from disklib import Api

SERVICES = {"services": {"purged": {}, "durable": {"ack": "disk"}}}
PROFILES = ["bul", "business_agents", "content_redundancy", "export_ia", "gamma_app", "integration_system"]


@pytest.fixture
def start(binary, tmp_path):
    """Starts a standalone node, with these sections replaced."""
    settings = disklib.settings(64 * MIB, 64 * MIB, tmp_path) | SERVICES
    with contextlib.ExitStack() as stack:
        yield lambda **sections: stack.enter_context(clientlib.start_node(binary, settings | sections))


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
    disklib.start(*members)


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
    assert Api(node, "purged").call("POST", "/api/v1/kv-cache/clear")[0] == 200
    assert call(node, "DELETE", "deleted")[0] == 200
    clientlib.kill(node)
    wait_until(lambda: time.time() > expired, "the expiry")
    disklib.start(node)
    assert (get(node, "kept"), get(node, "by-default", "durable")) == (b"first", b"value")
    assert [get(node, "purged", "purged"), *(get(node, name) for name in ("deleted", "cached", "expired"))] == [None] * 4
    assert Api(node).call("PUT", "/v1/kv/entries/kept", b"second", {"if-match": f'"{version}"'})[0] == 200
    assert put(node, "kept", b"third") > version
    disklib.restart(node)
    assert get(node, "kept") == b"third"
    assert (tmp_path / "entries").stat().st_mode & 0o777 == 0o600


def test_a_damaged_log_returns_no_outdated_value(start, tmp_path):
    node = start()
    put(node, "key?ack=disk", b"outdated")
    put(node, "key?ack=disk", b"current")
    clientlib.kill(node)
    path = tmp_path / "entries"
    path.write_bytes(path.read_bytes().replace(b"current", b"currant"))
    disklib.start(node)
    assert get(node, "key") is None
    assert (tmp_path / "entries.damaged").exists()
    put(node, "key?ack=disk", b"new")


def test_a_damaged_state_file_is_reported_as_the_loss_of_the_entries(start, tmp_path):
    node = start()
    put(node, "key?ack=disk", b"value")
    clientlib.kill(node)
    (tmp_path / "state").write_bytes(b"damaged")
    disklib.start(node)
    assert get(node, "key") is None
    assert "the state file is missing or damaged" in node.log.read_text()


def test_a_node_whose_log_fails_serves_from_memory_says_so_and_recovers(start, tmp_path):
    # No new file can be written under this name.
    obstacle = tmp_path / "entries.new"
    obstacle.mkdir()
    node = start()

    def health():
        return json.loads(node.get("/api/v1/kv-cache/health")[1])["components"]["persistence"]

    put(node, "early", b"value")
    assert refusal(call(node, "PUT", "late?ack=disk", b"value")) == (507, "entry_disk_unavailable")
    assert health() == "unhealthy"
    checks = json.loads(node.get("/readyz?verbose", "admin")[1])["checks"]
    assert "entries are in memory only" in next(check["detail"] for check in checks if check["name"] == "persistence")
    obstacle.rmdir()
    wait_until(lambda: call(node, "PUT", "late?ack=disk", b"value")[0] == 200, "a working log", 120)
    wait_until(lambda: health() == "healthy", "a healthy disk", 120)
    crash(node)
    assert (get(node, "early"), get(node, "late")) == (b"value", b"value")


def test_ack_disk_is_refused_where_it_cannot_be_kept(node):
    assert refusal(call(node, "PUT", "refused?ack=disk", b"value")) == (507, "entry_disk_unavailable")
    assert refusal(call(node, "PUT", "refused?ack=disk&class=cached", b"value")) == (400, "ack_invalid")
    assert get(node, "refused") is None


def test_a_task_survives_a_kill(start):
    node = start(service_doors={"open": True}, services={name: {"port": 0} for name in PROFILES})
    status, task = lib.post(node.doors["bul"], "/query", {"query": "Plan a small shop", "business_area": "sales"})
    assert status in (200, 202), task
    crash(node)
    status, body = node.get(f"/tasks/{task['task_id']}/status", "bul")
    assert (status, json.loads(body)["task_id"]) == (200, task["task_id"])


def test_three_nodes_keep_entries_through_kills_an_absence_and_a_clean_stop(binary):
    settings = disklib.settings(64 * MIB, 64 * MIB) | {"cluster": clientlib.PATIENT_CLUSTER}
    with nodes.Cluster(binary, 3, settings) as cluster:
        first, second, away = cluster.nodes
        values = {f"entry-{number}": b"old" for number in range(24)}
        for name, value in values.items():
            put(first, f"{name}?ack=disk", value)

        # The disk of the node that is away becomes outdated.
        clientlib.kill(away)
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
        disklib.restart(*cluster.nodes)
        assert {name: get(second, name) for name in values} == values
