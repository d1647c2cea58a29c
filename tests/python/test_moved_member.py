"""Members that return under other IP addresses are reached while their names still have the old ones, as in a DNS cache."""

import json
import pathlib

import pytest
from harness import persistence, testbed


def move(node, host):
    """Has the node listen for its peers on another host from its next start on. It advertises the same name."""
    path = pathlib.Path(node.folder.name, "node.yaml")
    settings = json.loads(path.read_text())
    cluster = settings["cluster"]
    cluster["bind"] = cluster["bind"].replace("127.0.0.1", host)
    path.write_text(json.dumps(settings))
    return cluster["bind"]


def dialled(node):
    return [peer["address"] for peer in persistence.status(node)["cluster"]["peers"]]


def leader_of(members):
    return testbed.wait_until(lambda: next((it for it in members if testbed.metric(it, "ultrakv_raft_is_leader")), None), "a leader")


def restart_moved(cluster, node, host):
    cluster.settle()
    persistence.stop(node)
    address = move(node, host)
    node.start()
    return address


@pytest.mark.parametrize("leads", [False, True])
def test_two_members_that_move_in_turn_find_each_other(binary, leads):
    with testbed.start_cluster(binary, 3, advertise=lambda port: f"localhost:{port}") as cluster:
        testbed.wait_until(lambda: persistence.status(cluster.nodes[0])["cluster"]["quorum"]["reachable"] == 3, "three voters")
        first = next(node for node in cluster.nodes if node is not leader_of(cluster.nodes))
        first_address = restart_moved(cluster, first, "127.0.0.2")
        while leads and (leader := leader_of(cluster.nodes)) is not first:
            persistence.stop(leader)
            leader_of([node for node in cluster.nodes if node is not leader])
            leader.start()
            cluster.settle()
        second = next(node for node in cluster.nodes if node not in (first, leader_of(cluster.nodes)))
        second_address = restart_moved(cluster, second, "127.0.0.3")
        testbed.wait_until(lambda: second_address in dialled(first) and first_address in dialled(second), "their connections", 60)
        cluster.settle()
