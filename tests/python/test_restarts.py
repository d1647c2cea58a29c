"""Memory that outlasts its node's process, and the flush at a stop."""

import json
import os
import pathlib
import re
import shutil
import socket
import tarfile

import pytest
from harness import diagnosis, persistence, prompts, restarts, testbed
from harness.persistence import Api, refused_start, stop
from harness.restarts import beginning, loadable, start_with, store, whole
from harness.testbed import KIB, MIB, wait_until

TEN = range(10)


@pytest.fixture
def folder():
    with restarts.memory_folder() as folder:
        yield folder / "node"


@pytest.fixture
def stopped(binary, folder, tmp_path):
    """A node that has left ten prompts in its folder."""
    with testbed.start_node(binary, restarts.settings(folder), arguments=["--data", tmp_path / "data"]) as node:
        store(node, TEN)
        stop(node)
        yield node


def disk(path):
    return {"persistence": {"enabled": True, "path": str(path)}}


@pytest.mark.parametrize("has_disk", [False, True])
def test_blocks_and_kept_prompts_outlast_restarts(binary, folder, tmp_path, has_disk):
    user = "ann-ultrakv-in-memory"
    with testbed.start_node(binary, restarts.settings(folder) | (disk(tmp_path) if has_disk else {})) as node:
        store(node, TEN)
        store(node, ["kept"], user)
        with restarts.namespace(node, user) as cache:
            cache.keep(restarts.keys("kept"), 3600)
        kept = [row["id"] for row in prompts.kept(node)]
        for _ in range(2):
            stop(node)
            node.start()
        assert beginning(node) == "restored 88 blocks"
        assert whole(node, TEN) == 10
        assert [row["id"] for row in prompts.kept(node)] == kept != []
        assert not prompts.files_with("-secret", tmp_path)
        assert {path.stat().st_mode & 0o077 for path in (folder, *folder.iterdir())} == {0}
        with restarts.namespace(node) as cache:
            prompts.flood(cache, 32 * MIB)
        assert whole(node, ["kept"], user) == 1


def test_a_folder_of_version_1_is_restored(binary, folder):
    folder.mkdir()
    with tarfile.open(pathlib.Path(__file__).with_name("memory-folder-v1.tar.gz")) as archive:
        for member in archive:
            (folder / member.name).write_bytes(archive.extractfile(member).read())
    with testbed.start_node(binary, restarts.settings(folder)) as node, restarts.namespace(node, "ann-ultrakv-in-memory") as cache:
        buffers = [bytearray(1500) for _ in range(3)]
        assert cache.load(restarts.keys("golden", 3), buffers) == 3
        assert buffers == [letter * 1500 for letter in (b"a", b"b", b"c")]
        assert len(prompts.kept(node)) == 1


def test_a_client_returns_to_shared_memory(stopped, connect):
    stopped.start()
    restarts.keep_address(stopped)
    client = connect(stopped)
    buffer = client.buffer(64 * KIB)
    cache = client.namespace("m")
    assert cache.store([b"key"], [buffer]) == 1
    stop(stopped)
    assert cache.load([b"key"], [buffer]) == 0
    stopped.start()
    wait_until(lambda: cache.load([b"key"], [buffer]), "a hit")
    assert testbed.maps_client_memory(stopped)


def test_failed_starts_a_larger_budget_and_a_new_disk_lose_nothing(stopped, tmp_path):
    assert refused_start(stopped, "cache.bytes_max=900GiB") == "memory_path_too_small"
    assert refused_start(stopped, "cache.memory_path=/proc/ultrakv") == "memory_path_unsupported"
    with pytest.raises(SystemExit, match="opening the listeners"):
        start_with(stopped, "audit.file=/proc/ultrakv/audit", "persistence.enabled=true")
    stopped.start()
    stop(stopped)
    for _ in range(2):
        start_with(stopped, "cache.bytes_max=16MiB", "cache.policy=lru", "persistence.enabled=true")
        assert whole(stopped, TEN) == 10
        assert refused_start(stopped, f"persistence.path={tmp_path}/other") == "memory_path_unavailable"
        stop(stopped)


