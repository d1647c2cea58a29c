"""Members that hold only blocks, and clusters that shrink when members stop."""

import json
import pathlib
import shutil

import pytest
from harness import backups, common, diagnosis, persistence, resp, restarts, testbed
from harness.persistence import Api
from harness.testbed import MIB, wait_until

BLOCKS_ONLY = {"cluster": {"blocks_only": True}}
NAMES = [f"name-{number}" for number in range(100)]


def status(node):
    return persistence.status(node)["cluster"]


def states(node):
    return sorted(member["state"] for member in status(node)["members"])


def folder_of(node, flag):
    return pathlib.Path(node.command[node.command.index(flag) + 1])


def write_entries(node, query=""):
    api = Api(node)
    assert {api.entry("PUT", f"{name}?class=kept{query}", name)[0] for name in NAMES} == {200}


def has_entries(node):
    api = Api(node)
    return all(api.entry("GET", name) == (200, name.encode()) for name in NAMES)


def test_block_members_serve_everything_hold_only_blocks_and_may_all_go(binary, tmp_path):
    small = {"cache": {"bytes_max": 16 * MIB}, "persistence": {"enabled": True}}
    with testbed.start_cluster(binary, 4, resp.SETTINGS, overrides={0: small} | dict.fromkeys([1, 2, 3], BLOCKS_ONLY)) as cluster:
        full, *others = cluster.nodes
        write_entries(others[0], "&ack=disk")
        with resp.Raw(resp.port(others[1])) as redis:
            assert redis.pipeline([["MSET", "a", "1", "b", "2"], ["INCR", "b"]]) == [b"+OK\r\n", b":3\r\n"]
        Api(full).store(NAMES, "&ack=committed")
        wait_until(lambda: all(testbed.metric(node, "ultrakv_bytes_used") > 10 * persistence.BLOCK_BYTES for node in others), "the blocks")
        assert [status(node)["slots_owned"] for node in cluster.nodes] == [16384, 0, 0, 0]
        assert json.loads(full.get("/v1/cluster/jobs", "admin")[1])["jobs"] == []
        assert common.output(binary, "cluster", "status", "--admin", full.admin).count("  blocks  ") == 3
        assert common.post(full.admin, f"/v1/nodes/{full.said['node_id']}/drain", {})[1]["code"] == "last_member"
        backups.backup(binary, "create", tmp_path / "first", node=others[0])
        assert "through a full member" in backups.run(binary, "restore", tmp_path / "first", node=others[0]).stderr

        common.output(binary, "node", "drain", others[0].said["node_id"], "--leave", "--wait", "--admin", full.admin)
        wait_until(lambda: len(Api(full).read(NAMES)) == len(NAMES), "the drained member's blocks")
        for node in others:
            testbed.kill(node)
        wait_until(lambda: states(full) == ["down", "down", "up"], "the block members to be down")
        assert has_entries(full) and diagnosis.problems(full) == []
        Api(full).store(["later"])
        backups.backup(binary, "create", tmp_path / "archive", node=full)


def test_a_block_member_learns_of_deletions_and_follows_its_seed_into_a_new_cluster(binary):
    with restarts.memory_folder() as memory:
        overrides = {0: {"cache": {"bytes_max": 8 * MIB}}, 1: restarts.settings(memory, 32 * MIB) | BLOCKS_ONLY}
        with testbed.start_cluster(binary, 2, overrides=overrides) as cluster:
            full, other = cluster.nodes
            Api(full).store(NAMES, "&ack=committed")
            persistence.stop(other)
            wait_until(lambda: states(full) == ["down", "up"], "the block member to be down")
            assert all(Api(full).block("DELETE", name)[0] < 500 for name in NAMES[:50])
            other.start()
            assert list(Api(other).read(NAMES)) == NAMES[50:]

            testbed.kill(full)
            shutil.rmtree(folder_of(full, "--data"))
            full.start()
            assert other.process.wait(60) == 1 and "the seeds are in a new cluster" in other.log.read_text()
            other.start()
            assert states(other) == ["up", "up"] and not Api(other).read(NAMES)


@pytest.mark.parametrize("stays", [0, 2])
def test_the_last_member_keeps_the_majority_and_all_entries(binary, stays):
    settings = {"cluster": {"shrink_on_stop": True, "copies": 2}, "limits": {"drain_timeout": "2m"}}
    with testbed.start_cluster(binary, 3, settings, together=True) as cluster:
        last = cluster.nodes[stays]
        wait_until(lambda: status(last)["quorum"]["voters"] == 3, "three voters")
        write_entries(last)
        persistence.stop(*(node for node in cluster.nodes if node is not last))
        wait_until(lambda: states(last) == ["down", "down", "up"] and has_entries(last), "the last member to serve alone")
        assert status(last)["quorum"]["voters"] == 1


def test_a_node_that_has_not_joined_yet_is_unavailable(binary, tmp_path):
    common.output(binary, "certs", "init", "--out", tmp_path / "ca", "--cluster", "show")
    common.output(binary, "certs", "node", "--ca", tmp_path / "ca", "--out", tmp_path / "certs")
    with testbed.start_node(binary, arguments=["--certs", tmp_path / "certs", "--data", tmp_path / "data"]) as node:
        status, body = Api(node).entry("GET", "name")
        assert (status, json.loads(body)["code"]) == (503, "cluster_starting")


def test_a_member_of_a_new_ca_has_joined_only_once_both_are_trusted(binary, tmp_path):
    with testbed.start_cluster(binary, 2, overrides={1: BLOCKS_ONLY}) as cluster:
        first, second = cluster.nodes
        testbed.kill(second)
        common.output(binary, "certs", "init", "--out", tmp_path, "--cluster", "show")
        old, new = (folder_of(node, "--certs") / "ca.pem" for node in cluster.nodes)
        common.output(binary, "certs", "node", "--ca", tmp_path, "--out", new.parent, "--id", second.said["node_id"], "--force")
        new.write_text(new.read_text() + old.read_text())
        second.start()
        assert [second.get(f"/readyz?degraded={option}", "admin")[0] for option in ("ok", "joined")] == [200, 503]

        old.write_text(old.read_text() + (tmp_path / "ca.pem").read_text())
        testbed.kill(first)
        first.start()
        wait_until(lambda: second.get("/readyz?degraded=joined", "admin")[0] == 200, "the member to join")
        testbed.kill(first)
        wait_until(lambda: second.get("/readyz", "admin")[0] == 503, "the majority to be lost")
        assert second.get("/readyz?degraded=joined", "admin")[0] == 200
