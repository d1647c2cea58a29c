"""Which GPUs a node uses, and what it reports to operators."""

import json
import os
import pathlib
import subprocess
import sys

import gpulib
import pytest
from harness import common, testbed
from harness.persistence import Api, content
from ultrakv import UnavailableError

pytestmark = pytest.mark.simulated


def warnings(node):
    return [warning["code"] for warning in json.loads(node.get("/readyz?verbose", "admin")[1])["warnings"] if "gpu" in warning["code"]]


@pytest.mark.parametrize(
    ("gpus", "settings", "code", "is_warning"),
    [
        (0, {}, "gpu_no_device", False),
        ("stub", {"use_cuda": True}, "gpu_stub_driver", True),
        ("broken", {}, "gpu_init_failed", True),
        (2, {"devices": 1}, "gpu_disabled", False),
        (2, {"device": "mps"}, "gpu_not_found", True),
    ],
)
def test_without_a_usable_gpu_the_host_serves_and_the_reason_is_given(binary, gpus, settings, code, is_warning):
    with gpulib.start(binary, gpus, **settings) as node:
        assert [problem["code"] for problem in node.report()["problems"]] == [code]
        assert warnings(node) == [code] * is_warning
        assert node.api("health")["components"]["gpu"] == "absent"
        Api(node).store(["block"])
        assert Api(node).read(["block"]) == {"block": content("block")}


def test_a_gpu_that_fails_its_self_test_is_left_out(binary):
    with gpulib.start(binary, faults=["corrupt-0"], pin_memory=False) as node, node.client() as client:
        with gpulib.Memory(0).export(client) as gpu, pytest.raises(UnavailableError, match="self-test"):
            gpu.connect()
        with gpulib.Memory(1).export(client) as gpu:
            gpu.connect()
        report = node.report()
        devices = [(device["status"], device["open"], device["pinned"]) for device in report["devices"]]
        assert devices == [("lost", False, False), ("ready", True, False)]
        assert (report["status"], [problem["code"] for problem in report["problems"]]) == ("unhealthy", ["gpu_self_test_failed"])


@pytest.mark.parametrize(("settings", "faults"), [({}, []), ({"device": "cuda"}, ["exclusive-0", "exclusive-1"])])
def test_an_engine_that_starts_later_finds_its_gpu_unused(binary, settings, faults):
    with gpulib.start(binary, faults=faults, **settings) as node:
        Api(node).store(["block"])
        assert all(Api(node).read(["block"]) for _ in range(3))
        node.inject("exclusive-0")
        environment = os.environ | node.machine() | {"PYTHONPATH": os.pathsep.join(sys.path)}
        command = [sys.executable, pathlib.Path(__file__).with_name("dying_engine.py"), testbed.url(node), "store"]
        engine = subprocess.run(command, env=environment, input="", capture_output=True, text=True)
        # The engine has its context, so the node gets none.
        assert "gpu_ipc_unavailable" in engine.stderr and "DEVICE_UNAVAILABLE" in engine.stderr
        assert [node.counts(device)["memory"] for device in range(2)] == [0, 0]


def test_a_mig_instance_is_selected_by_its_uuid(binary):
    with gpulib.start(binary, device="MIG-756c7472-616b-762d-7465-73742d677001") as node:
        assert [device["ordinal"] for device in node.report()["devices"]] == [1]


def test_doctor_tests_each_gpu_with_a_second_process(binary, tmp_path):
    for fault in ("no-ipc-1", "exclusive-2", "corrupt-large-3", "no-export-4", "no-pitch-4", "batch-fault-5"):
        (tmp_path / fault).touch()
    environment = os.environ | {"ULTRAKV_TEST_GPUS": "6", "ULTRAKV_TEST_GPU_CONTROL": str(tmp_path)}
    result = subprocess.run([binary, "doctor", "--gpu", "--json"], env=environment, capture_output=True)
    working, without_ipc, exclusive, corrupting, limited, faulting = json.loads(result.stdout)["gpus"]
    assert (result.returncode, working["problem"], working["batches"], len(working["rates"])) == (5, None, True, 5)
    assert (working["descriptors"], working["pitched_copies"], working["warnings"]) == (True, True, [])
    assert (limited["problem"], limited["descriptors"], limited["pitched_copies"]) == (None, False, False)
    assert [warning["code"] for warning in limited["warnings"]] == ["gpu_descriptors_refused", "gpu_pitched_copies_refused"]
    assert faulting["problem"]["code"] == "gpu_self_test_failed"
    assert "cuIpcOpenMemHandle" in without_ipc["problem"]["detail"] and "MPS" in exclusive["problem"]["hint"]
    assert corrupting["problem"]["code"] == "gpu_self_test_failed" and "a save gave wrong bytes" in corrupting["problem"]["detail"]
    result = subprocess.run([binary, "doctor", "--gpu"], env=environment | {"ULTRAKV_TEST_GPUS": "0"}, capture_output=True, text=True)
    assert (result.returncode, "PROBLEM gpu_no_device" in result.stdout) == (5, True)


def test_operators_see_the_selected_gpu(node):
    (device,) = node.report()["devices"]
    assert (device["ordinal"], device["limit_bytes"]) == (0, 256 << 20)
    assert node.api("health")["components"]["gpu"] == "healthy"
    Api(node).store(["seen"])
    testbed.wait_until(lambda: Api(node).read(["seen"]) and node.total("blocks") > device["blocks"], "the promotion")
    assert node.total("open") == node.total("pinned") == 1
    metrics = node.metrics()
    assert metrics['kv_cache_gpu_memory_bytes{gpu_id="0"}'] >= len(content("seen"))
    assert 0 < metrics['kv_cache_gpu_utilization_ratio{gpu_id="0"}'] < 1
    assert "UltraKV test GPU" in common.output(node.command[0], "stats", "--url", testbed.url(node))