def crash(node, _folder):
    node.start()
    testbed.kill(node)


def run_without_the_folder(node, folder):
    start_with(node, f"cache.memory_path={folder}-other")
    testbed.kill(node)


def become_another_node(node, folder):
    node.command[node.command.index("--data") + 1] = f"{folder}-data"


def put_an_old_copy_back(node, folder):
    copy = shutil.copytree(folder, folder.with_name("copy"))
    crash(node, folder)
    shutil.copytree(copy, folder, dirs_exist_ok=True)


def findings(node, code):
    return [finding["detail"] for finding in diagnosis.diagnose(node)["findings"] if finding["code"] == code and finding["is_problem"]]


def losses(node):
    """The stores and reasons in the metric."""
    metrics = node.get("/metrics", "admin")[1].decode()
    return re.findall(r'(?m)^ultrakv_cache_lost_timestamp_seconds\{store="(\w+)",reason="(\w+)"\} [1-9]', metrics)


@pytest.mark.parametrize(
    ("event", "label", "reason"),
    [
        (crash, "unclean_stop", "did not stop cleanly"),
        (run_without_the_folder, "not_last_run", "not from this node's last run"),
        (become_another_node, "not_last_run", "not from this node's last run"),
        (put_an_old_copy_back, "not_last_run", "not from this node's last run"),
        (lambda _, folder: restarts.flip_bit(folder / "memory-index", 8 * 9000), "damaged", "index is damaged"),
        (lambda _, folder: os.truncate(folder / "memory-0", 4096), "damaged", "cut short"),
        (lambda node, _: node.command.append("--set=cache.page_bytes=4KiB"), "incompatible", "cache.page_bytes was 1024"),
    ],
)
def test_a_node_starts_empty_and_says_why(stopped, folder, event, label, reason):
    event(stopped, folder)
    stopped.start()
    assert reason in beginning(stopped) and reason in stopped.log.read_text()
    assert [reason in detail for detail in findings(stopped, "cache_lost")] == [True]
    assert losses(stopped) == [("memory", label)]
    assert not any(loadable(stopped, TEN))
    wait_until(lambda: not prompts.files_with("-secret", folder), "the old bytes to go")
    store(stopped, TEN)


def test_deleted_folders_are_reported_at_once_and_at_the_next_start(binary, folder, tmp_path):
    with testbed.start_node(binary, restarts.settings(folder) | disk(tmp_path / "disk"), arguments=["--data", tmp_path / "data"]) as node:
        assert losses(node) == []
        persistence.restart(node)
        assert losses(node) == diagnosis.problems(node) == []
        shutil.rmtree(folder)
        shutil.rmtree(tmp_path / "disk")
        assert findings(node, "memory_folder_deleted") and findings(node, "disk_folder_deleted")
        wait_until(lambda: testbed.metric(node, "ultrakv_memory_folder_deleted") == 1, "the metric")
        node.close()
        node.start()
        assert "the memory folder started empty: its files are gone" in findings(node, "cache_lost")
        assert ("memory", "missing") in losses(node)


def test_a_start_after_a_crash_reuses_the_files_and_an_erasure_reaches_their_old_bytes(binary, folder):
    with testbed.start_node(binary, restarts.settings(folder, 64 * MIB)) as node, (folder / "memory-0").open("r+b") as memory:
        store(node, TEN, "ann")
        testbed.kill(node)
        os.pwrite(memory.fileno(), b"ann-secret", 64 * MIB - 10)
        node.start()
        prompts.erase(node, "ann")
        assert os.fstat(memory.fileno()).st_nlink == 1
        assert not prompts.files_with("ann-secret", folder)


def test_a_damaged_block_is_a_miss_and_can_be_stored_again(stopped, folder):
    memory = folder / "memory-0"
    restarts.flip_bit(memory, 8 * memory.read_bytes().index(restarts.blocks(4, None)[3]))
    stopped.start()
    assert loadable(stopped, [3, 4]) == [8, 3]
    store(stopped, [4])
    assert whole(stopped, TEN) == 10


