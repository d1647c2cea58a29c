"""vLLM's configuration for a paced engine, and the constants that must follow its shrunken bytes and stretched time."""

import json
import math
import os
import sys
from unittest import mock

import ultrakv.vllm
from harness import testbed
from vllm import EngineArgs
from vllm.config import KVTransferConfig, VllmConfig
from vllm.model_executor.models import registry
from vllm.platforms.cpu import CpuPlatform
from vllm.v1.worker.gpu import kv_connector

from .engine import MOONCAKE, ULTRAKV
from .executor import PacedExecutor
from .models import PAGE_TOKENS

CONTEXT_TOKENS = 131_072
OFFLOAD_BYTES = 256 << 30
DEFAULT_TIMEOUTS = {"timeout": 10, "lookup_timeout": 1}
# In lockstep, a busy machine must not make anything time out.
LOCKSTEP_TIMEOUT_FACTOR = 60


def _model_folder(setup):
    description = setup.model.description | {"max_position_embeddings": CONTEXT_TOKENS}
    folder = setup.cache.control / setup.model.name
    if not folder.exists():
        folder.mkdir()
        (folder / "config.json").write_text(json.dumps(description))
    return str(folder)


def _transfer_config(setup):
    if setup.connector is None:
        return None
    if setup.connector == MOONCAKE:
        options = {}
    elif setup.connector != ULTRAKV:
        options = {"cpu_bytes_to_use": OFFLOAD_BYTES // setup.cache.scale}
    else:
        factor = setup.stretch or LOCKSTEP_TIMEOUT_FACTOR
        options = {name: seconds * factor for name, seconds in DEFAULT_TIMEOUTS.items()}
        options |= {"url": testbed.url(setup.cache.nodes[0]), "revision": "stand-in"}
    return KVTransferConfig(kv_connector=setup.connector, kv_role=setup.role, kv_connector_extra_config=options | setup.options)


def vllm_config(setup):
    arguments = {
        "model": _model_folder(setup),
        "skip_tokenizer_init": True,
        "enforce_eager": True,
        "distributed_executor_backend": PacedExecutor,
        "tensor_parallel_size": setup.ranks,
        "async_scheduling": True,
        "enable_prefix_caching": True,
        "block_size": setup.block_tokens,
        "decode_context_parallel_size": setup.context_ranks,
        # vLLM keeps one page for itself.
        "max_model_len": min(CONTEXT_TOKENS, setup.gpu_tokens - PAGE_TOKENS),
        "max_num_batched_tokens": 8192,
        "max_num_seqs": 256,
        "kv_transfer_config": _transfer_config(setup),
    }
    if setup.model.states:
        arguments["mamba_block_size"] = setup.block_tokens
    with (
        mock.patch.dict(os.environ, VLLM_CACHE_ROOT=str(setup.cache.control)),
        # It would replace the settings of a GPU.
        mock.patch.object(CpuPlatform, "check_and_update_config"),
        mock.patch.object(VllmConfig, "_resolve_extensible_kv_cache"),
        # A new interpreter would import vLLM again, to inspect the model's class.
        mock.patch.object(registry, "_run_in_subprocess", lambda inspect: inspect()),
    ):
        config = EngineArgs(**arguments | setup.vllm_arguments).create_engine_config()
    config.device_config.device_type = "cuda"
    with mock.patch.object(CpuPlatform, "is_cuda_alike", lambda _: True):
        config._resolve_extensible_kv_cache()
    return config


def _rescaled(name, value, scale, stretch):
    if "_BYTES_PER_SECOND" in name:
        return value / scale / stretch
    if "_PER_SECOND" in name:
        return value / stretch
    if "_SECONDS_PER_BYTE" in name:
        return value * scale * stretch
    if "_SECONDS" in name:
        return value * stretch
    if "_BYTES" in name:
        return math.ceil(value / scale)
    return value


def adapt_constants(scale, clock):
    """Gives the connector, and vLLM's polling of it, the engine's units and clock. It affects the whole process."""
    modules = [module for name, module in sys.modules.items() if name.startswith(ultrakv.vllm.__name__)]
    for module in modules:
        for name, value in vars(module).items():
            if name == "monotonic":
                module.monotonic = clock.now
            elif isinstance(value, int | float):
                setattr(module, name, _rescaled(name, value, scale, clock.stretch))
    kv_connector._POLL_INTERVAL_S *= clock.stretch
    kv_connector._POLL_ACTIVE_WINDOW_S *= math.inf if clock.is_lockstep else clock.stretch
