"""Backup and restore through the CLI, the admin routes, the schedule and Python."""

import contextlib
import http.client
import itertools
import os
import pathlib
import stat
import time

import numpy as np
import pytest
import redis
from harness import generated_tier, nodes, persistence, resp, sick_disks, testbed
from harness.backups import backup, equal, fill, read_records, run, write_records
from harness.persistence import Api, admin
from harness.testbed import MIB, chain, payload, wait_until
from ultra_adaptive_kv_cache_engine import EngineError, UltraAdaptiveKVCacheEngine

SERVICES = {"services": {"other": {}}}


@pytest.fixture
def start(binary):
    with contextlib.ExitStack() as stack:
        yield lambda **sections: stack.enter_context(testbed.start_node(binary, SERVICES | sections))


def test_a_fresh_node_gets_data_and_metadata(binary, start, connect, tmp_path):
    source, target, path = start(), start(), tmp_path / "all.ukvb"
    names, keys = fill(source, 40), chain(40)
    blocks = [payload(key, 2 * MIB if key == keys[0] else 100) for key in keys]
    assert connect(source).namespace("m").store(keys, blocks) == 40
    assert admin(source, "PUT", "/v1/pins", {"keys": names[:1]})[0] == 200
    assert admin(source, "PUT", "/v1/quotas/other", {"bytes_max": 12_345_678})[0] == 200
    assert admin(source, "POST", "/v1/tokens", {"name": "ci", "scopes": ["other:read"]})[0] < 300
    created = backup(binary, "create", path, node=source)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert backup(binary, "verify", path) == created

    restored = backup(binary, "restore", path, node=target)["restored"]
    assert (restored["blocks"], restored["entries"], restored["tokens"]) == (80, 40, 1)
    assert equal(target, names) == (40, 40)
    buffers = [bytearray(len(block)) for block in blocks]
    assert connect(target).namespace("m").load(keys, buffers) == 40 and buffers == blocks
    assert admin(target, "GET", "/v1/pins") == admin(source, "GET", "/v1/pins")
    assert 12_345_678 in [service["bytes_max"] for service in admin(target, "GET", "/v1/quotas")[1]["services"]]


def test_a_strategy_and_encoded_blocks_are_restored_as_they_were(binary, start, connect, tmp_path):
    source, target, route, keys = start(), start(), "/v1/services/default/strategy", chain(4)
    layout = {"dtype": "float16", "layers": 4, "heads": 4, "head_size": 64, "tokens": 64}
    blocks = np.random.default_rng(3).standard_normal((4, 4, 2, 4, 64, 64)).astype(np.float16)
    status, strategy = admin(source, "PUT", route, {"strategy": "quantized", "error_max": 0.1})
    assert (status, strategy["stored"]) == (200, "lossy")
    assert connect(source).namespace("m", layout).store(keys, blocks) == 4
    size = backup(binary, "create", tmp_path / "source.ukvb", node=source)["contents"]["bytes"]
    backup(binary, "restore", tmp_path / "source.ukvb", node=target)

    assert admin(target, "GET", route) == (200, strategy)
    before, after = np.zeros_like(blocks), np.zeros_like(blocks)
    for node, found in ((source, before), (target, after)):
        assert connect(node).namespace("m", layout).load(keys, found) == 4
    assert np.array_equal(before, after) and not np.array_equal(after, blocks)
    # Neither the archive nor the target holds them decoded.
    again = backup(binary, "create", tmp_path / "target.ukvb", node=target)["contents"]
    assert again["blocks"] == 4 and max(size, again["bytes"]) < 0.75 * blocks.nbytes


def test_a_restore_replaces_one_service_and_time_in_the_archive_counts(binary, start, tmp_path):
    node, path = start(), tmp_path / "all.ukvb"
    names, others, api = fill(node, 3), fill(node, 3, "other"), Api(node)
    api.call("PUT", "/v1/kv/entries/brief?ttl_ms=1500", b"1")
    backup(binary, "create", path, node=node)
    expired = time.time() + 1.5
    api.call("DELETE", f"/v1/kv/entries/{names[0]}")
    for service in ("default", "other"):
        Api(node, service).store(["later"])
    wait_until(lambda: time.time() > expired, "the TTL to pass")
    assert backup(binary, "restore", path, "--service", "default", node=node)["restored"]["entries"] == 3
    assert equal(node, names) == equal(node, others, "other") == (3, 3)
    assert (len(api.read(["later"])), len(Api(node, "other").read(["later"]))) == (0, 1)
    assert api.call("POST", "/api/v1/kv-cache/clear/all")[0] == 200
    assert equal(node, names) == (0, 0)


