"""The scheduler's half of the connector: follows requests through their steps, and starts their
loads and saves.
"""

from __future__ import annotations

import functools
import heapq
import itertools
import logging
import math
from collections.abc import Callable, Sequence
from typing import Any

from .._reporter import Reporter
from ..keys import Keys
from ._breaker import Breaker
from ._catalog import Catalog
from ._components import Components, OfferedState
from ._config import Options, hashes_cover_media
from ._costs import Costs
from ._description import Description
from ._erasures import Erasures, is_erased
from ._events import Events
from ._handovers import Handovers
from ._health import Health
from ._holds import Holds
from ._keeps import Keeps
from ._lookups import Hit, Lookups, OpenCache, Query
from ._marks import Marks
from ._media import Media
from ._messages import Load, Report, Run, Save, Step, adapter_id
from ._names import Scope
from ._origins import Origins
from ._queue import Queue
from ._release import wake
from ._requests import Prompt, RequestState, Skip, save_options, scope_of
from ._saves import After, Saves
from ._savings import Savings
from ._stats import Counters
from ._steps import Steps
from ._types import (
    Allocation,
    CacheManager,
    EngineCore,
    Request,
    SchedulerOutput,
    Tables,
    WorkerOutput,
)
from ._vllm_config import VllmConfig
from ._weights import name_version

logger = logging.getLogger("vllm.ultrakv")

# When pages run out, this share of the running requests, and at least this many, are taken to be
# the next that vLLM preempts.
_VICTIMS_SHARE = 1 / 16
_VICTIMS_MIN = 2
# Fewer tokens of a prompt are saved with the next ones, because a save has a fixed cost.
_SAVE_TOKENS_MIN = 1024


