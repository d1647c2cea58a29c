"""Nodes on large machines, with absent or failing disks, and forgotten by their cluster."""

import json
import os
import random

import pytest
from harness import common, diagnosis, persistence, resp, sick_disks, testbed
from harness.persistence import Api
from harness.testbed import KIB, MIB, chain, payload, wait_until

BLOCK = payload(b"block", persistence.BLOCK_BYTES)


def store(cache, prompts):
    assert all(cache.store(keys, [BLOCK] * len(keys)) == len(keys) for keys in prompts)


def count_whole(cache, prompts):
    return sum(cache.load(keys, [bytearray(len(BLOCK))] * len(keys)) == len(keys) for keys in prompts)


def slots_of(cluster, node):
    rows = cluster.layout(cluster.nodes[0])["nodes"]
    return next((row["owned"] + row["followers"] for row in rows if row["node_id"] == node.said["node_id"]), None)


def test_entries_fit_whatever_the_number_of_shards_also_after_it_changes(binary, tmp_path):
    value = os.urandom(600 * KIB)

    def start(shards):
        settings = persistence.settings(64 * MIB, 64 * MIB, tmp_path)
        settings["cache"] |= {"entry_bytes_max": 8 * MIB, "devices": shards}
        return resp.start_node(binary, settings)

    def fill(client, prefix):
        return sum(client.call("SET", f"{prefix}{number}", value) == b"+OK\r\n" for number in range(20))

    with start(1) as node, resp.Raw(resp.port(node)) as client:
        count = fill(client, "{one slot}")
    assert 8 <= count < 14
    with start(16) as node, resp.Raw(resp.port(node)) as client:
        assert all(value in client.call("GETDEL", f"{{one slot}}{number}") for number in range(count))
        assert fill(client, "many slots") == count


def test_an_absent_disk_costs_its_share_of_the_prompts_and_returns_unaided(binary, connect, tmp_path):
    folders = [tmp_path / f"disk-{number}" for number in range(4)]
    settings = persistence.settings(64 * MIB, 256 * MIB, tmp_path / "main")
    settings["persistence"]["block_paths"] = [str(folder) for folder in folders]
    prompts = [chain(20) for _ in range(40)]
    with testbed.start_node(binary, settings) as node:
        store(connect(persistence.loaded(node)).namespace("m"), prompts)
        store(connect(node).namespace("m").for_user("leaving"), prompts)
        persistence.stop(node)
        folders[0].rename(tmp_path / "unplugged")
        folders[0].symlink_to(tmp_path / "plugged")
        persistence.start(node)
        cache = connect(node).namespace("m")
        assert node.post("/api/v1/kv-cache/erase", {"cache_salt": "leaving"})[0] == 200
        on_disks = persistence.report(node)["blocks"]
        assert 0 < count_whole(cache, prompts) == on_disks / 20 < 40
        assert f"{folders[0]} is out of use".encode() in node.get("/readyz?verbose", "admin")[1]

        (tmp_path / "unplugged").rename(tmp_path / "plugged")
        wait_until(lambda: count_whole(cache, prompts) == 40, "the prompts to return")
        wait_until(lambda: persistence.report(node)["limit_bytes"] > 255 * MIB, "the whole budget")
        assert persistence.report(node)["blocks"] == 40 * 20


def test_a_member_whose_log_fails_gives_up_its_entries_until_it_works(binary):
    with testbed.start_cluster(binary, 3, persistence.settings(64 * MIB, 64 * MIB)) as cluster:
        healthy, _, sick = cluster.nodes
        data = sick.command[sick.command.index("--data") + 1]
        # Neither an append nor a new log can take the place of a folder.
        log = data / "cache/entries"
        with testbed.paused(sick):
            log.unlink()
            log.mkdir()
        assert Api(healthy).entry("PUT", "first", b"value")[0] == 200
        wait_until(lambda: slots_of(cluster, sick) == 0, "it to give up its slots", 240)
        findings = {finding["code"]: finding["detail"] for finding in diagnosis.diagnose(sick)["findings"]}
        assert str(log.parent) in findings["disk_failed"]
        for number in range(12):
            wait_until(lambda number=number: Api(healthy).entry("PUT", f"key-{number}?ack=disk", b"durable")[0] == 200, "a write")

        log.rmdir()
        wait_until(lambda: log.exists() and log.read_bytes().count(b"durable") >= 12, "its copies", 240)


