"""Which GPUs a node uses, and what it tells operators."""

import json

import clientlib
import gpulib
import lib
import pytest
from disklib import Api, content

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
    with gpulib.start(binary, faults=["corrupt-0"], pin_memory=False) as node:
        report = node.report()
        assert [(device["ordinal"], device["pinned"]) for device in report["devices"]] == [(1, False)]
        assert (report["status"], warnings(node)) == ("unhealthy", ["gpu_self_test_failed"])


def test_operators_see_the_selected_gpu(node):
    (device,) = node.report()["devices"]
    assert (device["ordinal"], device["pinned"], device["limit_bytes"]) == (0, True, 256 << 20)
    assert node.api("health")["components"]["gpu"] == "healthy"
    Api(node).store(["seen"])
    clientlib.wait_until(lambda: Api(node).read(["seen"]) and node.total("blocks") > device["blocks"], "the promotion")
    metrics = node.metrics()
    assert metrics['kv_cache_gpu_memory_bytes{gpu_id="0"}'] >= len(content("seen"))
    assert 0 < metrics['kv_cache_gpu_utilization_ratio{gpu_id="0"}'] < 1
    assert "UltraKV test GPU" in lib.output(node.command[0], "stats", "--url", clientlib.url(node))
