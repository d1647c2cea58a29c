"""The scheduler's half of the connector: decides what to load and what to save.

vLLM's own prefix cache can hold pages that earlier weights computed. So each page and request has the earliest step on whose results
it depends, and a worker refuses to save what is older than its weights.
"""

from __future__ import annotations

import copy
import itertools
import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from time import monotonic
from typing import Any

from ..keys import KEYS_MAX
from ._config import Options, hashes_cover_media
from ._events import stored_events
from ._lookups import Lookup, Lookups
from ._messages import Run, Step, Transfer, adapter_id
from ._parts import Parts
from ._saves import Saves
from ._stats import Counters

logger = logging.getLogger("vllm.ultrakv")

# A step waits this long in total for lookups, before it defers their requests.
_LOOKUP_WAIT_SECONDS = 0.003
# The prefixes of this many requests at the head of the queue are prefetched. More could evict each other before they are used.
_PREFETCHED_MAX = 16
_TTL_SECONDS_MAX = 10**9
# The origin of pages that may be wrong under any weights.
_SUSPECT = -1


@dataclass
class _Request:
    request: Any
    may_save: bool
    ttl: float | None
    # The step that requested the workers' names, and the deadline for those or for another request's load.
    names_step: int = 0
    wait_until: float = 0.0
    lookup: Lookup | None = None
    is_prefetched: bool = False
    # Blocks that vLLM's own prefix cache had at the last lookup, and the end of a load that is not counted yet.
    local: int = 0
    loaded: int = 0
    # Blocks from that cache and from this connector's load together.
    restored: int = 0
    # `num_preemptions` when pages were last allocated.
    admitted: int = -1
    is_running: bool = False
    since: int = _SUSPECT
    # Whole blocks that are computed, and those that were loaded or handed to a save.
    computed: int = 0
    saved: int = 0
    # With an adapter: a copy of the request without it, and vLLM's last hash when that copy was last hashed.
    unadapted: Any = None
    last_hash: bytes = b""

    def hashed(self) -> Any:
        """The request, with hashes that do not cover its adapter's name and path. The namespace covers the adapter's contents."""
        request = self.request
        if request.lora_request is None or not request.block_hashes:
            return request
        # Streamed input can replace the last tokens.
        if self.unadapted is None or request.block_hashes[: len(self.unadapted.block_hashes)][-1] != self.last_hash:
            self.unadapted = copy.copy(request)
            self.unadapted.lora_request, self.unadapted.block_hashes = None, []
        self.unadapted.update_block_hashes()
        self.last_hash = request.block_hashes[-1]
        return self.unadapted


def _save_options(request: Any) -> tuple[bool, float | None]:
    """Whether a request may be saved, and for how long."""
    parameters = request.kv_transfer_params or {}
    may_save, ttl = parameters.get("ultrakv_save", True), parameters.get("ultrakv_ttl")
    if isinstance(may_save, bool) and (ttl is None or (type(ttl) in (int, float) and 0 < ttl <= _TTL_SECONDS_MAX)):
        return may_save, ttl
    logger.warning("UltraKV does not save %r: ultrakv_save is true or false, and ultrakv_ttl is 0 to 1e9 seconds", request.request_id)
    return False, None


