"""`python -m ultrakv.check`, with real nodes and a scripted vLLM. full/test_vllm_check.py runs the real one."""

import contextlib
import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys
import tempfile

import pytest
from harness import testbed
from harness.misbehaving import TOKENS


def processes_with(variable):
    found = []
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            if variable.encode() in pathlib.Path("/proc", pid, "environ").read_bytes().split(b"\0"):
                found.append(pid)
    return found


@pytest.fixture
def start(binary, tmp_path):
    """Starts the check. However it ends, it must leave no process."""
    main = tmp_path / "vllm/entrypoints/cli/main.py"
    main.parent.mkdir(parents=True)
    (tmp_path / "vllm/__init__.py").touch()
    (tmp_path / "vllm.egg-info").write_text("Name: vllm\nVersion: 0.36.0\n")
    shutil.copy(pathlib.Path(__file__).with_name("scripted_vllm.py"), main)

    def start(*arguments, fault="", **variables):
        variables = {"FAULT": fault, "EVENTS": tmp_path, "TMPDIR": temporary, "ULTRAKV_BIN": binary} | variables
        variables["PYTHONPATH"] = f"{tmp_path}:{testbed.PACKAGE}"
        command = [sys.executable, "-m", "ultrakv.check", "model", "--prompts", "2", "--tokens", "128", *arguments]
        return subprocess.Popen(command, env=os.environ | variables, stdout=subprocess.PIPE, text=True)

    # pytest's own folder has too long a path for a socket.
    with tempfile.TemporaryDirectory() as temporary:
        yield start
    assert processes_with(f"EVENTS={tmp_path}") == []


def report_of(check, code):
    report = check.communicate(timeout=300)[0]
    assert check.returncode == code, report
    return re.sub(" +", " ", report)


def test_it_starts_a_node_without_the_settings_of_a_deployment_and_reports(start):
    report = report_of(start("-tp", "2", ULTRAKV_CONFIG="/absent.yaml"), 0)
    for text in ("model -tp 2", "own hit 2 equal\n", "from UltraKV 200\n", "transport TCP 100%", "100% loaded", "driver", "GB/s"):
        assert text in report
    assert "the connector costs unknown\n" in report
    assert report.endswith("PASSED\n")


@pytest.fixture
def with_gpu(tmp_path):
    """A PATH on which nvidia-smi reports 80 GiB."""
    program = tmp_path / "nvidia-smi"
    program.write_text("#!/bin/sh\necho 'NVIDIA H100, 81920 MiB, 580.1'")
    program.chmod(0o755)
    return f"{tmp_path}:{os.environ['PATH']}"


@pytest.mark.parametrize(
    ("tokens", "access", "cost", "warns"),
    [
        # That is over 1 % of the cache, but not of the GPU.
        (494_000, "by file descriptor", "1.2% of the cache, 0.72 GiB, 0.9% of a GPU", False),
        (450_000, "by CUDA IPC handle: beside NIXL", "10.0% of the cache, 6.00 GiB, 7.5% of a GPU", True),
        (500_100, "through host memory", "nothing", False),
    ],
)
def test_the_engines_cache_is_compared(start, with_gpu, tokens, access, cost, warns):
    report = report_of(start(CACHE_TOKENS=f"500000 {tokens}", ACCESS=access, PATH=with_gpu), 0)
    for text in ("without connector 500000", f"with connector {tokens}", f"costs {cost}", f"reaches the pages {access}"):
        assert f"{text}\n" in report
    assert ("WARNING cache_smaller" in report) == warns
    assert "can hide" not in report


def test_what_can_hide_the_cost_is_named(start, node, with_gpu):
    check = start("--url", testbed.url(node), "--kv-cache-memory-bytes", "4096", CACHE_TOKENS="64 64", PATH=with_gpu)
    report = report_of(check, 0)
    assert "kv_cache_memory_bytes=4096 can hide" in report and "A running node can hide" in report