class Scheduler:
    def __init__(
        self,
        config: VllmConfig,
        options: Options,
        core: EngineCore | None,
        manager: CacheManager,
        components: Components,
        open_cache: OpenCache,
        end_holds: Callable[[], None],
        down: Breaker,
        counters: Counters,
        other_connectors: list[str],
    ) -> None:
        self._options = options
        self._core = core
        self._pool = manager.block_pool
        self._components = components
        self._counters = counters
        self._size = components.block_tokens
        self._is_producer = config.kv_transfer_config.is_kv_producer
        if components.has_wrong_states:
            logger.warning(
                "UltraKV saves nothing: after a hit inside a block, this vLLM can cache a wrong "
                "state; upgrade it to 0.36"
            )
            self._is_producer = False
        self._is_consumer = config.kv_transfer_config.is_kv_consumer
        self._caches_media = hashes_cover_media(config)
        self._speculates = bool(config.speculative_config)
        # Data-parallel ranks of a model with experts step together, so each waits for an idle
        # rank's dummy batch. vLLM gives the independent ranks of other models a size of 1.
        self._steps_alone = getattr(config.parallel_config, "data_parallel_size", 1) == 1
        self._retention = manager.kv_cache_config.prefix_cache_retention_interval

        workers = config.parallel_config.world_size
        self._has_one_worker = workers == 1
        model = config.model_config.served_model_name
        self._media = Media()
        self._requests: dict[str, RequestState] = {}
        self._erasures = Erasures(self._pool, self._requests, functools.partial(wake, core))
        self._origins = Origins(components, self._erasures.tags)
        self._catalog = Catalog(workers)
        self._costs = Costs(config, options, components)
        self._health = Health(options, down, self._costs.round_trips)
        self._steps = Steps()
        self.saves = Saves(self._pool, workers, self._steps)
        self._lookups = Lookups(
            components,
            self._catalog,
            open_cache,
            options.lookup_timeout,
            self._costs,
            self._health,
            counters,
        )
        self.events = Events(components, manager, self._catalog, open_cache, options.timeout)
        obstacle = self._late_save_obstacle(config)
        logger.info("UltraKV's late saves are %s", f"off: {obstacle}" if obstacle else "on")
        self._marks = Marks(
            open_cache,
            end_holds,
            options.lookup_timeout,
            self._health,
            is_enabled=obstacle is None,
        )
        self._holds = Holds(
            config,
            self._pool,
            components,
            self._catalog,
            self._marks,
            self.saves,
            self._start_late_save,
            self._costs,
            self.events,
            counters,
        )
        self._queue = Queue(
            config,
            options.timeout,
            components,
            self._catalog,
            self._lookups,
            self.saves,
            self._holds,
            self._costs,
            self._health,
            counters,
        )
        self._keeps = Keeps(components, self._catalog, self.saves, open_cache, model)
        self.handovers = Handovers(self.saves.is_running, core, counters)

        # Each load in progress, with the keys of its prompt.
        self._loads: dict[str, tuple[Load, list[bytes]]] = {}
        self._step = Step()
        self._allocations = itertools.count()
        self._lacks_pages = False

        self._savings = Savings(self._costs, self._size, workers)
        self._description = Description(
            config,
            other_connectors,
            len(self._pool.blocks),
            self._catalog,
            self._health,
            self._marks,
        )
        self._reporter = Reporter(options, self._describe, self._savings.take, self._erasures.erase)

    def _describe(self) -> dict[str, object]:
        return self._description.fields() | {"tokens": self._savings.tokens.copy()}

    def _late_save_obstacle(self, config: VllmConfig) -> str | None:
        if not self._options.late_saves:
            return "the option late_saves is false"
        # Windows and states leave vLLM's cache in an order of their own.
        if not len(self._components.all) == len(self._components.groups) == 1:
            return "the model has several cache groups, windows or states"
        if not config.cache_config.enable_prefix_caching:
            return "vLLM's own prefix cache is off"
        return None if self._is_producer and self._is_consumer else "the role is not kv_both"

    # A request waits.

    def state(self, request: Request) -> RequestState:
        return self._requests.get(request.request_id) or self._add(request)

    def _add(self, request: Request) -> RequestState:
        self._description.has_media |= bool(request.mm_features)
        # Proxies request one token from the prefiller, and some mark the request.
        is_marked = bool((request.kv_transfer_params or {}).get("do_remote_decode"))
        is_prefill = is_marked or (not self._is_consumer and request.max_tokens == 1)
        is_cacheable = self._caches_media or not request.mm_features
        may_save, ttl = save_options(request)
        scope = scope_of(request)
        user = self._erasures.tag_of(request, scope.cache_salt)
        state = RequestState(
            request,
            self._components,
            self._media,
            may_load=is_cacheable and (self._is_consumer or is_prefill),
            may_save=is_cacheable and self._is_producer and may_save and not is_erased(user),
            ttl=ttl,
            is_prefill=is_prefill,
            scope=scope,
            user=user,
        )
        self._requests[request.request_id] = state
        if is_cacheable:
            state.name_media()
        self._queue.add(state)
        self._request_names(state)
        return state

    def _request_names(self, state: RequestState) -> None:
        state.names_step = self._step.number
        state.waiting.lookup = None
        state.waiting.since.clear()
        self._step.adapters[state.adapter] = state.request.lora_request

    def matched_tokens(self, request: Request, local_tokens: int) -> int | None:
        state = self.state(request)
        self._count_load(state)
        state.local = local_tokens // self._size
        if state.scope.will_keep and not self._health.down.is_open():
            self._keeps.reserve(state)
        return self._queue.matched_tokens(state)

    def on_allocate(
        self, allocate: Callable[..., Any], request: Request, *arguments: Any, **options: Any
    ) -> Any:
        """Notices when a request must wait for pages, which vLLM tells only about running ones."""
        if request.request_id in self._queue.refused:
            return None
        blocks = allocate(request, *arguments, **options)
        if blocks is None:
            self._lacks_pages = True
            if self._holds.is_saving():
                self._holds.note_lack(self._pages_wanted(request, options))
        return blocks

    def _pages_wanted(self, request: Request, options: dict[str, Any]) -> int:
        """The free pages that a refused request needs. vLLM preempts for any that a running one
        lacks, and may admit a waiting one only if all its prompt fits.
        """
        if not options.get("full_sequence_must_fit") or request.num_computed_tokens:
            return 1
        hit = options["new_computed_blocks"].blocks[0]
        shared = sum(page.ref_cnt > 0 for page in hit)
        return math.ceil(request.num_tokens / self._size) - shared

    # It has got pages, and may load.

    def allocated(self, request: Request, blocks: Allocation, external_tokens: int) -> None:
        state = self.state(request)
        self._count_load(state)
        end = state.local + external_tokens / self._size
        is_continued_turn = state.local > 0 and self._queue.has_running()
        waited = self._queue.admit(state, end)
        state.lookup = waited.lookup or state.lookup
        state.may_defer_save = is_continued_turn or waited.skipped is Skip.SHORT
        state.admitted = request.num_preemptions
        state.order = next(self._allocations)
        state.computed = 0
        state.is_running = False
        if not request.num_computed_tokens:
            state.since = self._step.number
            state.restored = state.local
            state.restored_tail = 0
        if external_tokens:
            self._load(state, blocks.get_block_ids(), end, waited.hit)

    def _load(self, state: RequestState, tables: Tables, end: float, hit: Hit | None) -> None:
        request = state.request
        division = hit.division if hit else None
        disk = hit.disk if hit else None
        self._origins.inherit(state, tables)
        prompt = self._send_keys(state)
        state.loaded = self._components.tokens(end)
        blocks = state.loaded // self._size
        runs = self._components.runs_to_load(state.hashed(), tables, state.local, state.loaded)
        seconds = self._costs.load_limit(state.local, end, disk)
        adapter = request.lora_request
        load = Load(
            prompt.number, blocks, runs, adapter, state.scope, division, seconds, bool(disk)
        )
        self.events.loads_from(division)
        self._step.loads[request.request_id] = load
        self._loads[request.request_id] = (load, prompt.keys)
        self._queue.loading[request.request_id] = self._components.keys(request, blocks)
        self._costs.begin_load(request.request_id, state.local, end, disk)

    def _send_keys(self, state: RequestState) -> Prompt:
        """Gives the workers those of the request's keys that they do not have yet."""
        prompt = state.prompt()
        if state.sent_prompt != prompt.number:
            self._end_prompt(state)
            state.sent_prompt = prompt.number
        self._step.keys.append(prompt.take_new_keys())
        return prompt

    def _end_prompt(self, state: RequestState) -> None:
        if state.sent_prompt is not None:
            self._step.ended.append(state.sent_prompt)

    def _count_load(self, state: RequestState) -> None:
        if not state.loaded:
            return
        tokens = min(state.loaded, state.request.num_computed_tokens)
        state.saved, tail = divmod(tokens, self._size)
        state.restored = max(state.saved, state.local)
        state.restored_tail = tail if tokens == state.loaded else 0
        restored_tokens = state.restored * self._size + state.restored_tail
        missed = state.loaded - restored_tokens
        self._counters.add(
            hit_tokens=restored_tokens - state.local * self._size, missed_tokens=missed
        )
        self._savings.count_loaded(state, state.local * self._size, restored_tokens)
        if missed:
            state.forget_stored()
        if state.saved > state.local:
            self.events.announce(state, state.prompt().keys, state.saved)
        state.loaded = 0

    # It runs, and saves.

    def build_step(self, output: SchedulerOutput) -> Step:
        scheduled = output.num_scheduled_tokens
        running = output.scheduled_cached_reqs
        for request_id, tables in zip(running.req_ids, running.new_block_ids, strict=True):
            if tables and self._requests[request_id].is_running:
                self._origins.mark(self._requests[request_id], tables)
        self._holds.end_step()
        self._give_up(self._holds.saves_to_give_up())
        idle_share = self._yield_pages(len(scheduled))
        victims = self._victims(scheduled)
        offers = output.kv_connector_block_state.boundary_state_offloads if scheduled else {}
        prefill_work = 0.0
        decodes = 0
        # A request is not scheduled while it loads, and vLLM recomputes what failed to load. So
        # the pages of a scheduled request are valid after the step.
        for request_id, tokens in scheduled.items():
            state = self._requests[request_id]
            request = state.request
            start = request.num_computed_tokens
            blocks = (start + tokens) // self._size
            if blocks != state.computed:
                # Speculative tokens have no hash until they are accepted.
                state.computed = min(blocks, self._components.hashed_blocks(request))
                state.filled_step = self._step.number
            if start < request.num_prompt_tokens:
                prefill_work += self._costs.work(start, start + tokens)
                self._savings.count_computed(state, min(tokens, request.num_prompt_tokens - start))
                self._erasures.note_prefill(state)
                self._prefill(
                    state, output, ends_prompt=start + tokens >= request.num_prompt_tokens
                )
            else:
                decodes += 1
                if not state.is_running or request_id in victims or request_id in offers:
                    self._decode(state, output, is_victim=request_id in victims)
        self._mark_offers(offers)
        self._erasures.note_copies(output.kv_cache_block_copies or ())
        self._erasures.apply()
        step = self._step
        self._steps.begin(step.number, output)
        step.started += self.saves.take_ready()
        step.is_idle = not scheduled
        self._costs.begin_step(output, prefill_work, decodes)
        step.may_wait = self._steps_alone and not self._costs.is_model_running()
        self._health.begin_step(idle_share)
        self._queue.end_step(is_idle=step.is_idle)
        self._step = Step(step.number + 1)
        self._lacks_pages = False
        return step

    def _mark_offers(self, offers: dict[str, list[OfferedState]]) -> None:
        """A state that a kernel exports within a step has a page outside the request's tables."""
        for request_id, states in offers.items():
            state = self._requests.get(request_id)
            if state and state.is_running:
                self._origins.mark(state, [[page for _, page, _ in states]])

    def _prefill(self, state: RequestState, output: SchedulerOutput, *, ends_prompt: bool) -> None:
        request_id = state.request.request_id
        tables = output.kv_connector_block_state.get_block_ids(request_id)
        states = self._begin(state, tables, output)
        states += output.kv_connector_block_state.boundary_state_offloads.get(request_id, ())
        is_handover = ends_prompt and state.is_prefill and self._options.handover
        if states or is_handover or self._is_save_due(state, ends_prompt=ends_prompt):
            number = self._save(state, tables, self._boundaries(state), states)
            if is_handover and number is not None:
                self._hand_over(state, number)
        if ends_prompt:
            self._queue.prefilling.pop(request_id, None)
            if state.scope.will_keep and state.retention is None:
                self._keeps.add(state)

    def _is_save_due(self, state: RequestState, *, ends_prompt: bool) -> bool:
        if state.scope.will_keep and ends_prompt:
            return True
        if state.computed <= state.saved:
            return False
        if self._components.attachments or (ends_prompt and not state.may_defer_save):
            return True
        return (state.computed - max(state.saved, state.local)) * self._size >= _SAVE_TOKENS_MIN

    def _decode(self, state: RequestState, output: SchedulerOutput, *, is_victim: bool) -> None:
        """Generated blocks are saved when the request finishes, unless it may lose them before."""
        request_id = state.request.request_id
        tables = output.kv_connector_block_state.get_block_ids(request_id)
        states = self._begin(state, tables, output)
        self._queue.prefilling.pop(request_id, None)
        # With speculation, a generated state can be settled after the step that offers it.
        if not self._speculates:
            states += output.kv_connector_block_state.boundary_state_offloads.get(request_id, ())
        if states or (is_victim and state.has_unsaved()):
            ends = self._boundaries(state)
            if is_victim:
                ends.add(state.computed - self._components.dropped)
            self._save(state, tables, ends, states, is_urgent=is_victim)

    def _begin(
        self, state: RequestState, tables: Tables, output: SchedulerOutput
    ) -> list[OfferedState]:
        """In a request's first step, returns the states of its hit in vLLM's own cache."""
        if state.is_running:
            return []
        state.is_running = True
        self._origins.begin(state, tables, output)
        if not 0 < state.request.num_computed_tokens == state.local * self._size:
            return []
        return self._components.states_at(tables, state.local)

    def _yield_pages(self, scheduled: int) -> float:
        """Gives up the saves that keep pages from the engine, once it has waited enough.

        Returns the share of the engine that waits for them.
        """
        if not self._lacks_pages:
            return 0.0
        pinned = self.saves.pinned()
        if not pinned:
            return 0.0
        if not self._health.may_wait_for_saves() or self._health.down.is_open():
            self._give_up(self.saves.using(pinned))
        states = self._requests.values()
        running = sum(it.is_running and it.request.num_computed_tokens > 0 for it in states)
        return max(len(pinned) / len(self._pool.blocks), 1 - scheduled / max(running, 1))

    def _give_up(self, numbers: list[int], counter: str = "saves_given_up") -> None:
        for number in numbers:
            # The workers count those that they have started.
            if number in self.saves.waiting:
                self._counters.skip(counter)
            if not self.saves.give_up(number):
                continue
            if self._step.saves.pop(number, None) is None:
                self._step.given_up.append(number)
            else:
                self.saves.cancel(number)

    def _victims(self, scheduled: dict[str, int]) -> set[str]:
        """The requests that vLLM may soon preempt. It reuses their pages within the same step."""
        if self._pool.get_num_free_blocks() >= 2 * len(scheduled) * len(self._components.groups):
            return set()
        count = max(_VICTIMS_MIN, int(_VICTIMS_SHARE * len(scheduled)))
        states = map(self._requests.__getitem__, scheduled)
        last = heapq.nlargest(count, states, lambda state: (state.request.priority, state.order))
        return {state.request.request_id for state in last}

    def _boundaries(self, state: RequestState) -> set[int]:
        """The new ends at which a hit is likely.

        As in vLLM's own cache, they are the prompt's, where prompts diverge, and at an interval.
        """
        if not self._components.attachments:
            return set()
        request = state.request
        ends = {
            self._components.last_hit(request.num_prompt_tokens),
            state.local,
            request.shared_prefix_boundary // self._size,
        }
        if self._retention != 0:
            ends.update(range(0, state.computed + 1, max(1, (self._retention or 0) // self._size)))
        return {end for end in ends if state.saved < end <= state.computed}

    def _save(
        self,
        state: RequestState,
        tables: Tables,
        ends: set[int],
        states: Sequence[OfferedState] = (),
        *,
        is_urgent: bool = False,
    ) -> int | None:
        """Saves the chains' new blocks, the windows before `ends`, and the states. It is urgent if
        the request may lose its pages before it finishes.

        Returns the save's number, unless it is skipped.
        """
        if not state.may_save or not state.computed:
            return None
        if reason := state.refusal() or self._obstacle():
            if state.unsaved != state.computed:
                self._counters.skip(reason)
            state.unsaved = state.computed
            self._savings.count_due(state)
            return None
        first = state.first_to_store(self._catalog.own)
        if first < state.restored and not is_urgent and self._holds.saves_head_late(state):
            state.saved = state.computed
            state.reported_due = state.computed
            state.reported_saved = state.computed
            state.has_gap = True
            return None
        self._savings.count_due(state)
        prompt = self._send_keys(state)
        if states:
            state.filled_step = self._step.number
        chains = self._components.chain_runs(tables, first, state.computed)
        attachments = self._components.window_runs(tables, ends, state.saved)
        attachments += self._components.state_runs(state.hashed(), tables, states, state.computed)
        if self._has_one_worker or not attachments:
            self._add_save(state, prompt, chains + attachments, After(state.filled_step))
        else:
            # An attachment needs its block, which another worker may store.
            if first < state.computed:
                self._add_save(state, prompt, chains, After(state.filled_step))
            runs = self._components.chain_runs(tables, state.computed, state.computed) + attachments
            self._add_save(state, prompt, runs, After(state.filled_step, state.last_save))
        state.saved = state.computed
        prompt.stored = state.computed
        state.has_gap = False
        return state.last_save

    def _obstacle(self) -> str | None:
        """The counter of the reason why nothing can be saved now, if there is one."""
        if self._health.down.is_open():
            return "saves_skipped_down"
        return "saves_skipped_backlog" if self.saves.is_full() else None

    def _add_save(self, state: RequestState, prompt: Prompt, runs: list[Run], after: After) -> None:
        save = Save(
            prompt.number,
            state.computed,
            runs,
            state.request.lora_request,
            state.scope,
            self._catalog.own,
            since=state.since,
            ttl=state.ttl,
            via=self._catalog.via,
        )
        on_stored = functools.partial(self._on_stored, state, prompt, state.computed)
        state.last_save = self.saves.add(save, prompt.keys, after, on_stored)
        self._step.saves[state.last_save] = save

    def _start_late_save(self, prompt: Prompt, save: Save, on_stored: Callable[[int], None]) -> int:
        self._step.keys.append(prompt.take_new_keys())
        self._step.ended.append(prompt.number)
        number = self.saves.add(save, prompt.keys, After(self._holds.filled_step), on_stored)
        self._step.saves[number] = save
        return number

    def _on_stored(self, state: RequestState, prompt: Prompt, blocks: int, cached: int) -> None:
        if cached < blocks:
            prompt.stored = min(prompt.stored, cached)
            state.has_gap = True
        self._savings.count_saved(state, cached)
        self.events.announce(state, prompt.keys, cached)

    def _hand_over(self, state: RequestState, save: int) -> None:
        keys = state.prompt().lookup_keys(state.computed)
        tokens = state.request.num_prompt_tokens
        tails = self._components.tails(state.hashed(), tokens)
        scope = Scope(state.scope.cache_salt)
        query = Query(keys, state.adapter, scope, self._catalog.own, tails=tails)
        last = self._components.last_hit(tokens)

        def is_stored() -> bool:
            lookup = self._lookups.start(query, is_awaited=True)
            lookup.is_done(self._options.lookup_timeout)
            return self._lookups.longest_hit(lookup, 0, last).end >= last

        seconds = self._costs.save_limit(0, state.computed)
        self.handovers.add(state.request.request_id, save, seconds, is_stored)

    def save_tail(self, request: Request, tables: Tables, states: list[OfferedState]) -> None:
        """Takes the states of a request that has ended just as it reached its prompt's tail."""
        state = self._requests.get(request.request_id)
        if state and state.is_running:
            self._save(state, tables, set(), states)

    def finished(self, request: Request, tables: Tables) -> dict[str, str] | None:
        """Returns the response's `kv_transfer_params`."""
        self._queue.remove(request.request_id)
        state = self._requests.pop(request.request_id, None)
        if state is None:
            return None
        self._erasures.note_end(state, tables)
        has_pages = request.num_computed_tokens >= state.computed * self._size
        if has_pages and state.has_unsaved():
            self._save(state, tables, {state.computed - self._components.dropped})
        if has_pages and state.can_save() and self._holds.can_hold(state):
            self._holds.add(state, tables[0][: state.computed])
        self._end_prompt(state)
        # The gateway learns it from the cache.
        if not state.scope.will_keep or state.scope.ticket:
            return None
        return {"ultrakv_retention": state.describe_retention()}

    # A step ends.

    def on_step_end(
        self, update: Callable[..., Any], output: SchedulerOutput, *arguments: Any, **options: Any
    ) -> Any:
        self._costs.end_step(output)
        if not self._steps.end(output):
            self._recover()
        with self.events.lock:
            batches = update(output, *arguments, **options)
        self._erasures.apply()
        self._holds.note_free_pages()
        self.handovers.filter(batches)
        if self.saves.waiting and not self._requests:
            self._start_last_saves()
        return batches

    def _recover(self) -> None:
        """A step has failed. Its pages may be wrong, and the workers may lack its message."""
        self._give_up(self.saves.forget_messages(), "saves_skipped_fault")
        self._holds.forget()
        for state in self._requests.values():
            state.forget_keys()

    def _start_last_saves(self) -> None:
        """An engine in its caller's process takes no step after its last response."""
        if self._core is not None and not hasattr(self._core, "_handle_shutdown"):
            self._step.started += self.saves.take_ready()
            self._core.collective_rpc("ultrakv_start_saves", args=(self._step.started,))

    def update(self, output: WorkerOutput) -> None:
        if report := output.kv_connector_worker_meta:
            self._read(report)
        self._keeps.start_saved()
        self._holds.mark_saved()
        for request_id in output.finished_recving or ():
            self._loads.pop(request_id, None)
            self._queue.loading.pop(request_id, None)
            self._costs.end_load(request_id)

    def _read(self, report: Report) -> None:
        self._costs.learn(report)
        if report.held or report.released:
            self.saves.hold(report.held, report.released)
        for number, rank, blocks in report.saves:
            self.saves.finished(number, rank, blocks)
        for names in report.names:
            self._catalog.learn(names)
        for cause in report.outages:
            self._lookups.note_outage(cause)
        if report.late_loads:
            # One from memory is enough to pause all loads.
            load, keys = self._loads[report.late_loads[0]]
            query = Query(
                Keys(keys[: load.blocks]), adapter_id(load.adapter), load.scope, load.division
            )
            self._lookups.note_late_load(query, min(run.start for run in load.runs))

    def on_input(self, handle: Callable[..., None], *arguments: Any, **options: Any) -> None:
        """An idle engine takes no step, but wakes for its input."""
        handle(*arguments, **options)
        self._erasures.apply()

    # The weights may have changed.

    def on_weight_version(self, set_version: Callable[[str], None], weight_version: str) -> None:
        set_version(weight_version)
        assert self._core is not None, "only a core calls this"
        name_version(self._core, weight_version)
        self._forget_names()

    def on_reset(self, reset_prefix_cache: Callable[[], bool]) -> bool:
        # vLLM refuses while any page is in use.
        with self.saves.released():
            is_reset = reset_prefix_cache()
        if is_reset:
            self._step.is_reset = True
            self.events.reset()
            self._origins.reset_step = self._step.number
            self._forget_names()
            for state in self._requests.values():
                state.saved = 0
        return is_reset

    def _forget_names(self) -> None:
        self._catalog.forget()
        self._holds.forget()
        for state in self._requests.values():
            state.forget_stored()
            self._request_names(state)

    # The engine stops.

    def has_work(self) -> bool:
        """Whether the engine must go on stepping, even without requests."""
        return bool(self.saves or self.handovers) or self._holds.has_work()

    def on_stop(self, keeps_running: Callable[[], bool]) -> bool:
        """Saves what the engine holds once its stop is requested, and keeps it in its loop."""
        is_running = keeps_running()
        assert self._core is not None, "only a core calls this"
        if self._core.shutdown_state.name != "RUNNING":
            self._holds.stop()
        return is_running or self.has_work()

    def close(self) -> None:
        # Those caches end with the engine, but those of other connectors may not.
        self._description.has_media = False
        self._reporter.close()
        self._health.close()
        self._marks.close()
        self.handovers.close()
        self.events.close()
        self._keeps.close()
        self._lookups.close()
        self._media.close()
