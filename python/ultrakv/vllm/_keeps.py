"""Has the cluster keep the prompts of requests that ask for it, once they are saved."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

from ..client import Namespace
from ..errors import UltraKVError
from ._lookups import Lookups
from ._messages import Chains, Name
from ._parts import Parts
from ._requests import RequestState
from ._saves import Saves

_THREADS, _PENDING_MAX = 4, 1024
_SECONDS_MAX = 24 * 3600


class Keeps:
    def __init__(self, parts: Parts, lookups: Lookups, saves: Saves, open_cache: Callable[[Name], Namespace], model: str) -> None:
        self._parts, self._lookups, self._saves, self._open, self._model = parts, lookups, saves, open_cache, model
        self._pool, self._pending = ThreadPoolExecutor(_THREADS, "ultrakv-keep"), threading.Semaphore(_PENDING_MAX)
        self._waiting: list[tuple[RequestState, list[bytes], float]] = []

    def add(self, state: RequestState) -> None:
        """Takes a request whose prompt has just been computed."""
        request, parts = state.request, self._parts
        seconds, tokens = request.kv_transfer_params["ultrakv_keep"], request.kv_transfer_params.get("ultrakv_keep_tokens")
        state.retention = Future()
        if not (type(seconds) in (int, float) and 0 < seconds <= _SECONDS_MAX and (tokens is None or type(tokens) is int)):
            state.retention.set_result("refused; reason=retention_invalid")
        elif not self._pending.acquire(blocking=False):
            state.retention.set_result("refused; reason=retention_unavailable")
        else:
            # Windows and states are saved only at the end of a prompt.
            tokens = len(range(request.num_prompt_tokens)[: None if parts.attachments else tokens])
            loadable = min(state.computed, parts.last_hit(request.num_prompt_tokens) + parts.dropped)
            keys = parts.keys(state.hashed(), min(loadable, math.ceil(tokens / parts.block_tokens)))
            # A prompt without a whole block is refused by the node, which also tells the gateway.
            self._waiting.append((state, keys or [b"\0"], seconds))

    def start_saved(self) -> None:
        waiting, self._waiting = self._waiting, []
        for state, keys, seconds in waiting:
            is_saving = self._saves.stored_at(state.adapter, len(keys) - 1, keys[-1]) == math.inf
            if is_saving or not self._lookups.has_names(state.adapter, state.names_step):
                self._waiting.append((state, keys, seconds))
            else:
                state.retention = self._pool.submit(self._keep, self._lookups.ranges(state.adapter, state.scope), keys, seconds)
                state.retention.add_done_callback(lambda _: self._pending.release())

    def _keep(self, ranges: Chains, keys: list[bytes], seconds: float) -> str:
        chains = [(self._open(name), self._parts.attachments if name is chains[0] else ()) for chains in ranges for name in chains]
        for number, (cache, attachments) in enumerate(chains):
            try:
                cache.keep(keys, seconds, attachments, count_as=self._model, is_partial=number + 1 < len(chains))
            except UltraKVError as error:
                return f"refused; reason={error.code}"
        return f"kept; tokens={len(keys) * self._parts.block_tokens}; ttl={seconds}" if chains else "refused; reason=retention_not_cached"

    def close(self) -> None:
        self._pool.shutdown(cancel_futures=True)
