"""The requests that wait for pages: when to look them up, and how much each should load.

A result ages while its request waits, so lookups run only a little ahead of the queue, and are repeated when its turn comes.
Requests keep their order: those behind one that waits for its lookup wait too.
"""

from __future__ import annotations

import itertools
import math
from time import monotonic
from typing import Any

from ._health import Health
from ._lookups import Lookups
from ._parts import Parts
from ._release import skips_loads
from ._requests import RequestState
from ._saves import Saves
from ._stats import Counters

# A step waits this long in total for lookups, before it defers their requests.
_LOOKUP_WAIT_SECONDS = 0.003
# Lookups run ahead by the requests that one step could take, within these limits.
_AHEAD_MIN, _AHEAD_MAX = 8, 64
# The prefixes of this many requests at the head of the queue are prefetched. More could evict each other before they are used.
_PREFETCHED_MAX = 16
# A result is fresh in the step after its lookup, and for this long. A whole hit can only shrink, and its load would show that.
_FRESH_SECONDS, _FRESH_HIT_SECONDS = 0.2, 2.0


class Queue:
    def __init__(
        self, config: Any, timeout: float, parts: Parts, lookups: Lookups, saves: Saves, health: Health, counters: Counters
    ) -> None:
        self._timeout, self._parts, self._lookups, self._saves = timeout, parts, lookups, saves
        self._health, self._counters, self._size = health, counters, parts.block_tokens
        self._model, self._has_own_cache = config.model_config.served_model_name, config.cache_config.enable_prefix_caching
        self._step_tokens = config.scheduler_config.max_num_batched_tokens
        # Requests that have no pages yet, oldest first.
        self._waiting: dict[str, RequestState] = {}
        # vLLM's keys of the loads in progress, and the requests whose prompts are being computed and will be saved.
        self.loading: dict[str, list[bytes]] = {}
        self.prefilling: dict[str, RequestState] = {}
        self._step = self._admitted = 0
        self._wait_left = _LOOKUP_WAIT_SECONDS
        # The tokens of each request that waits for a lookup in this step.
        self._deferred: list[int] = []
        # Requests beyond those. They must get no pages, which ends vLLM's walk through its queue.
        self.refused: set[str] = set()

    def add(self, state: RequestState) -> None:
        self._waiting[state.request.request_id] = state

    def remove(self, request_id: str) -> None:
        self._waiting.pop(request_id, None)
        self.prefilling.pop(request_id, None)

    def _wants_load(self, state: RequestState) -> bool:
        request = state.request
        # vLLM repeats the lookup after a failed load. A retry could fail forever.
        is_retry = state.admitted == request.num_preemptions
        return state.may_load and self._parts.last_hit(request.num_tokens) > state.local and not skips_loads(request) and not is_retry

    def _obstacle(self) -> str | None:
        return "loads_skipped_down" if self._health.down.is_open() else "loads_skipped_slow" if self._health.slow.is_open() else None

    def _is_ready(self, state: RequestState) -> bool:
        return self._lookups.has_names(state.adapter, state.names_step) and state.name_media()

    def _can_look_up(self, state: RequestState) -> bool:
        return self._wants_load(state) and not self._obstacle() and self._is_ready(state)

    def _keys(self, state: RequestState) -> list[bytes]:
        return self._parts.keys(state.hashed(), self._parts.last_hit(state.request.num_tokens) + self._parts.dropped)

    def _hit(self, state: RequestState, matches: list[Any]) -> tuple[int, int]:
        """The cached blocks of the chains, and the end of the longest hit."""
        last = self._parts.last_hit(state.request.num_tokens)
        cached = min(min((match.blocks for match in matches), default=0) - self._parts.dropped, last)
        return cached, self._lookups.longest_hit(matches, state.local, cached)

    def _stored_at(self, state: RequestState, cached: int, end: int) -> float:
        """When this engine stored the next block that the request lacks: infinity if it is about to, and 0 if it has not recently."""
        parts, last = self._parts, self._parts.last_hit(state.request.num_tokens)
        if end >= last:
            return 0.0
        block = min(max(cached, state.local), last - 1) + parts.dropped
        key = parts.key(state.hashed(), block)
        others = (other for other in self.prefilling.values() if other is not state and other.adapter == state.adapter)
        if any(parts.key(other.hashed(), block) == key for other in others):
            return math.inf
        return self._saves.stored_at(state.adapter, block, key)

    def _is_fresh(self, state: RequestState) -> bool:
        if state.lookup is None:
            return False
        if (matches := state.lookup.matches()) is None:
            state.lookup_step = self._step
            return True
        cached, end = self._hit(state, matches)
        if state.lookup.began < self._stored_at(state, cached, end) < math.inf:
            return False
        seconds = _FRESH_HIT_SECONDS if end >= self._parts.last_hit(state.request.num_tokens) else _FRESH_SECONDS
        return self._step <= state.lookup_step + 1 or monotonic() < state.lookup.ended + seconds

    def _refresh(self, state: RequestState) -> None:
        if self._is_fresh(state):
            return
        # Further back the result would be an early one, so those requests are counted when they are admitted.
        counts = not state.is_counted and next(iter(self._waiting.values()), None) is state
        state.is_counted |= counts
        state.lookup = self._lookups.start(self._keys(state), state.adapter, state.scope, self._model if counts else None)
        state.lookup_step = self._step

    def _may_wait(self, state: RequestState, cause: str, seconds: float) -> bool:
        return monotonic() < state.waiting_since.setdefault(cause, monotonic()) + seconds

    def matched_tokens(self, state: RequestState) -> int | None:
        """Cached tokens beyond those of vLLM's own cache, or `None` if the request must wait."""
        request, deferred = state.request, self._deferred
        tokens = request.num_tokens - state.local * self._size
        if len(deferred) >= (_AHEAD_MAX if sum(deferred) < self._step_tokens else _AHEAD_MIN):
            self.refused.add(request.request_id)
            return 0
        if deferred:
            deferred.append(tokens)
            if self._can_look_up(state):
                self._refresh(state)
            return None
        state.skipped = self._obstacle() if self._wants_load(state) else None
        if state.skipped or not self._wants_load(state):
            return 0
        if not self._is_ready(state):
            return None if self._may_wait(state, "names", self._timeout) else 0
        self._refresh(state)
        assert state.lookup
        began = monotonic()
        matches = state.lookup.matches(max(self._wait_left, 0))
        self._wait_left -= monotonic() - began
        if matches is None and not self._health.is_near(tokens):
            state.skipped = "loads_skipped_slow"
            return 0
        if matches is None:
            deferred.append(tokens)
            return None
        cached, end = self._hit(state, matches)
        state.cached = max(cached, 0)
        if self._parts.attachments and cached > state.local:
            # Prompts diverge here, so vLLM keeps the window and the state, and the next prompt that diverges here can hit.
            request.shared_prefix_boundary = max(request.shared_prefix_boundary, cached * self._size)
        if end > state.local and self._is_being_loaded(state, end) and self._may_wait(state, "load", self._timeout):
            return None
        if not matches or not self._health.may_wait_for_saves() or self._stored_at(state, cached, end) < math.inf:
            state.waiting_since.pop("save", None)
        elif self._may_wait(state, "save", self._health.time_limit(tokens)):
            return None
        else:
            self._health.stop_waiting_for_saves()
        return (end - state.local) * self._size

    def _is_being_loaded(self, state: RequestState, end: int) -> bool:
        """Whether another request's load will put the prefix, or a usable part of it, into vLLM's own cache."""
        if not self.loading or not self._has_own_cache:
            return False
        if self._parts.attachments:
            return any(keys[-1] == self._parts.key(state.request, end - 1) for keys in self.loading.values())
        at = state.local + self._parts.dropped
        return any(keys[at : at + 1] == [self._parts.key(state.request, at)] for keys in self.loading.values())

    def admit(self, state: RequestState, end: int) -> None:
        """Notes that a request has got pages, for a hit of `end` blocks."""
        request = state.request
        self._admitted += self._waiting.pop(request.request_id, None) is not None
        if state.skipped:
            self._counters.skip(state.skipped)
            if state.skipped == "loads_skipped_slow" and not state.is_counted and self._is_ready(state):
                self._lookups.count(self._keys(state), state.adapter, state.scope._replace(is_too_slow=True), self._model)
        elif state.lookup:
            self._counters.add(missed_tokens=max(0, self._parts.last_hit(request.num_tokens) - end) * self._size)
            if not state.is_counted:
                self._lookups.count(self._keys(state), state.adapter, state.scope, self._model)
        state.lookup, state.skipped, state.waiting_since, state.is_counted = None, None, {}, False
        # vLLM's own cache would give the pages to the next request.
        if state.may_save and not self._has_own_cache:
            self.prefilling[request.request_id] = state

    def end_step(self, *, is_idle: bool) -> None:
        """Looks up as many requests as this step has admitted, and starts to bring up the prefixes of those that must wait longer."""
        self._step += 1
        for position, state in enumerate(itertools.islice(self._waiting.values(), max(_PREFETCHED_MAX, min(self._admitted, _AHEAD_MAX)))):
            is_next = position < self._admitted
            prefetches = position < _PREFETCHED_MAX and not state.is_prefetched and not (is_idle and state.lookup)
            if (is_next or prefetches) and self._can_look_up(state):
                if is_next:
                    self._refresh(state)
                if prefetches:
                    state.is_prefetched = True
                    self._lookups.start(self._keys(state), state.adapter, state.scope, prefetch=True)
        self._admitted, self._deferred, self.refused, self._wait_left = 0, [], set(), _LOOKUP_WAIT_SECONDS