def test_a_new_disk_tier_gets_the_kept_prompts(stopped):
    stopped.start()
    with restarts.namespace(stopped) as cache:
        cache.keep(restarts.keys(3), 3600)
    stop(stopped)
    start_with(stopped, "persistence.enabled=true")
    wait_until(lambda: persistence.report(stopped)["blocks"] == restarts.BLOCKS, "the kept blocks to be written")


def test_the_disk_tier_shows_a_run_without_the_folder(binary, folder, tmp_path):
    with testbed.start_node(binary, restarts.settings(folder) | disk(tmp_path)) as node:
        store(node, TEN, "ann")
        prompts.erase(node, "bob")
        stop(node)
        start_with(node, f"cache.memory_path={folder}-other")
        prompts.erase(node, "ann")
        persistence.restart(node)
        assert not any(loadable(node, TEN, "ann"))


def test_no_erased_bytes_stay_in_the_last_pages_of_later_blocks(binary, folder, connect):
    with testbed.start_node(binary, restarts.settings(folder), arguments=["--set=cache.policy=lru"]) as node:
        cache = connect(node).namespace("m")
        for user, block in ("ann", b"ann-secret" * 3000), ("bob", bytes(29_000)):
            for _ in range(30):
                assert cache.for_user(user).store(testbed.chain(8), [block] * 8) == 8
        assert prompts.files_with("ann-secret", folder)
        prompts.erase(node, "ann")
        assert not prompts.files_with("ann-secret", folder)


def test_one_command_frees_the_memory(stopped, folder):
    (folder / "memory-notes").touch()
    assert persistence.storage(stopped, "free-memory") == {"freed_bytes": 10 * MIB}
    assert sorted(path.name for path in folder.iterdir()) == ["lock", "memory-notes"]


def test_a_member_applies_what_it_missed_and_frees_its_memory_when_it_leaves(binary, folder):
    names = [f"block-{number}" for number in range(24)]
    with restarts.start_cluster(binary, folder) as cluster:
        first, _, last = cluster.nodes
        for user, service in ("ann", None), ("bob", None), ("cat", "other"):
            store(last, range(30), user, service)
            assert prompts.files_with(f"{user}-secret", folder / "2")
        Api(last).store(names)
        stop(last)
        assert prompts.erase(first, "ann")["pending_nodes"]
        prompts.send(first, {}, "/api/v1/kv-cache/clear/computed", "other")
        for name in names:
            wait_until(lambda name=name: Api(first).block("DELETE", name)[0] < 500, "the deletion")
        last.start()
        assert not any(loadable(last, range(30), "ann") + loadable(last, range(30), "cat", "other"))
        assert Api(last).read(names) == {}
        wait_until(lambda: whole(first, range(30), "bob") == 30, "the other user's hits")
        wait_until(lambda: not prompts.files_with("ann-secret", folder), "the erased bytes to go")

        name = json.loads(last.get("/v1/kv/nodes")[1])["node"]
        with (folder / "2" / "memory-0").open() as memory:
            wait_until(lambda: prompts.command(binary, first, "node", "drain", name, "--leave", "--wait").returncode == 0, "the drain")
            wait_until(lambda: os.fstat(memory.fileno()).st_blocks == 0, "the memory to be freed")
        assert [path.name for path in (folder / "2").iterdir()] == ["lock"]


def test_the_flush_runs_beside_a_request_and_fills_a_small_disk_with_the_best_prompts(binary, tmp_path):
    with testbed.start_node(binary, persistence.settings(16 * MIB, 2 * MIB, tmp_path)) as node:
        store(persistence.loaded(node), range(120))
        used = range(0, 120, 6)
        assert whole(node, used) == 20
        with socket.create_connection(testbed.address(node)) as request:
            request.sendall(b"PUT /v1/kv/entries/slow HTTP/1.1\r\nhost: localhost\r\ncontent-length: 9\r\nexpect: 100-continue\r\n\r\n")
            assert b"100 Continue" in request.recv(99)
            node.process.terminate()
            wait_until(lambda: "wrote memory to disk" in node.log.read_text(), "the flush")
            assert "the listeners are closed" not in node.log.read_text()
            testbed.kill(node)
        persistence.start(node)
        assert whole(node, used) == 20
        assert whole(node, range(120)) >= 40
