"""A planned stop of a member fails no write."""

import itertools
import time

from harness import nodes, persistence, testbed
from harness.persistence import Api

# Two such pauses give a member the greatest slack, which is longer than a request would otherwise wait for a failover.
PAUSE_SECONDS = 0.35


def is_leader(node):
    return testbed.metric(node, "ultrakv_raft_is_leader") == 1


def state_of(member, observer):
    members = persistence.status(observer)["cluster"]["members"]
    return next(it["state"] for it in members if it["node_id"] == member.said["node_id"])


def make_slow(node):
    def has_slack():
        with testbed.paused(node):
            time.sleep(PAUSE_SECONDS)
        return testbed.metric(node, "ultrakv_raft_slack_seconds") > 3.5

    for _ in range(2):
        testbed.wait_until(has_slack, "the slack")


def test_writes_outlast_the_stop_of_the_leader_of_slow_members(binary):
    with nodes.Cluster(binary, 3, {"limits": {"drain_timeout": "60s"}}) as cluster:
        testbed.wait_until(lambda: persistence.status(cluster.nodes[0])["cluster"]["quorum"]["reachable"] == 3, "three voters")
        (leader,) = testbed.wait_until(lambda: list(filter(is_leader, cluster.nodes)), "a leader")
        others = [node for node in cluster.nodes if node is not leader]
        for node in others:
            make_slow(node)
        persistence.stop(leader)
        for number, node in enumerate(itertools.cycle(others)):
            status, body = Api(node).entry("PUT", f"entry-{number % 100}", b"value")
            assert status == 200, body
            if any(map(is_leader, others)):
                break


def test_a_stopping_member_that_misses_a_renewal_is_given_no_slots_again(binary):
    with nodes.Cluster(binary, 3, {"limits": {"shutdown_delay": "2m", "drain_timeout": "60s"}}) as cluster:
        stopping, observer, *_ = sorted(cluster.nodes, key=is_leader)
        stopping.process.terminate()
        testbed.wait_until(lambda: "every slot was handed over" in stopping.log.read_text(), "the hand-over")
        with testbed.paused(stopping):
            testbed.wait_until(lambda: state_of(stopping, observer) == "down", "its tenure to end")
        assert testbed.wait_until(lambda: {state_of(stopping, observer)} - {"down"}, "its return") == {"draining"}