def test_a_bad_archive_changes_nothing(binary, start, own_node, tmp_path):
    path, source = tmp_path / "all.ukvb", start()
    fill(source, 20)
    backup(binary, "create", path, node=source)
    good = path.read_bytes()
    Api(own_node).store(["kept"])
    assert "backup_mismatch" in run(binary, "restore", path, node=own_node).stderr
    for bad in (b"", good[:-1], good + b"x", good[:-100] + bytes([good[-100] ^ 1]) + good[-99:], b"x" * (8 * MIB)):
        path.write_bytes(bad)
        assert "backup_damaged" in run(binary, "verify", path).stderr
        assert "backup_damaged" in run(binary, "restore", path, "--service", "default", node=own_node).stderr
    assert list(Api(own_node).read(["kept"])) == ["kept"]


def test_blocks_on_disk_are_included_and_restored_keys_outlast_a_restart(binary, start, tmp_path):
    source, target = (persistence.loaded(start(**persistence.settings(2 * MIB, 64 * MIB, tmp_path / name))) for name in "ab")
    names = fill(source, 20)
    persistence.restart(source)
    assert backup(binary, "create", tmp_path / "disk.ukvb", node=source)["contents"]["blocks"] == 20
    backup(binary, "restore", tmp_path / "disk.ukvb", node=target)
    persistence.restart(target)
    assert equal(target, names)[0] == 20


def test_the_target_is_managed_through_the_admin_routes(binary, start, tmp_path):
    node = start(backup={"target": str(tmp_path / "backups")})
    names = fill(node, 2)
    first, second = (admin(node, "POST", "/v1/backups")[1]["name"] for _ in range(2))
    assert admin(node, "GET", "/v1/backups")[1] == backup(binary, "list", tmp_path / "backups")
    assert admin(node, "POST", f"/v1/backups/{first}/verify")[1]["contents"]["blocks"] == 2
    assert admin(node, "POST", f"/v1/backups/{first}/restore")[0] == 200 and equal(node, names) == (2, 2)
    assert admin(node, "POST", "/v1/backups/..%2Fx/verify")[1]["code"] == "backup_not_found"
    assert admin(node, "POST", "/v1/backups/prune") == (200, {"archives": []})
    backup(binary, "prune", tmp_path / "backups", "--older-than", "0s", "--keep", "1")
    assert [path.name for path in (tmp_path / "backups").iterdir()] == [second]


def test_pruning_counts_only_intact_archives_of_each_kind(binary, own_node, tmp_path):
    backup(binary, "create", tmp_path / "good", node=own_node)
    good = (tmp_path / "good").read_bytes()
    contents = {"01T00_00_00.000Z-a": good, "02T00_00_00.000Z": good, "03T00_00_00.000Z": good, "04T00_00_00.000Z": good[:-1]}
    for name, data in contents.items():
        (tmp_path / f"ultrakv-2020-01-{name}.ukvb").write_bytes(data)
    assert backup(binary, "prune", tmp_path, "--older-than", "36500d", "--keep", "1")["archives"] == []
    pruned = backup(binary, "prune", tmp_path, "--older-than", "30d", "--keep", "1")["archives"]
    assert [archive["name"] for archive in pruned] == ["ultrakv-2020-01-02T00_00_00.000Z.ukvb"]


def test_an_archive_whose_entries_do_not_fit_changes_nothing(binary, start, own_node, tmp_path):
    for number in range(8):
        assert Api(own_node).entry("PUT", f"large-{number}", bytes(200_000))[0] == 200
    backup(binary, "create", tmp_path / "large.ukvb", node=own_node)
    small = start(cache={"entry_bytes_max": 1 << 20}, backup={"target": str(tmp_path)})
    assert Api(small).entry("PUT", "present", b"value")[0] == 200
    (tmp_path / "large.ukvb").rename(tmp_path / (name := "ultrakv-2020-01-01T00_00_00.000Z.ukvb"))
    assert "entry_bytes_max" in admin(small, "POST", f"/v1/backups/{name}/restore")[1]["detail"]
    assert Api(small).entry("GET", "present") == (200, b"value")


def test_a_restore_counts_entries_with_a_ttl_and_those_of_other_services(binary, start, own_node, tmp_path):
    for number in range(3):
        assert Api(own_node).entry("PUT", f"large-{number}?ttl_ms=3600000", bytes(200_000))[0] == 200
    backup(binary, "create", tmp_path / "large.ukvb", "--service", "default", node=own_node)
    (tmp_path / "large.ukvb").rename(tmp_path / (name := "ultrakv-2020-01-01T00_00_00.000Z.ukvb"))
    small = start(cache={"entry_bytes_max": 1 << 20, "devices": 1}, backup={"target": str(tmp_path)}, services={"other": {}})
    # The second restore replaces what the first one wrote.
    assert [admin(small, "POST", f"/v1/backups/{name}/restore")[0] for _ in range(2)] == [200, 200]
    assert Api(small).entry("DELETE", "large-0")[0] < 300
    for number in range(3):
        assert Api(small, "other").entry("PUT", f"other-{number}", bytes(200_000))[0] == 200
    assert "other services keep 60" in admin(small, "POST", f"/v1/backups/{name}/restore")[1]["detail"]
    assert Api(small).entry("GET", "large-1")[0] == 200


