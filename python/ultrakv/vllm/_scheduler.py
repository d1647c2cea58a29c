"""The scheduler's half of the connector: decides what to load and what to save."""

from __future__ import annotations

import itertools
import logging
from concurrent.futures import Future, wait
from dataclasses import dataclass
from time import monotonic
from typing import Any

from ..client import Namespace
from ..errors import UltraKVError
from ._messages import Step, Transfer

logger = logging.getLogger("vllm.ultrakv")

# A step waits this long in total for lookups, before it defers their requests.
_LOOKUP_WAIT_SECONDS = 0.003


@dataclass
class _RequestState:
    request: Any
    lookups: list[Future[int]] | None = None
    lookup_deadline: float = 0.0
    # Blocks that vLLM's own prefix cache had at the last lookup.
    local: int = 0
    # `num_preemptions` when pages were last allocated.
    admitted: int = -1
    # Whole blocks that are computed, and those that were handed to a save.
    computed: int = 0
    saved: int = 0


@dataclass
class _Save:
    pages: list[Any]
    workers_left: int


class Scheduler:
    def __init__(self, block_tokens: int, lookup_timeout: float) -> None:
        self._block_tokens = block_tokens
        self._lookup_timeout = lookup_timeout
        # One namespace for each distinct shard of the K/V cache.
        self.caches: list[Namespace] = []
        self.workers = 0
        self.loads_enabled = self.saves_enabled = self.media_enabled = True
        self.pool: Any = None
        self._requests: dict[str, _RequestState] = {}
        self._saves: dict[int, _Save] = {}
        self._numbers = itertools.count()
        self._step = Step()
        self._wait_left = _LOOKUP_WAIT_SECONDS

    def _state(self, request: Any) -> _RequestState:
        if request.request_id not in self._requests:
            self._requests[request.request_id] = _RequestState(request)
        return self._requests[request.request_id]

    def _is_cacheable(self, request: Any) -> bool:
        return bool(self.caches) and (self.media_enabled or not request.mm_features)

    def matched_tokens(self, request: Any, local_tokens: int) -> int | None:
        """Cached tokens beyond `local_tokens`, or `None` while the lookup runs."""
        state = self._state(request)
        state.local = local_tokens // self._block_tokens
        # vLLM must compute the last token itself, to sample the next.
        wanted = (request.num_tokens - 1) // self._block_tokens
        if (
            wanted <= state.local
            or not (self.loads_enabled and self._is_cacheable(request))
            or request.skip_reading_prefix_cache
            # vLLM asks again after a failed load. A retry could fail forever.
            or state.admitted == request.num_preemptions
        ):
            return 0
        try:
            cached = self._lookup(state, wanted)
        except UltraKVError as error:
            logger.warning("A lookup in UltraKV failed: %s", error)
            state.lookups = []
            return 0
        if cached is None:
            return None
        return max(0, cached - state.local) * self._block_tokens

    def _lookup(self, state: _RequestState, wanted: int) -> int | None:
        if state.lookups is None:
            keys, timeout = state.request.block_hashes[:wanted], self._lookup_timeout
            state.lookup_deadline = monotonic() + timeout
            state.lookups = [c.lookup_async(keys, timeout=timeout) for c in self.caches]
        began = monotonic()
        pending = wait(state.lookups, max(self._wait_left, 0)).not_done
        self._wait_left -= monotonic() - began
        if pending:
            return None if monotonic() < state.lookup_deadline else 0
        return min((lookup.result() for lookup in state.lookups), default=0)

    def allocated(self, request: Any, blocks: Any, external_tokens: int) -> None:
        state = self._state(request)
        state.lookups, state.admitted = None, request.num_preemptions
        state.computed = 0
        if external_tokens:
            end = state.local + external_tokens // self._block_tokens
            pages = blocks.get_block_ids()[0][state.local : end]
            load = Transfer(request.block_hashes[:end], pages, state.local)
            self._step.loads[request.request_id] = load

    def build_step(self, output: Any) -> Step:
        # A request is not scheduled while it loads, and vLLM recomputes what failed
        # to load. So the pages of a scheduled request are valid after the step.
        for request_id, tokens in output.num_scheduled_tokens.items():
            state = self._requests[request_id]
            request = state.request
            # Speculative tokens have no hash until they are accepted.
            state.computed = min((request.num_computed_tokens + tokens) // self._block_tokens, len(request.block_hashes))
            # Generated blocks are saved together, when the request finishes.
            in_prompt = request.num_computed_tokens < request.num_prompt_tokens
            if in_prompt and state.computed > state.saved:
                pages = output.kv_connector_block_state.get_block_ids(request_id)[0]
                self._save(state, pages)
        step, self._step = self._step, Step()
        step.is_idle = not output.num_scheduled_tokens
        self._wait_left = _LOOKUP_WAIT_SECONDS
        return step

    def finished(self, request: Any, pages: list[int]) -> None:
        state = self._requests.pop(request.request_id, None)
        if state is not None and min(state.computed, len(pages)) > state.saved:
            self._save(state, pages)

    def _save(self, state: _RequestState, pages: list[int]) -> None:
        """Saves the chain from block 0, which also fills holes in the cache.

        A reference keeps the pages from being reused, even if their request finishes
        or is preempted. Saves are skipped while they hold half of all pages.
        """
        if not (self.saves_enabled and self._is_cacheable(state.request)):
            return
        held = {page.block_id for save in self._saves.values() for page in save.pages}
        pages = pages[: state.computed]
        if 2 * len(held.difference(pages)) > len(self.pool.blocks):
            return
        number = next(self._numbers)
        self._saves[number] = _Save([self.pool.blocks[p] for p in pages], self.workers)
        self.pool.touch(self._saves[number].pages)
        keys = state.request.block_hashes[: len(pages)]
        self._step.saves[number] = Transfer(keys, pages)
        state.saved = len(pages)

    def saves_finished(self, numbers: list[int]) -> None:
        for number in numbers:
            save = self._saves[number]
            save.workers_left -= 1
            if not save.workers_left:
                del self._saves[number]
                self.pool.free_blocks(reversed(save.pages))

    def has_saves(self) -> bool:
        return bool(self._saves)

    def saves_will_free_pages(self) -> bool:
        return any(save.pages[-1].ref_cnt == 1 for save in self._saves.values())
