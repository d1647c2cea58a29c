"""However a node's run ends, short of a crash, its memory folder is sealed first."""

import contextlib
import fcntl
import json
import os
import pty
import resource
import signal
import subprocess

import pytest
from harness import launcher, machine, persistence, prompts, restarts, testbed
from harness.persistence import Api, stop
from harness.restarts import store, whole
from harness.testbed import KIB, MIB, wait_until

TEN = range(10)


@pytest.fixture
def folder():
    with restarts.memory_folder() as folder:
        yield folder


@pytest.fixture
def node(binary, folder):
    with testbed.start_node(binary, restarts.settings(folder)) as node:
        store(node, TEN)
        yield node


@contextlib.contextmanager
def block_member(binary, folder):
    """A voter, and a block member with prompts in its folder."""
    member = restarts.settings(folder, 64 * MIB) | {"cluster": {"blocks_only": True}}
    voter = {"cache": {"bytes_max": 4 * MIB}}
    with testbed.start_cluster(binary, 2, {"services": {"other": {}}}, overrides={0: voter, 1: member}) as cluster:
        store(cluster.nodes[1], TEN)
        yield cluster.nodes


def is_sealed(folder):
    return (folder / "memory-index").exists()


def start_logging_to(node, descriptor):
    node.announce.unlink()
    node.process = subprocess.Popen(node.command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=descriptor)
    wait_until(node.announce.exists, "the start")
    node.read_addresses()


def test_only_a_second_sigint_hurries_and_even_that_keeps_the_memory(node):
    stop(node)
    restarts.start_with(node, "limits.shutdown_delay=10m")
    for number in signal.SIGQUIT, signal.SIGTERM, signal.SIGTERM, signal.SIGINT, signal.SIGTERM:
        node.process.send_signal(number)
        wait_until(lambda: json.loads(node.get("/readyz", "admin")[1])["status"] == "draining", "the stop to begin")
        assert whole(node, TEN) == 10
    node.process.send_signal(signal.SIGINT)
    assert node.process.wait(60) == 1
    node.start()
    assert whole(node, TEN) == 10


def test_the_signals_of_log_rotation_are_ignored_and_a_closed_terminal_stops_the_node(node, folder):
    for number in signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2:
        node.process.send_signal(number)
        assert whole(node, TEN) == 10
    stop(node)
    assert node.wait_for_log('"asked":"(\\w+)"') == ["SIGTERM"]

    terminal, device = pty.openpty()
    start_logging_to(node, device)
    os.close(device)
    os.close(terminal)
    node.process.send_signal(signal.SIGHUP)
    assert node.process.wait(60) == 0 and is_sealed(folder)


def test_a_log_that_nobody_reads_does_not_hold_up_the_stop(node, folder):
    stop(node)
    unread, pipe = os.pipe()
    start_logging_to(node, pipe)
    os.read(unread, MIB)
    os.write(pipe, bytes(fcntl.fcntl(pipe, fcntl.F_GETPIPE_SZ)))
    stop(node)
    assert is_sealed(folder)
    os.close(unread)
    os.close(pipe)


def test_a_start_that_cannot_be_announced_keeps_the_memory(binary, node):
    stop(node)
    flags = [*persistence.settings_flags(node), "--announce", "/proc/ultrakv/announce"]
    assert "writing the announce file" in launcher.refusal(binary, *flags, code=1, cwd=node.folder.name)
    node.start()
    assert whole(node, TEN) == 10


def test_the_seal_does_not_wait_for_a_disk_that_hangs_and_the_stop_ends(binary, folder, tmp_path):
    settings = restarts.settings(folder) | {"persistence": {"enabled": True, "path": str(tmp_path)}, "limits": {"shutdown_timeout": "1s"}}
    host = machine.Machine()
    with testbed.start_node(binary, settings) as node:
        stop(node)
        host.adopt(node)
        persistence.start(node)
        store(node, TEN)
        with host.slow_flushes(tmp_path, 600_000) as flushes:
            assert Api(node).entry("PUT", "name?class=kept&ack=all", "value")[0] == 200
            wait_until(flushes, "a flush to hang")
            node.process.terminate()
            node.process.wait(45)
        log = node.log.read_text()
        assert log.rindex("the memory is saved") < log.rindex("did not reach the disk")
        node.start()
        assert whole(node, TEN) == 10


def test_a_member_whose_raft_log_cannot_be_written_keeps_its_memory(binary, folder):
    with block_member(binary, folder) as (voter, member):
        stop(member)
        member.command = ["env", "--ignore-signal=XFSZ", *member.command]
        member.start()
        restored = restarts.beginning(member)
        # Writes beyond this offset fail. The node's log is shorter, and the index of its memory folder has its space already.
        limit = member.log.stat().st_size + 16 * KIB
        resource.prlimit(member.process.pid, resource.RLIMIT_FSIZE, (limit, limit))
        wait_until(lambda: prompts.erase(voter, "ann") and not member.alive(), "the member to exit")
        assert member.process.returncode == 1 and "running as a cluster member" in member.log.read_text()
        member.start()
        assert restarts.beginning(member) == restored != "restored 0 blocks"


def test_the_memory_check_fails_while_no_block_can_be_stored(binary, folder, tmp_path):
    with testbed.start_cluster(binary, 1, restarts.settings(folder)) as cluster:
        (member,) = cluster.nodes
        stop(member)
        # It waits for a cluster as for a majority, but opens its listeners at once.
        member.command[member.command.index("--data") :] = ["--data", tmp_path]
        member.start()
        checks = json.loads(member.get("/readyz?degraded=ok", "admin")[1])["checks"]
        assert [check["ok"] for check in checks if check["name"] == "memory"] == [False]
