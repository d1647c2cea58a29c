"""Clusters whose directory lists few blocks, and whose members stop, vanish or reach a limit."""

import json
import signal

from harness import persistence, testbed
from harness.persistence import Api, content
from harness.testbed import KIB, MIB, chain, payload, wait_until
from ultrakv import Client

SMALL = {"cache": {"bytes_max": 32 * MIB, "entry_bytes_max": 4 * MIB}}


def admin(node, path):
    return json.loads(node.get(path, "admin")[1])


def limit(node, name, gauge="used"):
    series = f'ultrakv_cluster_limit_{gauge}{{limit="{name}"}} '
    lines = node.get("/metrics", "admin")[1].decode().splitlines()
    return sum(float(line.removeprefix(series)) for line in lines if line.startswith(series))


def test_branches_on_disk_are_found_from_few_records_after_a_restart(binary, connect):
    with testbed.start_cluster(binary, 3, SMALL | {"persistence": {"enabled": True, "bytes_max": 256 * MIB}}) as cluster:
        cache, head = connect(cluster.nodes[0], transport="tcp").namespace("m"), chain(40)
        prompts = [head + chain(260) for _ in range(12)]
        for keys in prompts:
            found = cache.lookup(keys)
            assert cache.store(keys, [payload(key, KIB) for key in keys[found:]], start=found) == len(keys) - found
        persistence.restart(*cluster.nodes)
        for node in cluster.nodes:
            cache = connect(node).namespace("m")
            wait_until(lambda cache=cache: all(cache.lookup(keys) == len(keys) for keys in prompts), "every prompt")
        buffers = [bytearray(KIB) for _ in prompts[-1]]
        assert cache.load(prompts[-1], buffers) == 300 and buffers == [payload(key, KIB) for key in prompts[-1]]
        # A record is charged 88 bytes, and there are over 3 000 blocks.
        assert 0 < wait_until(lambda: limit(node, "directory_bytes"), "the gauge") < 88 * 100


def test_chains_stored_over_http_stay_whole_when_a_node_is_lost(binary):
    head = [f"system-{depth}" for depth in range(5)]
    prompts = [head + [f"prompt-{number}-{depth}" for depth in range(10)] for number in range(30)]
    with testbed.start_cluster(binary, 3, SMALL) as cluster:
        writer = Api(cluster.nodes[0])
        for names in prompts:
            for parent, name in zip([None, *names], names, strict=False):
                query = f"?tokens=1&ack=committed{f'&parent={parent}' if parent else ''}"
                status, _ = writer.block("PUT", name + query, content(name))
                assert status == (200 if name in head and names is not prompts[0] else 201)

        def blocks():
            return [testbed.metric(node, "ultrakv_blocks") for node in cluster.nodes]

        # Each node has a copy of the head.
        wait_until(lambda: sum(blocks()) == 30 * 10 + 3 * 5, "the blocks to be counted")
        lost, victim = max(zip(blocks(), cluster.nodes, strict=True), key=lambda pair: pair[0])
        testbed.kill(victim)
        reader = Api(next(node for node in cluster.nodes if node is not victim))

        def whole():
            return sum(all(reader.block("GET", name) == (200, content(name)) for name in names) for names in prompts)

        assert lost - 5 <= 20 * 10
        wait_until(lambda: whole() == 30 - (lost - 5) / 10, "the other nodes' prompts")


def test_a_full_directory_is_reported_and_its_limit_can_be_raised(binary):
    settings = {"cache": {"bytes_max": 128 * MIB}, "cluster": {"directory_bytes_max": MIB}}
    with testbed.start_cluster(binary, 1, settings) as cluster:
        (node,) = cluster.nodes

        def codes():
            return [finding["code"] for finding in admin(node, "/v1/overview")["findings"]]

        assert "cluster_limit" not in codes()
        with Client(testbed.url(node)) as client:
            cache = client.namespace("m")
            # The first three blocks of a chain are listed.
            for _ in range(4_000):
                cache.store(chain(3), [b"x"] * 3)
        wait_until(lambda: "cluster_limit" in codes() and "directory_bytes" in node.log.read_text(), "a finding and a warning")
        persistence.stop(node)
        node.command += ["--set", "cluster.directory_bytes_max=8MiB"]
        node.start()
        wait_until(lambda: limit(node, "directory_bytes", "max") == 8 * MIB, "the new limit")


def test_three_voters_of_five_stop_at_once_and_are_forgotten(binary):
    settings = SMALL | {"cluster": {"repair_delay": "1s", "forget_after": "2s"}, "limits": {"drain_timeout": "100s"}}
    with testbed.start_cluster(binary, 5, settings) as cluster:
        stopped, staying = cluster.nodes[:3], cluster.nodes[3:]
        wait_until(lambda: admin(staying[0], "/v1/cluster/status")["quorum"]["voters"] == 5, "five voters")
        assert Api(staying[0]).entry("PUT", "name", b"value")[0] == 200
        for node in stopped:
            node.process.send_signal(signal.SIGTERM)
        assert [node.process.wait(150) for node in stopped] == [0] * 3
        wait_until(lambda: len(admin(staying[0], "/v1/cluster/layout")["nodes"]) == 2, "the members to be forgotten")
        wait_until(lambda: Api(staying[1]).entry("GET", "name") == (200, b"value"), "the entry")
