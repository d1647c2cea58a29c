"""What a node keeps on its default settings, and with `--ephemeral`."""

import concurrent.futures
import contextlib
import http.client
import json
import pathlib

from harness import launcher, persistence, testbed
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


def test_entries_outlast_a_kill_of_all_members(binary):
    names = [f"order-{number}" for number in range(24)]
    with testbed.start_cluster(binary, 3) as cluster:
        first, second, _ = cluster.nodes
        assert {json.loads(Api(first).entry("PUT", name, name.encode())[1])["ack"] for name in names} == {"disk"}
        kill_and_start(*cluster.nodes)
        for name in names:
            wait_until(lambda name=name: Api(second).entry("GET", name)[0] != 503, f"the owner of {name}", 120)
            assert Api(second).entry("GET", name) == (200, name.encode())
