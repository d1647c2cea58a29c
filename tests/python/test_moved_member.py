"""Members that return under other IP addresses are reached while their names still have the old ones, as in a DNS cache."""

import json
import pathlib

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


def test_two_members_that_move_in_turn_find_each_other(binary):
    with testbed.start_cluster(binary, 3, advertise=lambda port: f"localhost:{port}") as cluster:
        testbed.wait_until(lambda: persistence.status(cluster.nodes[0])["cluster"]["quorum"]["reachable"] == 3, "three voters")
        (leader,) = testbed.wait_until(lambda: [it for it in cluster.nodes if testbed.metric(it, "ultrakv_raft_is_leader")], "a leader")
        first, second = (node for node in cluster.nodes if node is not leader)
        addresses = []
        for node, host in ((first, "127.0.0.2"), (second, "127.0.0.3")):
            cluster.settle()
            persistence.stop(node)
            addresses.append(move(node, host))
            node.start()
        testbed.wait_until(lambda: addresses[1] in dialled(first) and addresses[0] in dialled(second), "their connections", 60)
        cluster.settle()