class Scheduler:
    def __init__(self, config: Any, options: Options, manager: Any, parts: Parts, lookups: Lookups, counters: Counters) -> None:
        self._config, self._options, self._manager = config, options, manager
        self._parts, self._lookups, self._counters = parts, lookups, counters
        self._size = parts.block_tokens
        # With EAGLE or MTP a block's last draft entry depends on the next token, so the last matched block is recomputed.
        self._dropped = int(bool(config.speculative_config and config.speculative_config.use_eagle_block_drop()))
        self.saves = Saves(manager.block_pool, config.parallel_config.world_size)
        self.events: list[Any] = []
        self._requests: dict[str, _Request] = {}
        # Requests that have no pages yet, oldest first; and the keys of the loads in progress.
        self._queued: dict[str, _Request] = {}
        self._loading: dict[str, list[bytes]] = {}
        # The step that each page depends on, and its adapter.
        self._origins = [(_SUSPECT, 0)] * len(manager.block_pool.blocks)
        self._step = Step()
        self._reset_step = 0
        self._wait_left = _LOOKUP_WAIT_SECONDS

    def state(self, request: Any) -> _Request:
        if (state := self._requests.get(request.request_id)) is None:
            state = self._requests[request.request_id] = self._queued[request.request_id] = _Request(request, *_save_options(request))
            state.may_save &= self._config.kv_transfer_config.is_kv_producer and self._is_cacheable(request)
            self._request_names(state)
        return state

    def _request_names(self, state: _Request) -> None:
        state.names_step, state.lookup, state.wait_until = self._step.number, None, 0.0
        self._step.adapters[adapter_id(state.request.lora_request)] = state.request.lora_request

    def _is_cacheable(self, request: Any) -> bool:
        return not request.mm_features or hashes_cover_media(self._config)

    def _last_hit(self, tokens: int) -> int:
        """The longest hit of a prompt, in blocks. vLLM must compute the last token itself, to sample the next."""
        return min((tokens - 1 + self._dropped) // self._size, KEYS_MAX) - self._dropped

    def _wants_load(self, state: _Request) -> bool:
        request = state.request
        return bool(
            self._config.kv_transfer_config.is_kv_consumer
            and self._last_hit(request.num_tokens) > state.local
            and self._is_cacheable(request)
            and not request.skip_reading_prefix_cache
            # vLLM repeats the lookup after a failed load. A retry could fail forever.
            and state.admitted != request.num_preemptions
        )

    def _start_lookup(self, state: _Request, count_as: str | None) -> Lookup | None:
        keys = self._parts.keys(state.hashed(), self._last_hit(state.request.num_tokens) + self._dropped)
        return self._lookups.start(keys, adapter_id(state.request.lora_request), state.names_step, count_as)

    def matched_tokens(self, request: Any, local_tokens: int) -> int | None:
        """Cached tokens beyond `local_tokens`, or `None` if the request must wait."""
        state = self.state(request)
        self._count_load(state)
        state.local = local_tokens // self._size
        if not self._wants_load(state):
            return 0
        began = monotonic()
        state.wait_until = state.wait_until or began + self._options.timeout
        state.lookup = state.lookup or self._start_lookup(state, self._config.model_config.served_model_name)
        if state.lookup is None:
            return None if began < state.wait_until else 0
        matches = state.lookup.matches(max(self._wait_left, 0))
        self._wait_left -= monotonic() - began
        if matches is None:
            return None
        cached = min((match.blocks for match in matches), default=0) - self._dropped
        if self._parts.attachments and cached > state.local:
            # Prompts diverge here, so vLLM keeps the window and the state, and the next prompt that diverges here can hit.
            request.shared_prefix_boundary = max(request.shared_prefix_boundary, cached * self._size)
        end = self._lookups.longest_hit(matches, state.local, cached)
        if end > state.local and began < state.wait_until and self._is_being_loaded(state, end):
            return None
        return (end - state.local) * self._size

    def _is_being_loaded(self, state: _Request, end: int) -> bool:
        """Whether another request's load will put the prefix, or a usable part of it, into vLLM's own cache."""
        if not self._loading or not self._config.cache_config.enable_prefix_caching:
            return False
        if self._parts.attachments:
            return self._parts.keys(state.request, end)[-1] in (keys[-1] for keys in self._loading.values())
        at = state.local + self._dropped
        return self._parts.keys(state.request, at + 1)[at:] in (keys[at : at + 1] for keys in self._loading.values())

    def _count_load(self, state: _Request) -> None:
        if state.loaded:
            state.saved = min(state.loaded, state.request.num_computed_tokens // self._size)
            end = state.restored = max(state.saved, state.local)
            self._counters.add(hit_tokens=(end - state.local) * self._size, missed_tokens=(state.loaded - end) * self._size)
            state.loaded = 0

    def allocated(self, request: Any, tables: Any, external_tokens: int) -> None:
        state = self.state(request)
        self._count_load(state)
        self._queued.pop(request.request_id, None)
        end = state.local + external_tokens // self._size
        if state.lookup:
            self._counters.add(missed_tokens=max(0, self._last_hit(request.num_tokens) - end) * self._size)
        state.lookup, state.wait_until, state.admitted, state.computed = None, 0.0, request.num_preemptions, 0
        state.is_running = False
        if not request.num_computed_tokens:
            state.since, state.restored = self._step.number, state.local
        if external_tokens:
            self._inherit(state, tables)
            starts = [max(state.local, self._parts.first_needed(part, end)) for part in self._parts.all]
            runs = [Run(at, starts[at], part.pages(tables, starts[at], end)) for at, part in enumerate(self._parts.all)]
            state.loaded, self._loading[request.request_id] = end, self._parts.keys(request, end)
            self._step.loads[request.request_id] = Transfer(self._parts.keys(state.hashed(), end), runs, request.lora_request)

    def _inherit(self, state: _Request, tables: Any) -> None:
        """Passes the origin of the pages from vLLM's own cache on to the request, and to its other pages."""
        cuts = {part.group: state.local * part.stride for part in self._parts.all if part.group is not None}
        for since, adapter in {self._origins[page] for group, cut in cuts.items() for page in tables[group][:cut] if page}:
            state.since = min(state.since, since if adapter == adapter_id(state.request.lora_request) else _SUSPECT)
        self._mark(state, (tables[group][cut:] for group, cut in cuts.items()))

    def _begin(self, state: _Request, output: Any) -> list[tuple[int, int, int]]:
        """Finds the origin of a request in its first step. Returns the states of its hit in vLLM's own cache, which vLLM offers once."""
        request, tables = state.request, output.kv_connector_block_state.get_block_ids(state.request.request_id)
        tokens, state.is_running = request.num_computed_tokens, True
        if (others := tokens - state.restored * self._size) > 0:
            if output.has_sync_kv_loads or request.lora_request:
                # Another connector's load may yet fail, and it may take a retrained adapter for the old one.
                state.since = _SUSPECT
            else:
                # A hit within a page continues on a copy. More is from another connector, which may have kept it through a reset.
                state.since = min(state.since, self._reset_step if others < self._size and output.kv_cache_block_copies else 0)
        self._inherit(state, tables)
        if not 0 < tokens == state.local * self._size:
            return []
        pages = [(part.group or 0, part.pages(tables, state.local - 1, state.local)[0]) for part in self._parts.all if part.is_state]
        return [(group, page, tokens) for group, page in pages if page]

    def _mark(self, state: _Request, tables: Iterable[list[int]]) -> None:
        origin = state.since, adapter_id(state.request.lora_request)
        for page in itertools.chain.from_iterable(tables):
            self._origins[page] = origin

    def build_step(self, output: Any) -> Step:
        step, blocks = self._step, output.kv_connector_block_state
        for request_id, tables in zip(output.scheduled_cached_reqs.req_ids, output.scheduled_cached_reqs.new_block_ids, strict=True):
            if tables and request_id not in output.scheduled_cached_reqs.resumed_req_ids:
                self._mark(self._requests[request_id], tables)
        # A request is not scheduled while it loads, and vLLM recomputes what failed
        # to load. So the pages of a scheduled request are valid after the step.
        for request_id, tokens in output.num_scheduled_tokens.items():
            state = self._requests[request_id]
            request = state.request
            states = [] if state.is_running else self._begin(state, output)
            # Speculative tokens are not the request's until they are accepted.
            state.computed = min(min(request.num_computed_tokens + tokens, request.num_tokens) // self._size, KEYS_MAX)
            in_prompt = request.num_computed_tokens < request.num_prompt_tokens
            is_handover = in_prompt and request.num_computed_tokens + tokens >= request.num_prompt_tokens and self._has_decoder(request)
            # With speculation, a generated state can be settled after the step that offers it.
            if in_prompt or not self._config.speculative_config:
                states += blocks.boundary_state_offloads.get(request_id, ())
            # Generated blocks are saved together, when the request finishes.
            if states or is_handover or (in_prompt and state.computed > state.saved):
                self._save(state, blocks.get_block_ids(request_id), self._boundaries(state), states, is_handover=is_handover)
        step.is_idle = not output.num_scheduled_tokens
        self._prefetch(is_idle=step.is_idle)
        self._step, self._wait_left = Step(step.number + 1), _LOOKUP_WAIT_SECONDS
        return step

    def _prefetch(self, *, is_idle: bool) -> None:
        """Starts to bring up the prefixes of requests that must wait for others."""
        for state in itertools.islice(self._queued.values(), _PREFETCHED_MAX):
            if not state.is_prefetched and not (is_idle and state.lookup) and self._wants_load(state):
                state.is_prefetched = self._start_lookup(state, None) is not None

    def _has_decoder(self, request: Any) -> bool:
        """Whether this is a prefill for another engine. Proxies request one token from the prefiller, and some mark the request."""
        is_prefiller = not self._config.kv_transfer_config.is_kv_consumer and request.max_tokens == 1
        return self._options.handover and (is_prefiller or bool((request.kv_transfer_params or {}).get("do_remote_decode")))

    def _boundaries(self, state: _Request) -> set[int]:
        """The new ends at which a hit is likely, as in vLLM's own cache: the prompt's, where prompts diverge, and at a set interval."""
        ends = {self._last_hit(state.request.num_prompt_tokens), state.local, state.request.shared_prefix_boundary // self._size}
        if (interval := self._manager.kv_cache_config.prefix_cache_retention_interval) != 0:
            ends.update(range(0, state.computed + 1, max(1, (interval or 0) // self._size)))
        return {end for end in ends if state.saved < end <= state.computed}

    def finished(self, request: Any, tables: Any) -> None:
        self._queued.pop(request.request_id, None)
        state = self._requests.pop(request.request_id, None)
        if state is not None and request.num_computed_tokens >= state.computed * self._size > state.saved * self._size:
            self._save(state, tables, {state.computed - self._dropped})

    def _save(self, state: _Request, tables: Any, ends: set[int], states: Any = (), *, is_handover: bool = False) -> None:
        """Saves the chains from block 0, which also fills holes in the cache, the windows before `ends`, and vLLM's offered states."""
        if not state.may_save or state.since == _SUSPECT or not state.computed:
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
            if self._manager.enable_kv_cache_events:
                self.events += stored_events(parts, request, start, end)

        transfer = Transfer(parts.keys(state.hashed(), state.computed), runs, request.lora_request, state.since, state.ttl, is_handover)
        # A decoder needs the saves of earlier steps too: vLLM offers the last state only once.
        if (taken := self.saves.add(transfer, announce, is_required=self._has_decoder(request))) is not None:
            self._step.saves[taken], state.saved = transfer, state.computed

    def update(self, output: Any) -> None:
        for request_id in output.finished_recving or ():
            self._loading.pop(request_id, None)
        if report := output.kv_connector_worker_meta:
            self.saves.hold(report.held, report.released)
            for number, blocks in report.saves:
                self.saves.finished(number, blocks)
            for names in report.names:
                self._lookups.learn(names)

    def reset(self, reset_prefix_cache: Callable[[], bool]) -> bool:
        """Resets vLLM's own prefix cache. That usually goes with a change of the weights."""
        # vLLM refuses while any page is in use.
        with self.saves.released():
            is_reset = reset_prefix_cache()
        if is_reset:
            self._step.is_reset, self._reset_step = True, self._step.number
            self._lookups.forget()
            for state in self._requests.values():
                state.saved = 0
                self._request_names(state)
        return is_reset

    def close(self) -> None:
        self._lookups.close()
