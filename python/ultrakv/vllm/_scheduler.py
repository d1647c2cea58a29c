"""The scheduler's half of the connector: follows requests through their steps, and decides what to save.

vLLM's own prefix cache can hold pages that earlier weights computed. So each page and request has the earliest step on whose results
it depends, and a worker refuses to save what is older than its weights.
"""

from __future__ import annotations

import functools
import heapq
import itertools
from collections.abc import Callable, Iterable
from typing import Any

from ..client import Namespace
from ._config import Options, hashes_cover_media
from ._events import Events
from ._health import Health
from ._keeps import Keeps
from ._lookups import Lookups
from ._media import Media
from ._messages import Name, Run, Scope, Step, Transfer, adapter_id
from ._parts import Parts
from ._queue import Queue
from ._requests import SUSPECT, RequestState, save_options, scope_of
from ._saves import Saves
from ._stats import Counters

# When pages run out, this share of the running requests, and at least this many, are taken to be the next that vLLM preempts.
_VICTIMS_SHARE, _VICTIMS_MIN = 1 / 16, 2
# Smaller parts of a prompt are saved with the next, because a save has a fixed cost.
_SAVE_TOKENS_MIN = 1024


class Scheduler:
    def __init__(
        self, config: Any, options: Options, manager: Any, parts: Parts, open_cache: Callable[[Name], Namespace], counters: Counters
    ) -> None:
        self._options, self._manager, self._pool, self._parts, self._counters = options, manager, manager.block_pool, parts, counters
        self._size, workers, transfer = parts.block_tokens, config.parallel_config.world_size, config.kv_transfer_config
        self._is_producer, self._is_consumer = transfer.is_kv_producer, transfer.is_kv_consumer
        self._caches_media, self._speculates = hashes_cover_media(config), bool(config.speculative_config)
        self._retention, self._has_events = manager.kv_cache_config.prefix_cache_retention_interval, manager.enable_kv_cache_events
        token_bytes = sum(spec.page_size_bytes / group.page_tokens for group in parts.groups for spec in group.specs.values())
        self._health, self._media = Health(options, token_bytes, config.device_config.device_type), Media()
        self._lookups = Lookups(parts, open_cache, workers, options.lookup_timeout, self._health, counters)
        self.saves = Saves(self._pool, workers)
        self._queue = Queue(config, options.timeout, parts, self._lookups, self.saves, self._health, counters)
        self.events = Events(parts, manager, open_cache, options.timeout)
        self._keeps = Keeps(parts, self._lookups, self.saves, open_cache, config.model_config.served_model_name)
        self._requests: dict[str, RequestState] = {}
        # Each load in progress, and its tokens.
        self._loads: dict[str, tuple[Transfer, int]] = {}
        # The step that each page depends on, and its adapter.
        self._origins = [(SUSPECT, 0)] * len(self._pool.blocks)
        self._step = Step()
        self._reset_step = 0
        self._allocations = itertools.count()
        self._lacks_pages = False

    def state(self, request: Any) -> RequestState:
        if (state := self._requests.get(request.request_id)) is None:
            # Proxies request one token from the prefiller, and some mark the request.
            is_marked = bool((request.kv_transfer_params or {}).get("do_remote_decode"))
            is_prefill = is_marked or (not self._is_consumer and request.max_tokens == 1)
            is_cacheable, (may_save, ttl) = self._caches_media or not request.mm_features, save_options(request)
            may_load, may_save = is_cacheable and (self._is_consumer or is_prefill), is_cacheable and self._is_producer and may_save
            state = RequestState(request, self._media, may_load, may_save, ttl, is_prefill, scope_of(request))
            self._requests[request.request_id] = state
            if is_cacheable:
                state.name_media()
            self._queue.add(state)
            self._request_names(state)
        return state

    def _request_names(self, state: RequestState) -> None:
        state.names_step, state.lookup, state.waiting_since = self._step.number, None, {}
        self._step.adapters[state.adapter] = state.request.lora_request

    def matched_tokens(self, request: Any, local_tokens: int) -> int | None:
        state = self.state(request)
        self._count_load(state)
        state.local = local_tokens // self._size
        return self._queue.matched_tokens(state)

    def _count_load(self, state: RequestState) -> None:
        if state.loaded:
            state.saved = min(state.loaded, state.request.num_computed_tokens // self._size)
            end = state.restored = max(state.saved, state.local)
            self._counters.add(hit_tokens=(end - state.local) * self._size, missed_tokens=(state.loaded - end) * self._size)
            state.loaded = 0

    def allocate(self, allocate_slots: Callable[..., Any], request: Any, *arguments: Any, **options: Any) -> Any:
        """Also notices when a request must wait for pages, which vLLM tells a connector only about running ones."""
        if request.request_id in self._queue.refused:
            return None
        blocks = allocate_slots(request, *arguments, **options)
        self._lacks_pages |= blocks is None
        return blocks

    def allocated(self, request: Any, tables: Any, external_tokens: int) -> None:
        state, parts = self.state(request), self._parts
        self._count_load(state)
        end = state.local + external_tokens // self._size
        self._queue.admit(state, end)
        state.admitted, state.order, state.computed, state.is_running = request.num_preemptions, next(self._allocations), 0, False
        if not request.num_computed_tokens:
            state.since, state.restored = self._step.number, state.local
        if not external_tokens:
            return
        self._inherit(state, tables)
        runs = []
        for number, part in enumerate(parts.all):
            pages = part.pages(tables, max(state.local, parts.first_needed(part, end)), end)
            # Page 0 stands for those that a draft's window will not read.
            pages = list(itertools.dropwhile(lambda page: not page, pages)) if part.attachment else pages
            runs.append(Run(number, end - len(pages), pages))
        keys, seconds = parts.keys(state.hashed(), end), self._health.time_limit(external_tokens)
        state.loaded, self._queue.loading[request.request_id] = end, parts.keys(request, end)
        load = self._step.loads[request.request_id] = Transfer(keys, runs, request.lora_request, seconds=seconds, scope=state.scope)
        self._loads[request.request_id] = load, external_tokens

    def _inherit(self, state: RequestState, tables: Any) -> None:
        """Passes the origin of the pages from vLLM's own cache on to the request, and to its other pages."""
        cuts = {part.group: state.local * part.stride for part in self._parts.all if part.group is not None}
        for since, adapter in {self._origins[page] for group, cut in cuts.items() for page in tables[group][:cut] if page}:
            state.since = min(state.since, since if adapter == state.adapter else SUSPECT)
        self._mark(state, (tables[group][cut:] for group, cut in cuts.items()))

    def _begin(self, state: RequestState, output: Any) -> list[tuple[int, int, int]]:
        """Finds the origin of a request in its first step. Returns the states of its hit in vLLM's own cache, which vLLM offers once."""
        request, tables = state.request, output.kv_connector_block_state.get_block_ids(state.request.request_id)
        tokens, state.is_running = request.num_computed_tokens, True
        if (others := tokens - state.restored * self._size) > 0:
            if output.has_sync_kv_loads or request.lora_request:
                # Another connector's load may yet fail, and it may take a retrained adapter for the old one.
                state.since = SUSPECT
            else:
                # A hit within a page continues on a copy. More is from another connector, which may have kept it through a reset.
                state.since = min(state.since, self._reset_step if others < self._size and output.kv_cache_block_copies else 0)
        self._inherit(state, tables)
        if not 0 < tokens == state.local * self._size:
            return []
        pages = [(part.group or 0, part.pages(tables, state.local - 1, state.local)[0]) for part in self._parts.all if part.is_state]
        return [(group, page, tokens) for group, page in pages if page]

    def _mark(self, state: RequestState, tables: Iterable[list[int]]) -> None:
        origin = state.since, state.adapter
        for page in itertools.chain.from_iterable(tables):
            self._origins[page] = origin

    def build_step(self, output: Any) -> Step:
        step, blocks, scheduled = self._step, output.kv_connector_block_state, output.num_scheduled_tokens
        for request_id, tables in zip(output.scheduled_cached_reqs.req_ids, output.scheduled_cached_reqs.new_block_ids, strict=True):
            if tables and self._requests[request_id].is_running:
                self._mark(self._requests[request_id], tables)
        loss, victims, prefill_tokens = self._yield_pages(len(scheduled)), self._victims(scheduled), 0
        handover_tokens = 0
        # A request is not scheduled while it loads, and vLLM recomputes what failed
        # to load. So the pages of a scheduled request are valid after the step.
        for request_id, tokens in scheduled.items():
            state = self._requests[request_id]
            request = state.request
            states, end = [] if state.is_running else self._begin(state, output), request.num_computed_tokens + tokens
            # Speculative tokens have no hash until they are accepted.
            state.computed = min(end // self._size, self._parts.hashed_blocks(request))
            in_prompt = request.num_computed_tokens < request.num_prompt_tokens
            prefill_tokens += tokens * in_prompt
            ends_prompt = in_prompt and end >= request.num_prompt_tokens
            if end >= request.num_prompt_tokens:
                self._queue.prefilling.pop(request_id, None)
            if is_handover := ends_prompt and state.is_prefill and self._options.handover:
                handover_tokens += request.num_prompt_tokens
            # With speculation, a generated state can be settled after the step that offers it.
            if in_prompt or not self._speculates:
                states += blocks.boundary_state_offloads.get(request_id, ())
            # Generated blocks are saved together when the request finishes, unless it may lose them before that.
            is_victim, new_tokens = request_id in victims and not in_prompt, (state.computed - state.saved) * self._size
            is_due = is_victim or ends_prompt or (in_prompt and (new_tokens >= _SAVE_TOKENS_MIN or self._parts.attachments))
            if states or is_handover or (is_due and new_tokens > 0):
                ends = self._boundaries(state) | ({state.computed - self._parts.dropped} if is_victim else set())
                seconds = self._health.time_limit(handover_tokens) if is_handover else 0.0
                self._save(state, blocks.get_block_ids(request_id), ends, states, seconds)
            if ends_prompt and state.scope.will_keep and state.retention is None:
                self._keeps.add(state)
        total, step.is_idle = sum(scheduled.values()), not scheduled
        self._health.begin_step(step.number, total if prefill_tokens >= max(self._size, total / 2) else 0, loss)
        self._queue.end_step(is_idle=step.is_idle)
        self._step, self._lacks_pages = Step(step.number + 1), False
        return step

    def _yield_pages(self, scheduled: int) -> float:
        """Gives up the saves that keep pages from the engine, once it has waited enough. Returns the share of it that waits for them."""
        if not self._lacks_pages or not (pinned := self.saves.pinned()):
            return 0.0
        if not self._health.may_wait_for_saves() or self._health.down.is_open():
            for number in self.saves.give_up(pinned):
                if self._step.saves.pop(number, None) is None:
                    self._step.given_up.append(number)
                else:
                    self.saves.cancel(number)
                    self._counters.skip("saves_given_up")
        running = sum(state.is_running and state.request.num_computed_tokens > 0 for state in self._requests.values())
        return max(len(pinned) / len(self._pool.blocks), 1 - scheduled / max(running, 1))

    def _victims(self, scheduled: dict[str, int]) -> set[str]:
        """The requests that vLLM may soon preempt. It reuses their pages within the same step, so they must be saved ahead."""
        if self._pool.get_num_free_blocks() >= 2 * len(scheduled) * len(self._parts.groups):
            return set()
        count, states = max(_VICTIMS_MIN, int(_VICTIMS_SHARE * len(scheduled))), map(self._requests.__getitem__, scheduled)
        return {state.request.request_id for state in heapq.nlargest(count, states, lambda state: (state.request.priority, state.order))}

    def _boundaries(self, state: RequestState) -> set[int]:
        """The new ends at which a hit is likely, as in vLLM's own cache: the prompt's, where prompts diverge, and at a set interval."""
        ends = {self._parts.last_hit(state.request.num_prompt_tokens), state.local, state.request.shared_prefix_boundary // self._size}
        if self._retention != 0:
            ends.update(range(0, state.computed + 1, max(1, (self._retention or 0) // self._size)))
        return {end for end in ends if state.saved < end <= state.computed}

    def finished(self, request: Any, tables: Any) -> dict[str, str] | None:
        """Returns the response's `kv_transfer_params`."""
        self._queue.remove(request.request_id)
        state = self._requests.pop(request.request_id, None)
        if state is not None and request.num_computed_tokens >= state.computed * self._size > state.saved * self._size:
            self._save(state, tables, {state.computed - self._parts.dropped})
        # The gateway learns it from the cache.
        if state is None or not state.scope.will_keep or state.scope.ticket:
            return None
        return {"ultrakv_retention": state.retention.result() if state.retention and state.retention.done() else "unconfirmed"}

    def _save(self, state: RequestState, tables: Any, ends: set[int], states: Any = (), seconds: float = 0.0) -> None:
        """Saves the chains from block 0, which also fills holes in the cache, the windows before `ends`, and vLLM's offered states."""
        if not state.may_save or state.since == SUSPECT or not state.computed or not state.has_own_media():
            return
        if (is_down := self._health.down.is_open()) or self.saves.is_full():
            if state.unsaved != state.computed:
                self._counters.skip("saves_skipped_down" if is_down else "saves_skipped_backlog")
            state.unsaved = state.computed
            return
        request, parts, runs, start = state.request, self._parts, [], state.saved
        for number, part in enumerate(parts.all):
            if part.attachment is None:
                runs.append(Run(number, 0, part.pages(tables, 0, state.computed)))
            elif part.is_state:
                whole = [(page, tokens // self._size) for group, page, tokens in states if group == part.group and not tokens % self._size]
                runs += [Run(number, end - 1, [page]) for page, end in whole if end <= state.computed]
            else:
                covered = 0
                for end in sorted(ends):
                    first = max(covered, parts.first_needed(part, end))
                    # Page 0 stands for those that have left the window. An earlier save may have stored them.
                    pages = list(itertools.takewhile(bool, reversed(part.pages(tables, first, end))))
                    if pages and end - len(pages) <= max(first, start):
                        runs.append(Run(number, end - len(pages), pages[::-1]))
                    covered = end

        def announce(end: int) -> None:
            ranges = functools.partial(self._lookups.ranges, state.adapter, Scope(state.scope.cache_salt))
            self.events.stored(request, ranges, keys[:end], start)

        keys = parts.keys(state.hashed(), state.computed)
        transfer = Transfer(keys, runs, request.lora_request, state.since, state.ttl, seconds, max(start, state.cached), state.scope)
        self._step.saves[self.saves.add(transfer, announce if self._has_events else None)], state.saved = transfer, state.computed

    def update(self, output: Any) -> None:
        if report := output.kv_connector_worker_meta:
            self._health.end_step(report)
            self.saves.hold(report.held, report.released)
            for number, blocks in report.saves:
                self.saves.finished(number, blocks)
            for names in report.names:
                self._lookups.learn(names)
            for cause in report.outages:
                self._lookups.note_outage(cause)
            # A load takes as long as its slowest worker, whose time replaces the others.
            for request_id, seconds in dict(sorted(report.loads)).items():
                load, tokens = self._loads[request_id]
                self._health.loaded(tokens, seconds, self._lookups.load_probe(load.keys, adapter_id(load.adapter), load.scope, tokens))
        self._keeps.start_saved()
        for request_id in output.finished_recving or ():
            self._loads.pop(request_id, None)
            self._queue.loading.pop(request_id, None)

    def forget_names(self) -> None:
        self._lookups.forget()
        for state in self._requests.values():
            self._request_names(state)

    def reset(self, reset_prefix_cache: Callable[[], bool]) -> bool:
        """Resets vLLM's own prefix cache. That usually goes with a change of the weights."""
        # vLLM refuses while any page is in use.
        with self.saves.released():
            is_reset = reset_prefix_cache()
        if is_reset:
            self._step.is_reset, self._reset_step = True, self._step.number
            self.forget_names()
            for state in self._requests.values():
                state.saved = 0
        return is_reset

    def close(self) -> None:
        self._health.close()
        self.events.close()
        self._keeps.close()
        self._lookups.close()
        self._media.close()
