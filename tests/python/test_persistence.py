"""The disk tier: blocks beyond memory, restarts, deletions and faults, on one node and on three."""

import contextlib
import json
import pathlib
import struct
import tempfile

import pytest
import xxhash
from harness import common, nodes, persistence, testbed
from harness.persistence import BLOCK_BYTES, Api, content, report
from harness.testbed import MIB, chain, wait_until
from ultrakv import Layout

MEMORY_BYTES, DISK_BYTES = 2 * MIB, 64 * MIB
MEMORY_BLOCKS = MEMORY_BYTES // BLOCK_BYTES
SERVICES = {"services": {"purged": {}, "packed": {"compress": True}}}
CLEAR = "/api/v1/kv-cache/clear/all"


@pytest.fixture
def folder():
    # On tmpfs, because a disk that stalls makes the node drop blocks.
    with tempfile.TemporaryDirectory(dir="/dev/shm") as parent:
        yield pathlib.Path(parent, "cache")


@pytest.fixture
def start(binary, folder):
    """Starts nodes on the folder, with these sections replaced."""
    settings = persistence.settings(MEMORY_BYTES, DISK_BYTES, folder) | SERVICES
    with contextlib.ExitStack() as stack:
        yield lambda **sections: stack.enter_context(testbed.start_node(binary, settings | sections))


@pytest.fixture
def node(start):
    return persistence.loaded(start())


def numbered(count, prefix="block"):
    return [f"{prefix}-{number}" for number in range(count)]


def stored(node, count, service="default"):
    names = numbered(count, service)
    Api(node, service).store(names)
    return names


def found(node, names, service="default"):
    """The names whose blocks are found. Their bytes must be right."""
    blocks = Api(node, service).read(names)
    assert [name for name, block in blocks.items() if block != content(name)] == []
    return list(blocks)


def load(cache, keys):
    buffers = [bytearray(BLOCK_BYTES) for _ in keys]
    return buffers[: cache.load(keys, buffers)]


def crash(node):
    testbed.kill(node)
    persistence.start(node)


def metric(node, name):
    lines = node.get("/metrics", "admin")[1].decode().splitlines()
    return next((float(line.split()[-1]) for line in lines if line.startswith(f"ultrakv_disk_{name}")), None)


def health(node):
    return json.loads(node.get("/api/v1/kv-cache/health")[1])["components"]["persistence"]


@pytest.mark.parametrize("transport", ["tcp", "local"])
def test_a_chain_of_four_times_the_memory_is_loaded_before_and_after_a_restart(node, connect, transport):
    keys = chain(4 * MEMORY_BLOCKS)
    blocks = [content(key) for key in keys]
    cache = connect(node, transport=transport).namespace("m")
    assert cache.store(keys, blocks) == cache.lookup(keys) == len(keys)
    assert load(cache, keys) == blocks
    assert report(node)["dropped"] == 0
    persistence.restart(node)
    assert load(connect(node, transport=transport).namespace("m"), keys) == blocks


def test_http_finds_four_times_the_memory_before_and_after_a_restart(node):
    names = stored(node, 2 * MEMORY_BLOCKS)
    for batch in range(2 * MEMORY_BLOCKS // 16):
        part = numbered(16, f"batch-{batch}")
        frames = [struct.pack("<HH4xIIQQ", 0, len(name), 1, 0, BLOCK_BYTES, 0) + name.encode() + content(name) for name in part]
        assert Api(node).call("POST", "/v1/kv/put", b"".join(frames), {"content-type": "application/vnd.ultrakv.blocks"})[0] == 200
        names += part

    def check():
        api = Api(node)
        assert json.loads(api.batch("exists", [*names, "absent"]))["present"] == [True] * len(names) + [False]
        assert [name for name in names[::7] if api.block("GET", name) != (200, content(name))] == []
        assert found(node, names) == names
        assert report(node)["dropped"] == 0

    check()
    persistence.restart(node)
    check()
    wait_until(lambda: metric(node, "hits_total"), "the metric")


def test_the_original_keys_keep_the_engines_prefix(binary, folder):
    settings = {
        "kv_cache": {"enable_persistence": True, "persistence_path": str(folder), "block_size": 16},
        "process": {"response_cache": False},
        "limits": persistence.LIMITS,
    }

    def generate():
        status, body = node.post("/api/v1/kv-cache/process", {"text": "Once upon a time. " * 4, "max_length": 4, "temperature": 0})
        assert status == 200, body
        return body["metadata"]["reused_tokens"], body["result"]

    with testbed.start_node(binary, settings) as node:
        persistence.loaded(node)
        _, text = generate()
        wait_until(lambda: generate() == (64, text), "the prefix to be stored")
        persistence.restart(node)
        assert generate() == (64, text)


def test_the_original_variables_make_files_that_only_their_owner_reads(binary, folder, monkeypatch):
    monkeypatch.setenv("KV_CACHE_ENABLE_PERSISTENCE", "true")
    monkeypatch.setenv("KV_CACHE_PERSISTENCE_PATH", str(folder))
    with testbed.start_node(binary) as node:
        names = stored(persistence.loaded(node), 4)
        persistence.restart(node)
        assert found(node, names) == names
        assert health(node) == "healthy"
    assert folder.stat().st_mode & 0o777 == 0o700
    modes = {(path.name.split(".")[-1], path.stat().st_mode & 0o777) for path in folder.iterdir()}
    assert modes == {(kind, 0o600) for kind in ("lock", "state", "blocks", "index", "entries")}


def test_a_kill_keeps_what_was_on_disk(node):
    names = stored(node, 3 * MEMORY_BLOCKS)
    wait_until(lambda: report(node)["queued_blocks"] == 0, "the queue to be written")
    on_disk = report(node)["blocks"]
    crash(node)
    assert len(found(node, names)) >= on_disk >= 2 * MEMORY_BLOCKS


def test_deleted_expired_and_purged_blocks_stay_gone(node):
    names, purged = stored(node, 12), stored(node, 8, "purged")
    deleted, promoted, kept = names[:4], names[4:8], names[8:]
    Api(node).store(["expired"], "&ttl_ms=3000")
    persistence.restart(node)
    assert found(node, promoted) == promoted
    for name in deleted + promoted:
        assert json.loads(Api(node).block("DELETE", name)[1]) == {"removed": True}
    assert Api(node, "purged").call("POST", CLEAR)[0] == 200
    wait_until(lambda: not found(node, ["expired"]), "the block to expire")
    crash(node)
    assert found(node, [*names, "expired"]) == kept
    assert found(node, purged, "purged") == []

    assert Api(node).block("PUT", f"{deleted[0]}?tokens=1", b"other bytes")[0] == 201
    Api(node, "purged").store(purged[:1])
    persistence.restart(node)
    assert Api(node).read(deleted) == {deleted[0]: b"other bytes"}
    assert found(node, purged, "purged") == purged[:1]


def test_compressed_blocks_stay_compressed_on_disk(node, connect):
    layout = Layout("bfloat16", layers=1, heads=1, head_size=64, tokens=64)
    keys = chain(32)
    blocks = [content(key).translate(b"\x3c\x3d\x3e\x3f" * 64) for key in keys]
    assert connect(node, service="packed").namespace("m", layout).store(keys, blocks) == len(keys)
    persistence.restart(node)
    assert 0 < report(node)["used_bytes"] < len(keys) * BLOCK_BYTES
    assert load(connect(node, service="packed").namespace("m", layout), keys) == blocks


def flip(at):
    return lambda data: data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]


