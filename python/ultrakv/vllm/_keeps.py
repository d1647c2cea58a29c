"""Has the cluster keep the prompts of requests that ask for it, once they are saved."""

from __future__ import annotations

import math
import threading
from concurrent.futures import Future, ThreadPoolExecutor

from ..errors import UltraKVError
from ._catalog import Catalog
from ._components import Components
from ._lookups import OpenCache
from ._names import Name, Scope
from ._requests import RequestState
from ._saves import Saves

_THREADS = 4
_PENDING_MAX = 1024
_SECONDS_MAX = 24 * 3600


class Keeps:
    def __init__(
        self,
        components: Components,
        catalog: Catalog,
        saves: Saves,
        open_cache: OpenCache,
        model: str,
    ) -> None:
        self._components = components
        self._catalog = catalog
        self._saves = saves
        self._open = open_cache
        self._model = model
        self._pool = ThreadPoolExecutor(_THREADS, "ultrakv-keep")
        self._pending = threading.Semaphore(_PENDING_MAX)
        self._waiting: list[tuple[RequestState, list[bytes], float]] = []

    def add(self, state: RequestState) -> None:
        """Takes a request whose prompt has just been computed."""
        request = state.request
        components = self._components
        parameters = request.kv_transfer_params or {}
        seconds = parameters["ultrakv_keep"]
        tokens = parameters.get("ultrakv_keep_tokens")
        state.retention = Future()
        if not (
            type(seconds) in (int, float)
            and 0 < seconds <= _SECONDS_MAX
            and (tokens is None or type(tokens) is int)
        ):
            state.retention.set_result("refused; reason=retention_invalid")
        elif not self._pending.acquire(blocking=False):
            state.retention.set_result("refused; reason=retention_unavailable")
        else:
            # Windows and states are saved only at the end of a prompt.
            tokens = len(
                range(request.num_prompt_tokens)[: None if components.attachments else tokens]
            )
            loadable = min(
                state.computed, components.last_hit(request.num_prompt_tokens) + components.dropped
            )
            keys = components.keys(
                state.hashed(), min(loadable, math.ceil(tokens / components.block_tokens))
            )
            # A prompt without a whole block is refused by the node, which also tells the gateway.
            self._waiting.append((state, keys or [b"\0"], seconds))

    def start_saved(self) -> None:
        waiting = self._waiting
        self._waiting = []
        for state, keys, seconds in waiting:
            is_saving = self._saves.stored_at(state.adapter, len(keys) - 1, keys[-1]) == math.inf
            if is_saving or not self._catalog.has_names(state.adapter, state.names_step):
                self._waiting.append((state, keys, seconds))
            else:
                chains = self._catalog.chains(state.adapter)
                state.retention = self._pool.submit(self._keep, chains, state.scope, keys, seconds)
                state.retention.add_done_callback(lambda _: self._pending.release())

    def _keep(self, chains: list[Name], scope: Scope, keys: list[bytes], seconds: float) -> str:
        for number, name in enumerate(chains):
            cache = self._open(name, scope)
            attachments = self._components.attachments if name.has_attachments else ()
            try:
                cache.keep(
                    keys,
                    seconds,
                    attachments,
                    count_as=self._model,
                    is_partial=number + 1 < len(chains),
                )
            except UltraKVError as error:
                return f"refused; reason={error.code}"
        return (
            f"kept; tokens={len(keys) * self._components.block_tokens}; ttl={seconds}"
            if chains
            else "refused; reason=retention_not_cached"
        )

    def close(self) -> None:
        self._pool.shutdown(cancel_futures=True)