def test_doctor_names_a_failing_schedule(start, tmp_path):
    (tmp_path / "file").touch()
    node = start(backup={"enabled": True, "target": str(tmp_path / "file"), "interval": "1s"})
    wait_until(lambda: b"backup_failing" in node.get("/v1/overview", "admin")[1], "the finding")


def test_the_schedule_creates_and_prunes(binary, start, tmp_path):
    old = tmp_path / "ultrakv-2020-01-01T00_00_00.000Z.ukvb"
    old.touch()
    (tmp_path / "ultrakv-2999-01-01T00_00_00.000Z.ukvb").touch()
    (tmp_path / "ultrakv-2021-01-01T00_00_00.000Z.ukvb").mkdir()
    start(backup={"enabled": True, "target": str(tmp_path), "interval": "1s", "keep": 1})
    wait_until(lambda: not old.exists(), "the old archive to be pruned")
    newest = max(path for path in tmp_path.glob("*.ukvb") if path.is_file() and path.stat().st_size)
    assert "other" in backup(binary, "verify", newest)["contents"]["services"]


def test_python_persists_and_loads(own_node, tmp_path):
    names, path = fill(own_node, 2), tmp_path / "new/cache.pt"
    engine = UltraAdaptiveKVCacheEngine(url=testbed.url(own_node), admin_url=f"http://{own_node.admin}")
    engine.persist(path)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    engine.clear_cache(keep_work=False)
    assert engine.load(path)["blocks"] == 2 and equal(own_node, names) == (2, 2)
    path.write_bytes(b"x")
    with pytest.raises(EngineError, match="backup_damaged"):
        engine.load(path)


def test_a_cluster_is_read_and_written_whole_or_not_at_all(binary, own_node, tmp_path):
    path = tmp_path / "cluster.ukvb"
    with nodes.Cluster(binary, 3, {"cluster": testbed.LONG_TIMEOUTS}) as cluster:
        first, second, third = cluster.nodes
        names = fill(first, 60)
        backup(binary, "create", path, node=second)
        backup(binary, "restore", path, node=own_node)
        assert equal(own_node, names) == (60, 60)
        backup(binary, "restore", path, node=third)
        wait_until(lambda: equal(first, names) == (60, 60), "the directory to list the restored blocks")
        testbed.kill(third)
        assert "backup_unavailable" in run(binary, "create", tmp_path / "partial.ukvb", node=first).stderr
    assert list(tmp_path.iterdir()) == [path]


def test_a_restore_into_a_cluster_keeps_each_chain_on_one_node(binary, own_node, connect, tmp_path):
    path, chains = tmp_path / "chains.ukvb", [chain(101) for _ in range(6)]
    for keys in chains:
        assert connect(own_node).namespace("m").store(keys, [payload(key, 4096) for key in keys]) == 101
    backup(binary, "create", path, node=own_node)
    with nodes.Cluster(binary, 3, {"cluster": testbed.LONG_TIMEOUTS}) as cluster:
        backup(binary, "restore", path, node=cluster.nodes[0])
        assert [connect(cluster.nodes[1]).namespace("m").lookup(keys) for keys in chains] == [101] * 6
        wait_until(lambda: sum(testbed.metric(node, "ultrakv_blocks") for node in cluster.nodes) == 606, "the metrics")
        chains_held = [testbed.metric(node, "ultrakv_blocks") / 101 for node in cluster.nodes]
        assert all(count % 1 == 0 for count in chains_held) and max(chains_held) < 6, chains_held


def test_a_backup_without_blocks_has_every_entry_while_a_member_is_down(binary, start, tmp_path):
    path = tmp_path / "entries.ukvb"
    with testbed.start_cluster(binary, 3, SERVICES) as cluster:
        first, _, dead = cluster.nodes
        names = fill(first, 40)
        testbed.kill(dead)
        wait_until(lambda: "down" in [it["state"] for it in persistence.status(first)["cluster"]["members"]], "the failover")
        backup(binary, "create", path, "--no-blocks", node=first)
    target = start()
    restored = backup(binary, "restore", path, node=target)["restored"]
    assert (restored["blocks"], restored["entries"]) == (0, 40)
    assert equal(target, names) == (0, 40)


