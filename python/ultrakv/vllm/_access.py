"""How the local node reaches vLLM's GPU pages, and what vLLM must allocate for that.

From 0.34 on, vLLM fills the GPU only with its extensible cache, which a node can map by file
descriptor but not by a classic CUDA IPC handle. A connector that declares `EXPORTS_FD` stops vLLM
wherever that cache is off or unavailable. So this one declares it only where vLLM allocates that
cache. Where vLLM decides, it either objects to the cache or asks for nothing, and `GpuPages` later
exports the memory that it finds. The workers thus follow the front end's one decision.
"""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

import importlib
import logging
import os
from typing import Any

import torch
from vllm.platforms import current_platform

from . import _hooks, _reserve
from ._config import Options
from ._siblings import siblings
from ._vllm_config import VllmConfig

logger = logging.getLogger("vllm.ultrakv")

# vLLM refuses these for a connector with the extensible cache. They suit a rank with one head.
_SPLIT_LAYOUTS = ("LHBNC", "BHLNC")


def _flags() -> Any:
    return importlib.import_module("vllm.config.kv_transfer").KVCacheAccess


def cache_access(options: Options) -> Any:
    """The result of `kv_cache_access`. vLLM passes that hook only the transfer settings."""
    flags = _flags()
    if _disabled_by(options):
        return flags.IN_PROCESS
    if config := next(_hooks.variables("vllm.config.vllm", "self"), None):
        return flags.LEGACY_IPC if _keeps_handles(config, options) else flags.IN_PROCESS
    if config := next(_hooks.variables("vllm.v1.worker.extensible_kv_cache", "vllm_config"), None):
        if staging_reason(config, options):
            return flags.IN_PROCESS
        _reserve.begin(options)
        return flags.EXPORTS_FD
    return flags.LEGACY_IPC


def _disabled_by(options: Options) -> str | None:
    if not options.gpu_ipc:
        return "gpu_ipc is false"
    if options.transport == "tcp":
        return "the transport is tcp"
    return None


def staging_reason(config: VllmConfig, options: Options) -> str | None:
    """Why no node may map the pages, if that is so."""
    if reason := _disabled_by(options):
        return reason
    if current_platform.is_rocm():
        return "ROCm has no CUDA IPC"
    # A node that is paused would keep the memory that vLLM releases, and needs again.
    if getattr(config.model_config, "enable_sleep_mode", False):
        return "sleep mode releases them"
    if getattr(config.model_config, "enable_cumem_allocator", False):
        return "the cumem allocator may release them"
    is_extensible = getattr(config.cache_config, "enable_extensible_kv_cache", False)
    if is_extensible and getattr(config, "weight_transfer_config", None):
        return "a weight update may release them"
    return None


def _keeps_handles(config: VllmConfig, options: Options) -> bool:
    """Whether to have vLLM turn its extensible cache off."""
    if config.device_config.device_type != "cuda":
        return False
    uses_ipc = not staging_reason(config, options)
    if uses_ipc and not options.gpu_descriptors:
        return True
    # If the user has chosen, or another connector needs that cache, an objection could only stop
    # vLLM.
    if config.cache_config.enable_extensible_kv_cache is not None:
        return False
    if any(_flags().EXPORTS_FD in sibling.access() for sibling in siblings(config)):
        return False
    reason = _may_not_start(config)
    if uses_ipc and not reason:
        reason = _lacks_descriptors(config)
    if reason:
        logger.info("UltraKV turns vLLM's extensible K/V cache off: %s", reason)
    return bool(reason)


def _may_not_start(config: VllmConfig) -> str | None:
    """Why the extensible cache could stop an engine that starts without it."""
    for sibling in siblings(config):
        if not sibling.declares_access():
            return f"{sibling.connector.__name__} does not declare what memory it needs"
    if os.environ.get("VLLM_KV_CACHE_LAYOUT") in _SPLIT_LAYOUTS:
        return "VLLM_KV_CACHE_LAYOUT rules it out"
    return None


def _lacks_descriptors(config: VllmConfig) -> str | None:
    """Why the node could map the extensible cache only at another connector's cost."""
    for sibling in siblings(config):
        # Beside NIXL that cache has FABRIC handles only, or slows NIXL down. Mooncake refuses it
        # on some GPUs.
        if sibling.access():
            return f"{sibling.connector.__name__} registers or exports the cache too"
    return None


def on_one_storage(worker: Any, tensors: dict[str, Any]) -> dict[str, Any]:
    """The same tensors, as views of the extensible cache's whole address range if there is one.

    vLLM gives each layer a storage of its own there, so staging would copy them one by one.
    """
    cache = getattr(worker.model_runner, "extensible_kv_cache", None)
    if cache is None:
        return tensors
    storage = cache.buffer.full_view().untyped_storage()
    views = dict(tensors)
    for name, tensor in tensors.items():
        if not isinstance(tensor, torch.Tensor):
            continue
        offset = tensor.data_ptr() - storage.data_ptr()
        if 0 <= offset < storage.nbytes():
            start = offset // tensor.element_size()
            views[name] = tensor.new_empty(0).set_(storage, start, tensor.shape, tensor.stride())
    return views
