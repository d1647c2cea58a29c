"""The requests that wait for pages: when to look them up, and how much each should load.

A result ages while its request waits, so lookups run only a little ahead of the queue, and are
repeated when its turn comes. Requests keep their order: those behind one that waits for its
lookup wait too.
"""

from __future__ import annotations

import itertools
import math
from time import monotonic

from ._catalog import Catalog
from ._components import Components
from ._costs import Costs, Situation
from ._health import Health
from ._holds import Holds
from ._lookups import Hit, Lookup, Lookups, Query
from ._names import Scope
from ._release import skips_loads
from ._requests import Awaited, RequestState, Skip, Waiting
from ._saves import Saves
from ._stats import Counters
from ._vllm_config import VllmConfig

# A step waits this long in total for lookups, and its spare time, before it defers their requests.
_LOOKUP_WAIT_SECONDS = 0.003
# Lookups run ahead by the requests that one step could take, within these limits.
_AHEAD_MIN = 8
_AHEAD_MAX = 64
# The prefixes of this many requests at the head of the queue are prefetched. More could evict
# each other before they are used.
_PREFETCHED_MAX = 16
# A result is fresh in the step after its lookup, and for this long. A whole hit in memory can
# only shrink, and its load would show that.
_FRESH_SECONDS = 0.2
_FRESH_HIT_SECONDS = 2.0