def test_an_archive_without_blocks_replaces_entries_and_pins_and_keeps_the_blocks(binary, tmp_path):
    path, prompts, large = tmp_path / "entries.ukvb", [chain(4) for _ in range(6)], bytes(2 * MIB)
    with testbed.start_cluster(binary, 3, SERVICES | resp.SETTINGS) as cluster:
        first, second, third = cluster.nodes
        names, api = fill(first, 10), Api(second)
        client = redis.Redis("127.0.0.1", resp.port(second), socket_timeout=120)
        for user in ("staying", "leaving"):
            sick_disks.store(first, prompts, user)
        assert client.set("large", large)
        assert admin(first, "PUT", "/v1/pins", {"keys": names[:1]})[0] == 200
        pins = admin(first, "GET", "/v1/pins")
        backup(binary, "create", path, "--no-blocks", "--service", "default", node=first)

        others = fill(first, 3, "other")
        later = {"kept?class=kept": b"1", "cached?class=cached": b"2", names[0]: b"4"}
        assert all(api.entry("PUT", name, value)[0] == 200 for name, value in later.items())
        assert client.set("large", large + b"3") and client.set("large-later", large) and client.hset("hash", "field", 1)
        assert api.entry("DELETE", names[1])[0] < 300 and api.block("DELETE", names[2])[0] < 300
        assert admin(first, "PUT", "/v1/pins", {"keys": names[3:4]})[0] == 200
        assert first.post("/api/v1/kv-cache/erase", {"cache_salt": "leaving"})[0] == 200
        backup(binary, "restore", path, node=third)

        assert [sick_disks.count_loadable(second, prompts, user) for user in ("staying", "leaving")] == [6, 0]
        assert (equal(second, names), equal(second, others, "other")) == ((9, 10), (3, 3))
        assert [api.entry("GET", name)[0] for name in ("kept", "cached")] == [404, 404]
        assert client.get("large") == large and not client.exists("large-later", "hash")
        assert admin(third, "GET", "/v1/pins") == pins


def test_an_archive_without_blocks_brings_no_cleared_block_back(binary, start, tmp_path):
    node, path = persistence.loaded(start(**persistence.settings(2 * MIB, 64 * MIB, tmp_path / "disk"))), tmp_path / "entries.ukvb"
    names = fill(node, 5)
    backup(binary, "create", path, "--no-blocks", node=node)
    for scope in ("computed", "all"):
        Api(node).store(["before"])
        persistence.restart(node)
        assert Api(node).call("POST", f"/api/v1/kv-cache/clear/{scope}")[0] == 200
        backup(binary, "restore", path, node=node)
        persistence.restart(node)
        assert equal(node, names) == (0, 5) and not Api(node).read(["before"])


def test_a_backup_streams_before_all_blocks_are_listed(start, tmp_path):
    """The list of these blocks would not fit into memory, so a node that made it first would have to open its spool."""
    settings = persistence.settings(2 * MIB, 64 << 30, tmp_path / "disk")
    (tmp_path / "spool").mkdir()
    node = persistence.loaded(start(**settings, backup={"spool": str(tmp_path / "spool")}))
    sick_disks.store(node, [chain(1)])
    persistence.stop(node)
    (index,) = (tmp_path / "disk").glob("*.index")
    generated_tier.generate(index.parent, index.read_bytes()[generated_tier.HEADER_BYTES :], 512 * MIB, 4096)
    persistence.start(node)
    with contextlib.closing(http.client.HTTPConnection(node.admin, timeout=120)) as connection:
        connection.request("POST", "/v1/backups/export")
        response = connection.getresponse()
        assert generated_tier.PAYLOAD in response.read(1 << 16)
        files = [os.readlink(link) for link in pathlib.Path(f"/proc/{node.process.pid}/fd").iterdir() if link.exists()]
        assert not [file for file in files if file.startswith(str(tmp_path / "spool"))]


def test_a_restore_keeps_a_chain_on_one_node_if_the_archive_has_it_in_pieces(binary, own_node, connect, tmp_path):
    path, chains = tmp_path / "chains.ukvb", [chain(40) for _ in range(6)]
    for keys in chains:
        assert connect(own_node).namespace("m").store(keys, [payload(key, 4096) for key in keys]) == 40
    backup(binary, "create", path, node=own_node)
    manifest, *blocks, end = read_records(path)
    pieces = [blocks[first + begin : first + end] for begin, end in [(0, 17), (17, 18), (18, 40)] for first in range(0, 240, 40)]
    write_records(path, [manifest, *itertools.chain(*pieces), end])
    with testbed.start_cluster(binary, 3) as cluster:
        backup(binary, "restore", path, node=cluster.nodes[0])
        assert [connect(cluster.nodes[1]).namespace("m").lookup(keys) for keys in chains] == [40] * 6
        wait_until(lambda: sum(testbed.metric(node, "ultrakv_blocks") for node in cluster.nodes) == 240, "the metrics")
        assert [testbed.metric(node, "ultrakv_blocks") % 40 for node in cluster.nodes] == [0] * 3
