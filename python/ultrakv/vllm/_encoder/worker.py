"""The worker's half of the encoder connector: names the encoder, gives vLLM the promised items,
and saves new ones on background threads.
"""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

import functools
from concurrent.futures import Future, ThreadPoolExecutor, wait
from time import monotonic
from typing import Any

import torch
from vllm.distributed import get_pp_group, get_tp_group

from ..._checkpoint import digest_of
from ..._options import EngineOptions
from .._stats import Counters
from .._types import Adapter, GpuEvent
from .._weights import Weights, weights_of
from . import tensors
from .config import buffer_bytes, encoder_attributes
from .limits import Budget, wait_seconds
from .messages import Save, Step
from .names import COUNTS_CALL, NAME_CALL
from .store import Item, Store

_THREADS = 2
# The attribute of a tensor in vLLM's cache that has the key of its numbers. vLLM's identifier does
# not prove that: a client can choose it, and the weights can have changed since.
_KEY = "ultrakv_key"


class Worker:
    def __init__(self, worker: Any, options: EngineOptions, counters: Counters) -> None:
        config = worker.vllm_config
        self._worker = worker
        self._options = options
        self._counters = counters
        self._attributes = digest_of(encoder_attributes(config))
        self._is_encoder_only = config.is_mm_encoder_only
        # The ranks of the first stage all have the whole item.
        self._is_writer = get_tp_group().rank_in_group == get_pp_group().rank_in_group == 0
        self._budget = Budget(buffer_bytes(config))
        self._store = Store(options)
        self._pool = ThreadPoolExecutor(_THREADS, "ultrakv-encoder-save")
        # The step that runs, and vLLM's cache of items by identifier.
        self._step = Step()
        self._cache: dict[str, torch.Tensor] = {}
        setattr(worker, NAME_CALL, self.name)
        setattr(worker, COUNTS_CALL, self.take_counts)

    @functools.cached_property
    def _weights(self) -> Weights:
        """First used by the scheduler, when vLLM has finished preparing the parameters."""
        return weights_of(self._worker, self._options.revision)

    # On the model's thread.

    def name(self, adapter: Adapter | None, may_have_changed: bool = False) -> str | None:
        self._weights.may_have_changed |= may_have_changed
        self._weights.verify()
        weights = self._weights.target_identity(adapter).digest()
        return weights and digest_of([self._attributes, weights, self._options.revision])

    def take_counts(self) -> tuple[dict[str, float], bool]:
        """Also returns whether a running save will add to them."""
        # Read first: a save is counted before it releases its memory.
        is_saving = self._budget.is_in_use()
        return self._counters.take(), is_saving

    def begin(self, step: Step, cache: dict[str, torch.Tensor]) -> None:
        self._step = step
        self._cache = cache
        for identifier, load in step.loads.items():
            cache[identifier] = tensors.to_device(load.item, self._worker.device)
            setattr(cache[identifier], _KEY, load.key)

    def encoded(self, identifier: str) -> None:
        setattr(self._cache[identifier], _KEY, self._step.encodes.get(identifier))

    def end(self) -> None:
        saves = self._step.saves
        self._step = Step()
        if not saves or not self._is_writer:
            return
        started = dict(filter(None, map(self._start_save, saves)))
        # Its response makes a proxy send the request on to an engine that loads the items.
        if self._is_encoder_only:
            _, running = wait(started, wait_seconds(self._options, sum(started.values())))
            for _ in running:
                self._counters.skip("encoder_handovers_skipped")

    def _start_save(self, save: Save) -> tuple[Future[None], int] | None:
        """Returns the save and its bytes, unless it is skipped."""
        tensor = self._cache.get(save.identifier)
        is_certain = getattr(tensor, _KEY, None) == save.key
        shape = tensors.shape_of(tensor) if is_certain else None
        # This step may have loaded the adapter from other files.
        if not shape or shape.rows != save.key.rows or self.name(save.adapter) != save.key.encoder:
            self._counters.skip("encoder_skipped_unnamed")
            return None
        if not self._budget.reserve(shape.nbytes):
            self._counters.skip("encoder_skipped_memory")
            self._store.open(save.key, save.scope).report_skip(self._options.lookup_timeout)
            return None
        deadline = monotonic() + self._options.timeout
        try:
            item, copied = tensors.to_host(tensor, shape)
        except RuntimeError as error:  # CUDA may refuse to pin more memory.
            self._budget.release(shape.nbytes)
            self._fail(error)
            return None
        return self._pool.submit(self._save, save, item, copied, deadline), shape.nbytes

    def close(self) -> None:
        """Finishes the saves, each of which has a deadline."""
        self._pool.shutdown()
        self._store.close()

    # On the background threads.

    def _save(self, save: Save, item: Item, copied: GpuEvent | None, deadline: float) -> None:
        try:
            if copied:
                copied.synchronize()
            seconds = deadline - monotonic()
            if seconds < self._options.timeout / 2:
                self._counters.skip("encoder_skipped_slow")
            elif self._store.open(save.key, save.scope).save(item, save.ttl, seconds):
                self._counters.add(encoder_saves=1, encoder_save_bytes=item.shape.nbytes)
            else:
                self._counters.add(encoder_save_failures=1)
        except Exception as error:  # It only costs a later encode.
            self._fail(error)
        finally:
            self._budget.release(item.shape.nbytes)

    def _fail(self, error: Exception) -> None:
        self._counters.warn("A save to UltraKV's encoder cache failed: %s", error)
        self._counters.add(encoder_save_failures=1)
