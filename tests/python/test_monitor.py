"""`ultrakv monitor`, `ultrakv doctor`, and the original system's command line. tests/show/faults/doctor causes every problem."""

import json
import os
import pty
import re
import select
import signal
import struct
import subprocess
import sys
import termios
from fcntl import ioctl

import pytest
from harness import common, diagnosis, persistence, prompts, services, testbed
from ultrakv import UltraKVError

CLI = [sys.executable, str(common.ROOT / "bulk/core/ultra_adaptive_kv_cache_cli.py")]


def environment(node: common.Node) -> dict[str, str]:
    return {**os.environ, "ULTRAKV_BIN": str(node.command[0]), "ULTRAKV_URL": testbed.url(node), "ULTRAKV_ADMIN_URL": node.admin}


def cli(node: common.Node, *arguments: str) -> str:
    return subprocess.check_output([*CLI, *arguments], env=environment(node), text=True)


def test_doctor_distinguishes_new_prefixes_from_lost_blocks_and_accepts_a_cold_cache(binary: str) -> None:
    with testbed.start_node(binary, {"cache": diagnosis.SMALL | {"strategy": "lru"}}) as node:
        assert diagnosis.problems(node) == []
        diagnosis.use(node, range(200))
        assert diagnosis.problems(node) == ["hits_low_new_prefixes"]
        diagnosis.use(node, range(200))
        assert diagnosis.problems(node) == ["hits_low_memory"]
    with testbed.start_node(binary) as node:
        diagnosis.use(node, range(200))
        assert "problems: 0" in cli(node, "doctor")


@pytest.mark.parametrize(("chains", "advice"), [(48, []), (144, ["more disk pays"])])
def test_doctor_advises_from_the_disk_tier_that_there_is(binary, connect, tmp_path, chains, advice):
    with testbed.start_node(binary, persistence.settings(16 * testbed.MIB, 32 * testbed.MIB, tmp_path)) as node:
        cache = connect(node).namespace("m", tokens=256)
        for keys in [testbed.chain(8) for _ in range(chains)] * 2:
            cache.lookup(keys)
            cache.store(keys, [testbed.payload(b"block", 64 * testbed.KIB)] * 8)
        testbed.wait_until(lambda: any(point["hit_rate"] > 0.4 for point in prompts.overview(node)["curve"]), "the curve")
        findings = diagnosis.diagnose(node)["findings"]
    assert [it["advice"].partition(":")[0] for it in findings if it["code"] == "capacity_curve"] == advice
    assert "enable persistence" not in str(findings)


def recent(binary: str, node: common.Node) -> dict[str, str]:
    """The rows of the table of traffic in `ultrakv stats`, without the time of the last use."""
    tables = common.output(binary, "stats", "--url", testbed.url(node)).split("\n\n")
    _, *lines = next(it for it in tables if it.startswith(" last 15 minutes")).splitlines()
    rows = [re.split(" {2,}", line.strip()) for line in lines]
    return {kind: "|".join([state, *figures]) for kind, state, _, *figures in rows}


def test_stats_says_whether_engines_and_services_work(binary: str, connect) -> None:
    with testbed.start_node(binary, services.SETTINGS) as node:
        cache, keys = connect(node).namespace("m", tokens=16), testbed.chain(4)
        assert recent(binary, node) == {"engines": "idle|0|0"}
        assert testbed.metric(node, 'ultrakv_service_requests_total{service="export_ia",outcome="succeeded"}') == 0
        # Prometheus needs the zero to see the first failure.
        assert b'ultrakv_tasks_ended_total{kind="workflow",status="failed"} 0' in node.get("/metrics", "admin")[1]
        cache.lookup(keys)
        assert recent(binary, node)["engines"] == "no hits|1|0"
        cache.store(keys, [b"block"] * 4)
        cache.lookup(keys)
        assert recent(binary, node)["engines"] == "working|3|0"
        with pytest.raises(UltraKVError):
            connect(node, service="unknown").namespace("m").lookup(keys)
        assert recent(binary, node)["engines"] == "degraded|3|1"

        client = services.Services.of(node)
        client.export("A plan.", "txt")
        client.fail_workflow()
        testbed.wait_until(lambda: recent(binary, node).get("tasks") == "failing|1|1", "the ended tasks")
        assert recent(binary, node)["services"].startswith("working|")
        assert testbed.metric(node, 'ultrakv_service_requests_total{service="export_ia",outcome="succeeded"}') >= 3


def test_without_a_terminal_the_monitor_prints_lines(own_node: common.Node) -> None:
    diagnosis.use(own_node, [1, 1, 1, 1])
    assert json.loads(cli(own_node, "stats", "--json"))["cache"]["blocks"] == 1
    first, node, second, _ = cli(own_node, "monitor", "--dashboard", "--refresh", "0.1", "--verbose", "--count", "2").splitlines()
    assert ("block hits 75.0 %" in first, "16384 slots" in node, "block hits -" in second) == (True, True, True)
    assert json.loads(cli(own_node, "monitor", "--count", "1", "-o", "json"))["rates"]["blocks"]["p99_ms"] > 0
    with subprocess.Popen([*CLI, "monitor", "--interval", "0.1"], env=environment(own_node), stdout=subprocess.PIPE) as monitor:
        assert monitor.stdout and monitor.stdout.readline()
        monitor.stdout.close()
        assert monitor.wait(60) == 0


@pytest.mark.parametrize("ending", [b"q", b"\x03", signal.SIGTERM])
def test_the_dashboard_restores_the_terminal(node: common.Node, ending: bytes | int) -> None:
    screen, terminal = pty.openpty()
    ioctl(terminal, termios.TIOCSWINSZ, struct.pack("4H", 24, 80, 0, 0))
    modes = termios.tcgetattr(terminal)

    def read_until(text: bytes) -> None:
        shown = b""
        while text not in shown:
            assert select.select([screen], [], [], 60)[0], shown
            shown += os.read(screen, 1 << 16)

    command = [*CLI, "monitor", "--dashboard"]
    with subprocess.Popen(command, env=environment(node), stdin=terminal, stdout=terminal, start_new_session=True) as monitor:
        try:
            read_until(b"16384")
            assert termios.tcgetattr(terminal) != modes
            if isinstance(ending, bytes):
                os.write(screen, ending)
            else:
                monitor.send_signal(ending)
            # Leaves the alternate screen.
            read_until(b"\x1b[?1049l")
            assert (monitor.wait(60), termios.tcgetattr(terminal)) == (0, modes)
        finally:
            monitor.kill()
            os.close(screen)
            os.close(terminal)
