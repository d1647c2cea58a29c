"""Settings for vLLM's CPU build, shared by tests/show/vllm-prefix and the tests that run vLLM."""

import os
import random

import clientlib
import lib

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
# No telemetry, loopback only, and no compilation, which would take a minute.
ENVIRONMENT = {
    "VLLM_NO_USAGE_STATS": "1",
    "DO_NOT_TRACK": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "LMCACHE_TRACK_USAGE": "false",
    "VLLM_HOST_IP": "127.0.0.1",
    "GLOO_SOCKET_IFNAME": "lo",
    "VLLM_CPU_KVCACHE_SPACE": "2",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "OMP_NUM_THREADS": str(os.cpu_count()),
    "OMP_WAIT_POLICY": "PASSIVE",
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
    "TORCH_COMPILE_DISABLE": "1",
    "PYTHONPATH": f"{clientlib.PACKAGE}:{lib.ROOT / 'tests' / 'show'}:{lib.ROOT / 'tests' / 'python' / 'full'}",
}


def connector(url, name="UltraKVConnector", module="ultrakv.vllm"):
    return {"kv_connector": name, "kv_connector_module_path": module, "kv_role": "kv_both", "kv_connector_extra_config": {"url": url}}


def prompt(seed, length):
    """Token ids that repeat a random passage. To continue it, the model must attend to tokens half a prompt away."""
    passage = random.Random(seed).choices(range(1000, 20000), k=length // 2 + 8)
    return (passage * 2)[:length]
