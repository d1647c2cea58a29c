"""`.ci/scripts` runs every script of tests/show, within a time limit, and tells a wrong result from a missed target."""

import os
import re
import subprocess

import pytest
from harness import chaos_runs, common, script_index


def test_every_script_has_a_brief_run():
    scripts = {path for path in (common.ROOT / "tests/show").glob("*/*") if path.is_file() and os.access(path, os.X_OK)}
    runs = script_index.brief_runs()
    assert {run.script for run in runs.values()} == scripts, "tests/show/README.md needs one row for each script"
    assert {run.kind for run in runs.values()} <= set(script_index.KINDS)
    assert "$|http" in runs["resp-speed"].arguments[0]


def test_every_script_finds_its_helpers_and_the_files_that_it_names():
    missing = []
    for script, _, _ in script_index.brief_runs().values():
        source = script.read_text()
        helpers = re.findall(r"^from (harness|pace|model_server)\b", source, re.MULTILINE)
        paths = [script.with_name(name.replace("model_server", "model_server.py")) for name in helpers]
        paths += [common.ROOT / name for name in re.findall(r'ROOT / "((?:docs|tests)/[^"]+)"', source)]
        missing += [f"{script.name}: {path}" for path in paths if not path.exists()]
    assert missing == []


@pytest.mark.parametrize(("holds", "correct", "code"), [(True, True, 0), (False, True, 3), (True, False, 1), (False, False, 1)])
def test_a_wrong_result_outranks_a_missed_target(holds: bool, correct: bool, code: int) -> None:
    with pytest.raises(SystemExit) as ended:
        common.verdict("script", "figure", "target", holds, correct=correct)
    assert ended.value.code == code


def test_only_missed_latency_targets_of_a_fault_test_are_correct() -> None:
    slow = [f"cut-owner on 3 nodes: {text}" for text in ("entries, worst: 3100 ms, target 3000 ms", "the nodes' logs are in /tmp/logs")]
    assert chaos_runs.is_correct(slow)
    assert not chaos_runs.is_correct([*slow, "cut-owner on 3 nodes: after the last round: not linearizable"])


@pytest.mark.parametrize(("seconds", "then", "code"), [(2, "exec sleep 600", 124), (600, "exit 3", 3)])
def test_a_time_limit_leaves_no_process_behind(seconds: int, then: str, code: int) -> None:
    # The first process is an orphan in a session of its own, and ignores SIGINT.
    script = f"(setsid sleep 600 >/dev/null 2>&1 & echo $!); {then}"
    ended = subprocess.run([common.ROOT / ".ci/limit", str(seconds), "sh", "-c", script], stdout=subprocess.PIPE, timeout=120)
    assert ended.returncode == code
    assert not os.path.exists(f"/proc/{int(ended.stdout)}")
