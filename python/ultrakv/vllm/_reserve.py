"""Divides the GPU's free memory between the local node and vLLM's extensible cache.

vLLM gives that cache all the memory that it finds free, before it creates a worker's connector.
"""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

import contextlib
import logging
import sys
import weakref
from collections.abc import Callable
from typing import Any

import torch
from vllm.v1.worker.worker_base import WorkerBase

from .. import _cuda
from ..errors import UltraKVError
from . import _hooks
from ._config import Options

logger = logging.getLogger("vllm.ultrakv")

# For a node that cannot say what it needs: an estimate of a CUDA context, and the default budget.
_CONTEXT_BYTES = 640 << 20

_workers: weakref.WeakSet[Any] = weakref.WeakSet()
# The most that vLLM expects torch's allocator to hold. A process has one GPU worker.
_torch_peak_bytes = 0


def headroom() -> int:
    """The GPU memory that vLLM keeps free for activations, and has not used yet."""
    if not _torch_peak_bytes:
        return 0
    return max(_torch_peak_bytes - int(torch.cuda.memory_reserved()), 0)


def begin(options: Options) -> None:
    """Has the node open the calling worker's GPU, and wraps the measurement. Idempotent."""
    worker = next(_hooks.callers(lambda it: isinstance(it, WorkerBase)), None)
    if worker is None or worker in _workers:
        return
    _workers.add(worker)
    reserve = _Reserve(options, sys.modules.get("vllm.v1.worker.gpu_worker"))
    _hooks.install("worker's module", reserve.module, reserve)


class _Reserve:
    def __init__(self, options: Options, module: Any) -> None:
        self._options = options
        self.module = module
        self._context_bytes = 0
        with contextlib.suppress(UltraKVError):
            free = _cuda.free_bytes()
            self._open_gpu()
            self._context_bytes = max(free - _cuda.free_bytes(), 0)

    def _open_gpu(self) -> int:
        """Returns the GPU memory that a node may still take."""
        try:
            with self._options.client() as client:
                size = client._open_gpu(torch.cuda.current_device())
        except UltraKVError:
            return _CONTEXT_BYTES
        return _CONTEXT_BYTES if size is None else size

    def on_measure(
        self,
        measure: Callable[..., Any],
        cache: Any,
        *arguments: Any,
        requested_memory: int,
        **options: Any,
    ) -> Any:
        global _torch_peak_bytes
        # The module outlives this engine.
        self.module.measure_kv_cache_blocks = measure
        with contextlib.ExitStack() as stack:
            occupied = _occupy(stack, self._open_gpu())
            # vLLM would count the node's memory against --gpu-memory-utilization.
            requested_memory += self._context_bytes + occupied
            blocks = measure(cache, *arguments, requested_memory=requested_memory, **options)
        # A cache that lacks these must still start.
        names = ("reserved_headroom_bytes", "torch_reserve_growth_bytes")
        kept_free = max(getattr(cache, name, 0) for name in names)
        _torch_peak_bytes = torch.cuda.memory_reserved() + kept_free
        return blocks


def _occupy(stack: contextlib.ExitStack, size: int) -> int:
    """Returns `size`, or 0 if the GPU has no room for it."""
    if not size:
        return 0
    torch.cuda.empty_cache()
    try:
        # Not through torch: vLLM would add the size to the limit of torch's allocator.
        stack.enter_context(_cuda.allocated(size))
    except UltraKVError as error:
        logger.warning(
            "UltraKV cannot leave its node %d MiB of GPU memory (%s); set --gpu-memory-utilization",
            size >> 20,
            error.detail,
        )
        return 0
    logger.info("UltraKV leaves its node %d MiB of GPU memory", size >> 20)
    return size