def test_a_member_starts_with_what_a_full_disk_left_of_a_snapshot(binary):
    with testbed.start_cluster(binary, 1, persistence.settings(64 * MIB, 64 * MIB)) as cluster:
        (node,) = cluster.nodes
        assert Api(node).entry("PUT", "key?ack=disk", b"value")[0] == 200
        testbed.kill(node)
        (database,) = node.command[node.command.index("--data") + 1].rglob("db")
        database.with_name("snap.7FFFFFFFFFFFFFFF.generating").touch()
        persistence.start(node)
        wait_until(lambda: Api(node).entry("GET", "key") == (200, b"value"), "the entry")


def test_a_forgotten_member_saves_its_blocks_exits_and_joins_again_after_a_restart(binary):
    settings = persistence.settings(16 * MIB, 32 * MIB) | {"cluster": {"repair_delay": "1s", "forget_after": "10s"}}
    names = [f"block-{number}" for number in range(60)]
    with testbed.start_cluster(binary, 3, settings) as cluster:
        first, _, away = map(persistence.loaded, cluster.nodes)
        Api(first).store(names)
        with testbed.paused(away):
            wait_until(lambda: slots_of(cluster, away) is None, "the member to be forgotten")
        assert away.process.wait(120) == 1
        assert "removed this node" in away.log.read_text()
        away.start()
        wait_until(lambda: slots_of(cluster, away), "it to get slots again", 120)
        wait_until(lambda: len(Api(first).read(names)) == len(names), "all blocks")


def test_a_drain_without_the_disk_tier_moves_memory_and_kept_prompts(binary, connect):
    settings = persistence.settings(16 * MIB, 32 * MIB)
    settings["persistence"]["drain"] = False
    cold, kept, warm = chain(8), chain(8), chain(8)

    def fill(node):
        cache = connect(persistence.loaded(node)).namespace("m", tokens=16)
        store(cache, [cold, kept])
        cache.keep(kept, 3600)
        persistence.restart(node)
        store(connect(node).namespace("m", tokens=16), [warm])

    with testbed.start_cluster(binary, 2, settings, founded=fill) as cluster:
        leaving, staying = cluster.nodes
        route = f"/v1/nodes/{leaving.said['node_id']}/drain"
        job = wait_until(lambda: common.post(staying.admin, route, {})[1].get("id"), "the join to end")
        wait_until(lambda: json.loads(staying.get(f"/v1/cluster/jobs/{job}", "admin")[1])["state"] == "done", "the drain", 120)
        testbed.kill(leaving)
        cache = connect(staying).namespace("m", tokens=16)
        assert [count_whole(cache, [keys]) for keys in (cold, kept, warm)] == [0, 1, 1]


@pytest.mark.skipif(os.geteuid() != 0 or not os.access("/dev/loop-control", os.W_OK), reason="needs root and loop devices")
def test_a_fault_of_each_folder_loses_nothing_and_stops_no_other_member(binary):
    generator = random.Random(int(os.environ.get("PROPTEST_RNG_SEED", 1)))
    cells = [generator.choice([cell for cell in sick_disks.CELLS if cell.startswith(folder)]) for folder in sick_disks.FOLDERS]
    # No other test mounts a disk again, or has a member defer deletions.
    cells = sorted({*cells, "blocks/absent/running", "main/hung/running"})
    with sick_disks.matrix(binary, cells, testbed.LONG_TIMEOUTS) as matrix:
        for cell in cells:
            outcome = matrix.run(cell, seconds=0)
            assert outcome.lost_writes == outcome.lost_prompts == outcome.returned == 0, cell
        assert matrix.count_lost_from_logs() == 0