class Queue:
    def __init__(
        self,
        config: VllmConfig,
        timeout: float,
        components: Components,
        catalog: Catalog,
        lookups: Lookups,
        saves: Saves,
        holds: Holds,
        costs: Costs,
        health: Health,
        counters: Counters,
    ) -> None:
        self._timeout = timeout
        self._components = components
        self._catalog = catalog
        self._lookups = lookups
        self._saves = saves
        self._holds = holds
        self._costs = costs
        self._health = health
        self._counters = counters
        self._size = components.block_tokens
        self._model = config.model_config.served_model_name
        self._has_own_cache = config.cache_config.enable_prefix_caching
        self._step_tokens = config.scheduler_config.max_num_batched_tokens
        # Requests that have no pages yet, oldest first, and those that compute.
        self._waiting: dict[str, RequestState] = {}
        self._running: set[str] = set()
        # vLLM's keys of the loads in progress.
        self.loading: dict[str, list[bytes]] = {}
        # The requests whose prompts are being loaded or computed.
        self.prefilling: dict[str, RequestState] = {}
        self._step = 0
        self._admitted = 0
        self._wait_left = _LOOKUP_WAIT_SECONDS
        # The tokens of each request that waits for a lookup in this step.
        self._deferred: list[int] = []
        # Requests beyond those. They must get no pages, which ends vLLM's walk through its queue.
        self.refused: set[str] = set()

    def add(self, state: RequestState) -> None:
        self._waiting[state.request.request_id] = state

    def remove(self, request_id: str) -> None:
        self._waiting.pop(request_id, None)
        self._running.discard(request_id)
        self.prefilling.pop(request_id, None)

    def has_running(self) -> bool:
        return bool(self._running)

    def matched_tokens(self, state: RequestState) -> int | None:
        """Cached tokens beyond those of vLLM's own cache, or `None` if the request must wait."""
        self._running.discard(state.request.request_id)
        if self._deferred:
            return self._defer(state)
        waiting = state.waiting
        waiting.skipped = self._obstacle() if self._wants_load(state) else None
        if waiting.skipped or not self._wants_load(state):
            return 0
        last = self._reach(state)
        situation = self._situation(state)
        # Not even a whole hit over an infinitely quick link would pay.
        if not self._costs.pays(state.local, last, 0.0, situation):
            waiting.skipped = Skip.SHORT
            return 0
        if not self._is_ready(state):
            return None if self._may_wait(state, Awaited.NAMES, self._timeout) else 0
        lookup = self._refresh(state, situation)
        began = monotonic()
        is_done = lookup.is_done(self._wait_left + self._costs.spare_seconds())
        self._wait_left -= monotonic() - began
        if is_done:
            return self._tokens_to_load(state, lookup, situation)
        if self._costs.should_await_lookup(state.local, last, situation):
            return self._defer(state)
        is_near = self._costs.pays(state.local, last, self._costs.round_trip(), situation)
        waiting.skipped = Skip.SHORT if is_near else Skip.SLOW
        return 0

    def _defer(self, state: RequestState) -> int | None:
        deferred = self._deferred
        if len(deferred) >= (_AHEAD_MAX if sum(deferred) < self._step_tokens else _AHEAD_MIN):
            self.refused.add(state.request.request_id)
            return 0
        deferred.append(state.request.num_tokens - state.local * self._size)
        if self._can_look_up(state):
            self._refresh(state)
        return None

    def _tokens_to_load(
        self, state: RequestState, lookup: Lookup, situation: Situation
    ) -> int | None:
        request = state.request
        hit = self._hit(state, lookup)
        state.waiting.hit = hit
        keeps_forks = self._components.attachments and not self._components.has_wrong_states
        if keeps_forks and hit.cached > state.local:
            # Prompts diverge here, so vLLM keeps the window and the state, and the next prompt
            # that diverges here can hit.
            boundary = hit.cached * self._size
            request.shared_prefix_boundary = max(request.shared_prefix_boundary, boundary)
        if self._waits_for_load(state, hit, situation) or self._waits_for_save(state, lookup, hit):
            return None
        if hit.end == state.local:
            return 0
        if not self._costs.pays(state.local, hit.end, 0.0, situation):
            state.waiting.skipped = Skip.SHORT
            return 0
        if hit.disk:
            hit = self._paying_prefix(state, lookup, hit, situation)
            state.waiting.hit = hit
            if hit.end == state.local:
                return 0
        if not hit.disk and not self._costs.should_load(state.local, hit.end, situation):
            state.waiting.skipped = Skip.SLOW
            return self._costs.trial_blocks(state.local, hit.end, situation) * self._size
        if self._waits_for_pages(state, hit):
            return None
        return self._components.tokens(hit.end - state.local)

    def _paying_prefix(
        self, state: RequestState, lookup: Lookup, hit: Hit, situation: Situation
    ) -> Hit:
        """The whole hit if the part that needs a disk pays, and otherwise the part before."""
        last = self._last_hit(state)
        prefix = self._lookups.longest_hit(lookup, state.local, last, with_disk=False)
        starts = (int(prefix.end), state.local)
        if all(self._costs.should_load(it, hit.end, situation, hit.disk) for it in starts):
            return hit
        state.waiting.skipped = Skip.DISK
        return prefix

    def _situation(self, state: RequestState) -> Situation:
        own = state.request.num_tokens - state.local * self._size
        # How much of the others is in vLLM's own cache is not known yet. None counts for more
        # than this request.
        others = itertools.islice(self._waiting.values(), _AHEAD_MAX)
        behind = sum([min(it.request.num_tokens, own) for it in others if it is not state])
        backlog = min(behind, max(own + behind - self._step_tokens, 0))
        has_prompts = behind > 0 or not self._running.isdisjoint(self.prefilling)
        return Situation(self.has_running(), has_prompts, backlog)

    def _waits_for_load(self, state: RequestState, hit: Hit, situation: Situation) -> bool:
        if hit.end == state.local:
            return False
        must_wait = self._costs.must_time_link() or self._is_being_loaded(state, hit, situation)
        if not must_wait:
            return False
        seconds = max(self._timeout, self._costs.load_limit(state.local, hit.end))
        return self._may_wait(state, Awaited.LOAD, seconds)

    def _waits_for_pages(self, state: RequestState, hit: Hit) -> bool:
        began = monotonic()
        wait_seconds = self._wait_left + self._costs.spare_seconds()
        are_saved = self._holds.are_saved(math.ceil(hit.end) - state.local, wait_seconds)
        self._wait_left -= monotonic() - began
        seconds = self._costs.late_wait_seconds(state.local, hit.end)
        return not are_saved and self._may_wait(state, Awaited.PAGES, seconds)

    def _is_being_loaded(self, state: RequestState, hit: Hit, situation: Situation) -> bool:
        """Whether another load will put the prefix, or a usable part, into vLLM's own cache."""
        if not self.loading or not self._has_own_cache:
            return False
        end = int(hit.end)

        def is_useful(keys: list[bytes], at: int) -> bool:
            if self._components.attachments:
                return keys[-1] == self._components.key(state.request, end - 1)
            return keys[at : at + 1] == [self._components.key(state.request, at)]

        for request_id, keys in self.loading.items():
            seconds = self._costs.disk_seconds_left(request_id)
            if seconds is None:
                is_awaited = is_useful(keys, state.local + self._components.dropped)
            else:
                # A load from disk can be long, so it must bring the whole hit, and in time.
                is_quick = self._costs.pays(state.local, end, seconds, situation)
                is_awaited = hit.disk is not None and is_quick and is_useful(keys, end - 1)
            if is_awaited:
                return True
        return False

    def _waits_for_save(self, state: RequestState, lookup: Lookup, hit: Hit) -> bool:
        may_wait = lookup.complete(hit.division) and self._health.may_wait_for_saves()
        if not may_wait or self._stored_at(state, hit) < math.inf:
            state.waiting.since.pop(Awaited.SAVE, None)
            return False
        if self._may_wait(
            state, Awaited.SAVE, self._costs.save_limit(state.local, self._last_hit(state))
        ):
            return True
        self._health.stop_waiting_for_saves()
        return False

    def _stored_at(self, state: RequestState, hit: Hit) -> float:
        """When this engine stored the next block that the request lacks.

        That is infinity if it is about to, and 0 if it has not recently.
        """
        components = self._components
        last = self._last_hit(state)
        if hit.end >= last:
            return 0.0
        block = min(max(hit.cached, state.local), last - 1) + components.dropped
        key = components.key(state.hashed(), block)
        # vLLM's own cache would give those pages to this request.
        for other in () if self._has_own_cache else self.prefilling.values():
            is_alike = other is not state and other.may_save and other.adapter == state.adapter
            if is_alike and components.key(other.hashed(), block) == key:
                return math.inf
        return self._saves.stored_at(state.adapter, block, key)

    def _may_wait(self, state: RequestState, cause: Awaited, seconds: float) -> bool:
        now = monotonic()
        since = state.waiting.since.setdefault(cause, now)
        return now < since + seconds

    def _last_hit(self, state: RequestState) -> int:
        return self._components.last_hit(state.request.num_tokens)

    def _reach(self, state: RequestState) -> float:
        return self._components.reach(state.request.num_tokens)

    def _hit(self, state: RequestState, lookup: Lookup) -> Hit:
        hit = self._lookups.longest_hit(lookup, state.local, self._last_hit(state))
        if hit.division and hit.division != lookup.query.division:
            self._catalog.found_in(hit.division)
        return hit

    def _wants_load(self, state: RequestState) -> bool:
        # vLLM repeats the lookup after a failed load. A retry could fail forever.
        is_retry = state.admitted == state.request.num_preemptions
        may_load = state.may_load and not is_retry and not skips_loads(state.request)
        return may_load and self._reach(state) > state.local

    def _obstacle(self) -> Skip | None:
        if self._health.down.is_open():
            return Skip.DOWN
        return Skip.SLOW if self._health.slow.is_open() else None

    def _is_ready(self, state: RequestState) -> bool:
        return self._catalog.has_names(state.adapter, state.names_step) and state.name_media()

    def _can_look_up(self, state: RequestState) -> bool:
        return self._wants_load(state) and not self._obstacle() and self._is_ready(state)

    def _query(self, state: RequestState) -> Query:
        keys = state.prompt().lookup_keys(self._last_hit(state) + self._components.dropped)
        tails = self._components.tails(state.hashed(), state.request.num_tokens)
        return Query(keys, state.adapter, state.scope, self._catalog.own, tails=tails)

    def _counted(self, state: RequestState, query: Query, *, is_too_slow: bool) -> Query:
        scope = query.scope._replace(
            is_too_slow=is_too_slow,
            is_reported=True,
            local_blocks=state.local,
            tail_tokens=state.request.num_tokens - len(query.keys) * self._size,
        )
        return query._replace(count_as=self._model, scope=scope, is_turn=True)

    def _is_fresh(self, state: RequestState, lookup: Lookup) -> bool:
        if not lookup.is_done():
            state.waiting.lookup_step = self._step
            return True
        hit = self._hit(state, lookup)
        if lookup.began < self._stored_at(state, hit) < math.inf:
            return False
        is_settled = hit.end >= self._reach(state) and not hit.disk
        seconds = _FRESH_HIT_SECONDS if is_settled else _FRESH_SECONDS
        return self._step <= state.waiting.lookup_step + 1 or monotonic() < lookup.ended + seconds

    def _refresh(
        self, state: RequestState, turn: Situation | None = None, *, prefetch: bool = False
    ) -> Lookup:
        """The request's lookup, or a new one if that is stale. `turn` is set if it is next."""
        waiting = state.waiting
        if waiting.lookup and self._is_fresh(state, waiting.lookup):
            return waiting.lookup
        others = tuple(self._catalog.divisions_to_search())
        query = self._query(state)._replace(others=others, prefetch=prefetch, is_for_load=True)
        # An early result, or one that another division may beat, is counted at admission.
        if turn and not others and not waiting.is_counted:
            pays = self._costs.should_load(state.local, self._reach(state), turn)
            query = self._counted(state, query, is_too_slow=not pays)
            waiting.is_counted = True
        waiting.is_prefetched |= prefetch
        waiting.lookup = self._lookups.start(query, is_awaited=True)
        waiting.lookup_step = self._step
        return waiting.lookup

    def admit(self, state: RequestState, end: float) -> Waiting:
        """Notes that a request has got pages, for a hit of `end` blocks.

        Returns what it learned.
        """
        request_id = state.request.request_id
        waiting = state.waiting
        state.waiting = Waiting()
        is_new = request_id in self._waiting
        if is_new:
            del self._waiting[request_id]
            self._admitted += 1
        if end == state.local:
            self._running.add(request_id)
        self.prefilling[request_id] = state
        if waiting.skipped or waiting.lookup:
            self._count(state, waiting, end)
        elif is_new and state.local:
            waiting.lookup = self._report_hit(state)
        return waiting

    def _report_hit(self, state: RequestState) -> Lookup | None:
        """Has a hit in vLLM's own cache count as a use, for a request that needed no lookup."""
        is_cached = state.may_load or state.may_save
        if not is_cached or self._health.down.is_open() or not self._is_ready(state):
            return None
        query = self._query(state)
        scope = Scope(query.scope.cache_salt, local_blocks=state.local)
        return self._lookups.start(query._replace(scope=scope, is_turn=True), is_awaited=False)

    def _count(self, state: RequestState, waiting: Waiting, end: float) -> None:
        """Adds an admitted request to the statistics of the engine and of the nodes."""
        if waiting.skipped:
            self._counters.skip(waiting.skipped.value)
        else:
            self._counters.add(missed_tokens=max(0, self._last_hit(state) - int(end)) * self._size)
        if waiting.skipped is Skip.SLOW and waiting.hit:
            self._costs.declined_load()
        if waiting.is_counted or waiting.skipped is Skip.DOWN or not self._is_ready(state):
            return
        query = self._counted(state, self._query(state), is_too_slow=waiting.skipped is not None)
        if waiting.hit:
            query = query._replace(division=waiting.hit.division)
        lookup = self._lookups.start(query, is_awaited=False)
        if not waiting.hit:
            waiting.lookup = lookup

    def end_step(self, *, is_idle: bool) -> None:
        """Looks up as many requests as this step has admitted, and prefetches for the first."""
        self._step += 1
        ahead = max(_PREFETCHED_MAX, min(self._admitted, _AHEAD_MAX))
        for position, state in enumerate(itertools.islice(self._waiting.values(), ahead)):
            waiting = state.waiting
            is_next = position < self._admitted
            is_about_to_load = is_idle and waiting.lookup is not None
            prefetch = (
                position < _PREFETCHED_MAX and not waiting.is_prefetched and not is_about_to_load
            )
            if not (is_next or prefetch) or not self._can_look_up(state):
                continue
            lookup = self._refresh(state, prefetch=prefetch)
            if prefetch and not waiting.is_prefetched and lookup.is_done():
                self._prefetch(state, self._hit(state, lookup))
        self._admitted = 0
        self._deferred.clear()
        self.refused.clear()
        self._wait_left = _LOOKUP_WAIT_SECONDS

    def _prefetch(self, state: RequestState, hit: Hit) -> None:
        state.waiting.is_prefetched = True
        if hit.end > state.local:
            query = self._query(state)._replace(division=hit.division, prefetch=True)
            self._lookups.start(query, is_awaited=False)
