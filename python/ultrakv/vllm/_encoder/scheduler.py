"""The scheduler's half of the encoder connector: has requests wait for their items, promises those
that have arrived, and chooses what to save.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass, field

from .._names import Scope
from .._requests import save_options, scope_of
from .._stats import Counters
from .._types import Adapter, Feature
from .._vllm_config import VllmConfig
from .fetches import Fetch, Fetches
from .inputs import InputCheck, is_embedded
from .messages import Load, Save, Step
from .names import Names
from .store import Key
from .types import Request, SchedulerOutput
from .types import Scheduler as EngineScheduler

# An idle engine polls in a tight loop, which would take the GIL from the loads.
_IDLE_WAIT_SECONDS = 0.002
# A draft model reads a few tokens beyond those of the step.
_LOOKAHEAD_TOKENS = 16


@dataclass
class _State:
    """A request whose prompt has media that it has yet to compute."""

    request: Request
    # Only an adapter that applies to the encoder.
    adapter: Adapter | None
    scope: Scope
    # By the feature's index.
    fetches: dict[int, Fetch] = field(default_factory=dict)
    # The identifiers whose fetches have ended.
    settled: set[str] = field(default_factory=set)


def _end(feature: Feature) -> int:
    return feature.mm_position.offset + feature.mm_position.length


class Scheduler:
    def __init__(
        self,
        config: VllmConfig,
        engine: EngineScheduler,
        names: Names,
        fetches: Fetches,
        counters: Counters,
    ) -> None:
        self._engine = engine
        self._names = names
        self._fetches = fetches
        self._counters = counters
        self._inputs = InputCheck(config, engine)
        self._is_producer = config.ec_transfer_config.is_ec_producer
        self._is_encoder_only = config.is_mm_encoder_only
        self._adapts_encoder = getattr(config.lora_config, "enable_tower_connector_lora", False)
        self._step_tokens = config.scheduler_config.max_num_batched_tokens + _LOOKAHEAD_TOKENS
        self._states: dict[str, _State] = {}
        # vLLM asks for an item by its identifier alone, right after `is_ready` of its request.
        self._current: _State | None = None
        # By identifier: the items that `promise` has confirmed, and those that vLLM has accepted.
        self._promised: dict[str, Load] = {}
        self._loads: dict[str, Load] = {}
        self._refused: set[str] = set()

    # vLLM considers a request.

    def is_ready(self, request: Request, computed_tokens: int) -> bool:
        """Fetches the items of the next two steps. Returns whether those of the first are known."""
        self._current = None
        state = self._states.get(request.request_id)
        if _end(request.mm_features[-1]) <= computed_tokens:
            self.forget(request)
            return True
        state = state or self._add(request)
        wanted = self._wanted(state, computed_tokens)
        for index in state.fetches.keys() - wanted.keys():
            self._fetches.drop(state.fetches.pop(index))
        if wanted and self._lacks_input(request, computed_tokens):
            self._refused.add(request.request_id)
            return False
        is_ready = True
        for index, feature in wanted.items():
            fetch = self._fetch(state, index)
            is_due = feature.mm_position.offset < computed_tokens + self._step_tokens
            if is_due and (fetch is None or fetch.is_pending()):
                is_ready = False
        self._current = state
        return is_ready

    def _add(self, request: Request) -> _State:
        scope = scope_of(request)
        began = time.monotonic() - max(0.0, time.time() - request.arrival_time)
        # The request's ticket is for the lookup of its prompt.
        scope = Scope(scope.cache_salt, scope.traceparent, began=began)
        state = _State(request, request.lora_request if self._adapts_encoder else None, scope)
        self._states[request.request_id] = state
        return state

    def _upcoming(self, request: Request, computed_tokens: int) -> Iterator[tuple[int, Feature]]:
        """The media of the next two steps, with their indices."""
        for index, feature in enumerate(request.mm_features):
            if feature.mm_position.offset >= computed_tokens + 2 * self._step_tokens:
                break
            if _end(feature) > computed_tokens and not is_embedded(feature):
                yield index, feature

    def _lacks_input(self, request: Request, computed_tokens: int) -> bool:
        """An item that no request refers to does not count: another of this one can evict it."""
        referrers = self._engine.encoder_cache_manager.cached
        return any(
            not referrers.get(feature.identifier) and self._inputs.is_missing(request, feature)
            for _, feature in self._upcoming(request, computed_tokens)
        )

    def _wanted(self, state: _State, computed_tokens: int) -> dict[int, Feature]:
        """The features to fetch, by index. An instance that only encodes must publish even those
        that its own cache has.
        """
        local = self._engine.encoder_cache_manager.cached
        first: dict[str, tuple[int, Feature]] = {}
        for index, feature in self._upcoming(state.request, computed_tokens):
            must_publish = self._is_encoder_only and feature.identifier not in state.settled
            if must_publish or feature.identifier not in local:
                first.setdefault(feature.identifier, (index, feature))
        return dict(first.values())

    def _fetch(self, state: _State, index: int) -> Fetch | None:
        encoder = self._names.get(state.adapter)
        fetch = state.fetches.pop(index, None)
        if fetch and fetch.encoder != encoder:
            self._fetches.drop(fetch)
            fetch = None
        fetch = fetch or self._fetches.start(state.request.mm_features[index], encoder, state.scope)
        if fetch:
            state.fetches[index] = fetch
        return fetch

    def promise(self, identifier: str) -> bool:
        """Whether the item is in this process's memory."""
        self._promised.pop(identifier, None)
        state = self._current
        if state is None:
            return False
        features = state.request.mm_features
        indices = [at for at, feature in enumerate(features) if feature.identifier == identifier]
        # A client can give one identifier to items of different sizes.
        if len({features[index].mm_position.get_num_embeds() for index in indices}) > 1:
            return False
        fetch = next((state.fetches[index] for index in indices if index in state.fetches), None)
        if fetch and fetch.key and fetch.item:
            self._promised[identifier] = Load(fetch.key, fetch.item)
        return identifier in self._promised

    def allocated(self, request: Request, index: int) -> None:
        """vLLM has reserved memory for an item, to load it or to encode it."""
        identifier = request.mm_features[index].identifier
        self._loads.pop(identifier, None)
        if load := self._promised.pop(identifier, None):
            self._loads[identifier] = load

    def take_refused(self) -> set[str]:
        refused = self._refused
        self._refused = set()
        return refused

    def forget(self, request: Request) -> None:
        if state := self._states.pop(request.request_id, None):
            for fetch in state.fetches.values():
                self._fetches.drop(fetch)

    # The step is complete.

    def build_step(self, output: SchedulerOutput) -> Step:
        step = Step()
        scheduled = output.num_scheduled_tokens
        # Model runner V1 does not call the connector in an empty step, so loads wait for the next.
        if scheduled and self._loads:
            step.loads = self._take_loads()
        if self._states:
            step.encodes = self._encodes(output)
            for request_id in self._states.keys() & scheduled.keys():
                step.saves += self._settle(self._states[request_id])
        self._current = None
        self._promised.clear()
        self._names.end_step()
        self._fetches.end_step(0.0 if scheduled else _IDLE_WAIT_SECONDS)
        return step

    def _take_loads(self) -> dict[str, Load]:
        """Without those that vLLM has evicted again, after it preempted their request."""
        local = self._engine.encoder_cache_manager.cached
        loads = {name: load for name, load in self._loads.items() if name in local}
        self._loads = {}
        for load in loads.values():
            self._counters.add(encoder_hits=1, encoder_load_bytes=load.item.shape.nbytes)
        return loads

    def _encodes(self, output: SchedulerOutput) -> dict[str, Key]:
        """Counts the items that the step encodes, and returns the keys that are known."""
        keys = {}
        for request_id, indices in output.scheduled_encoder_inputs.items():
            state = self._states.get(request_id)
            if state is None:
                continue
            for index in indices:
                feature = state.request.mm_features[index]
                fetch = state.fetches.get(index)
                if fetch and fetch.key:
                    keys[feature.identifier] = fetch.key
                if not is_embedded(feature):
                    self._count_miss(fetch)
        return keys

    def _count_miss(self, fetch: Fetch | None) -> None:
        self._counters.add(encoder_misses=1)
        if fetch and (skip := fetch.skipped()):
            self._counters.skip(skip)

    def _settle(self, state: _State) -> list[Save]:
        """Ends the fetches of the items that vLLM has after this step. Returns their saves."""
        local = self._engine.encoder_cache_manager.cached
        saves = []
        for index, fetch in list(state.fetches.items()):
            identifier = state.request.mm_features[index].identifier
            if identifier not in local or fetch.is_pending():
                continue
            if self._is_producer and fetch.key and not fetch.item and not fetch.skipped():
                may_save, ttl = save_options(state.request)
                if may_save:
                    saves.append(Save(identifier, fetch.key, state.adapter, state.scope, ttl))
            self._fetches.drop(state.fetches.pop(index))
            state.settled.add(identifier)
        return saves
