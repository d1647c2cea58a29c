"""Leaves the local node its GPU memory while vLLM sizes its extensible cache.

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
# vLLM's default without the extensible cache. It leaves the node enough, and vLLM would subtract
# from such a limit whatever the node takes early.
_ROOMY_UTILIZATION = 0.92

_workers: weakref.WeakSet[Any] = weakref.WeakSet()


def begin(config: Any, options: Options) -> None:
    """Has the node open the calling worker's GPU, and wraps the measurement. Idempotent."""
    worker = next(_hooks.callers(lambda it: isinstance(it, WorkerBase)), None)
    utilization = config.cache_config.gpu_memory_utilization or 1
    if worker is None or worker in _workers or utilization <= _ROOMY_UTILIZATION:
        return
    _workers.add(worker)
    reserve = _Reserve(options, sys.modules.get("vllm.v1.worker.gpu_worker"))
    reserve.open_gpu()
    _hooks.install("worker's module", reserve.module, reserve)


class _Reserve:
    def __init__(self, options: Options, module: Any) -> None:
        self._options = options
        self.module = module

    def open_gpu(self) -> int:
        """Returns the GPU memory that a node may still take."""
        try:
            with self._options.client() as client:
                size = client._open_gpu(torch.cuda.current_device())
        except UltraKVError:
            return _CONTEXT_BYTES
        return _CONTEXT_BYTES if size is None else size

    def on_measure(self, measure: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        # The module outlives this engine.
        self.module.measure_kv_cache_blocks = measure
        with contextlib.ExitStack() as stack:
            if size := self.open_gpu():
                _occupy(stack, size)
            return measure(*arguments, **options)


def _occupy(stack: contextlib.ExitStack, size: int) -> None:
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
    else:
        logger.info("UltraKV leaves its node %d MiB of GPU memory", size >> 20)