@pytest.mark.parametrize(
    ("suffix", "damage", "left"),
    [("blocks", flip(100), 7), ("blocks", lambda data: data[:-1], 7), ("index", flip(100), 7), ("index", flip(0), 0)],
    ids=["payload", "truncated", "row", "header"],
)
def test_damage_is_a_counted_miss(node, folder, suffix, damage, left):
    names = stored(node, 8)
    persistence.stop(node)
    (path,) = folder.glob(f"*.{suffix}")
    path.write_bytes(damage(path.read_bytes()))
    persistence.start(node)
    assert len(found(node, names)) == left
    wait_until(lambda: metric(node, "damaged_blocks_total"), "the metric")


def test_a_node_without_its_folder_does_not_start(start, folder):
    folder.touch()
    with pytest.raises(SystemExit, match="persistence_unavailable"):
        start()


def test_a_newer_format_stops_the_start_and_is_left_alone(start, folder):
    header = b"UKVINDEX" + struct.pack("<II", 2, 1)
    header += struct.pack("<Q", xxhash.xxh3_64_intdigest(header))
    folder.mkdir()
    path = folder / "0000000001.index"
    path.write_bytes(header)
    with pytest.raises(SystemExit, match="persistence_newer"):
        start()
    assert path.read_bytes() == header


def test_a_cluster_keeps_its_blocks_through_an_absence_a_restart_and_a_drain(binary):
    settings = persistence.settings(MEMORY_BYTES, DISK_BYTES) | SERVICES | {"cluster": testbed.LONG_TIMEOUTS}
    # Otherwise reading a block could copy it to another node.
    settings["cache"]["prefetch"] = False
    with nodes.Cluster(binary, 3, settings) as cluster:
        first, second, holder = map(persistence.loaded, cluster.nodes)
        holder_id = persistence.status(holder)["cluster"]["node_id"]

        def expect(members):
            for node in members:
                wait_until(lambda node=node: found(node, kept) == kept, "every block")
                assert found(node, deleted) == []

        def is_down():
            members = persistence.status(first)["cluster"]["members"]
            return any(member["node_id"] == holder_id and member["state"] == "down" for member in members)

        def is_purged():
            # The purge is committed at once, but its response waits for the member that is down.
            Api(first, "purged").call("POST", CLEAR, headers={"x-request-timeout": "1"})
            services = persistence.status(first)["cluster"]["services"]
            return any(service["name"] == "purged" and service["generation"] > generation for service in services)

        # Stored first, so that they are evicted to disk.
        purged = stored(first, 48, "purged")
        kept, deleted = stored(first, 6 * MEMORY_BLOCKS), []
        expect(cluster.nodes)
        assert all(report(node)["hits"] for node in cluster.nodes)

        persistence.stop(holder)
        wait_until(is_down, "the holder to be declared down")
        deleted = sorted(set(kept) - set(found(first, kept)))[:8]
        assert len(deleted) == 8
        kept = [name for name in kept if name not in deleted]
        for name in deleted:
            wait_until(lambda name=name: Api(first).block("DELETE", name)[0] == 200, "the deletion")
        services = persistence.status(first)["cluster"]["services"]
        generation = next(service["generation"] for service in services if service["name"] == "purged")
        wait_until(is_purged, "the purge")
        persistence.start(holder)
        cluster.settle()
        expect([holder, first])
        assert found(holder, purged, "purged") == []

        persistence.restart(*cluster.nodes)
        cluster.settle()
        expect([second])
        assert found(second, purged, "purged") == []

        # The restart empties the holder's memory.
        persistence.restart(holder)
        cluster.settle()
        status, job = common.post(first.admin, f"/v1/nodes/{holder_id}/drain", {})
        assert status == 202, job
        wait_until(lambda: json.loads(first.get(f"/v1/cluster/jobs/{job['id']}", "admin")[1])["state"] == "done", "the drain", 300)
        testbed.kill(holder)
        expect([first])