@pytest.mark.parametrize("fault", ["rounding", "unrepeatable"])
def test_the_rounding_of_a_gpu_is_no_failure(start, node, fault):
    assert "2 equal up to a near tie" in report_of(start("--url", testbed.url(node), fault=fault), 0)


@pytest.mark.parametrize(
    ("fault", "failure"),
    [
        ("no saves", "[nothing_loaded]: nothing was loaded"),
        ("no reset", "[hits_unproven]: vLLM's own prefix cache served"),
        ("partial loads", "[loads_failed]: loads failed"),
        ("wrong loads", "[tokens_differ]: tokens or their probabilities differ after a load"),
        ("slightly wrong loads", "[tokens_differ]: tokens or their probabilities differ after a load"),
        ("wrong concurrent loads", "[tokens_differ]: tokens or their probabilities differ after a load"),
        ("other responses", "[internal]: Traceback"),
        ("wrong prefills", "[tokens_differ]: tokens differ with the connector"),
    ],
)
def test_a_fault_is_named(start, node, fault, failure):
    report = report_of(start("--url", testbed.url(node), fault=fault), 1)
    assert f"FAILED{failure}" in report and report.count("FAILED") == 1


def test_wrong_bytes_in_the_doctor_or_the_benchmark_fail_the_check(start, node, tmp_path):
    program = tmp_path / "program"
    program.write_text("#!/bin/sh\n[ $1 = bench ] && echo 'error[bench_mismatch]' || echo PROBLEM gpu_self_test_failed")
    program.chmod(0o755)
    report = report_of(start("--url", testbed.url(node), ULTRAKV_BIN=program), 1)
    assert re.findall(r"FAILED\[(\w+)", report) == ["gpu_self_test_failed", "bench_mismatch"]


def test_a_start_has_a_time_limit(start, node):
    assert "did not start within 1 s" in report_of(start("--url", testbed.url(node), "--timeout", "1", fault="never listens"), 1)


def test_a_crash_shows_its_cause_and_no_secret(start, node):
    flags = ["--hf-token", "private1", "--hf_token=private2", "--model-loader-extra-config", '{"s3_secret_access_key": "private3"}']
    flags += ["--tokenizer", "http://user:private4@127.0.0.1/t?signature=private5", "--max-num-batched-tokens", "512"]
    flags += ["--option", "salt=private7"]
    report = report_of(start("--url", testbed.url(node), *flags, fault="crashes", HF_TOKEN="private6"), 1)
    assert "ValueError: no memory" in report and "--max-num-batched-tokens 512" in report
    assert "private" not in report


def test_a_node_that_needs_a_token_gets_it_from_a_file(start, guarded, tmp_path):
    assert "FAILED[node_unusable]: cannot use the node" in report_of(start("--url", testbed.url(guarded)), 1)
    token = next(iter(TOKENS.values()))
    (tmp_path / "token").write_text(token)
    report = report_of(start("--url", testbed.url(guarded), "--token-file", tmp_path / "token", "--served-model-name", token), 0)
    assert "GB/s" in report and token not in report


def test_a_missing_vllm_is_named(start, tmp_path):
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.modules['vllm'] = None")
    assert "FAILED[not_installed]: vLLM is not installed" in report_of(start(), 1)


@pytest.mark.parametrize("argument", ["--kv_transfer_config={}", "--prompts=0", "--option=token=x", "--token-file=absent"])
def test_wrong_arguments_are_refused(start, argument):
    assert report_of(start(argument), 2) == ""


@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_ends_the_node_the_server_and_its_worker(start, tmp_path, stop):
    check = start(fault="hangs")
    testbed.wait_until((tmp_path / "hangs").exists, "a request to hang", 300)
    running = processes_with(f"EVENTS={tmp_path}")
    check.send_signal(stop)
    report_of(check, 128 + stop)
    assert len(running) == 4 and processes_with(f"EVENTS={tmp_path}") == []
