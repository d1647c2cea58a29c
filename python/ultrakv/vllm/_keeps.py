"""Has the cluster keep the prompts of requests that ask for it.

The quota is reserved beside the request's lookup, so that the outcome is known by its first token.
The blocks are kept once they are saved.
"""

from __future__ import annotations

import math
import threading
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any, NamedTuple

from ..errors import UltraKVError
from ..keys import Keys
from ._catalog import Catalog
from ._components import Components
from ._heads import ATTACHMENTS_MAX
from ._lookups import OpenCache
from ._names import Name, Scope
from ._requests import RequestState, Retention
from ._saves import Saves

_THREADS = 4
_PENDING_MAX = 1024
_SECONDS_MAX = 24 * 3600
_MARKS_MAX = 4
_RESERVED_BYTES_MAX = 2**32 - 1


class Mark(NamedTuple):
    """A prefix to keep."""

    blocks: int
    seconds: float


class Order(NamedTuple):
    scope: Scope
    keys: list[bytes]
    # Each is longer than the one before it.
    marks: list[Mark]
    # The key of the tail that has the prompt's states, if it ends inside a block.
    tail: str = ""


def _marked_tokens(parameters: dict[str, Any], tokens: int) -> list[tuple[int, Any]]:
    """The end and the seconds of each mark. Raises `TypeError` or `ValueError`."""
    prompt = range(tokens)
    marks = parameters.get("ultrakv_keep_marks")
    if marks is None:
        return [(len(prompt[: parameters.get("ultrakv_keep_tokens")]), parameters["ultrakv_keep"])]
    if not 0 < len(marks) <= _MARKS_MAX:
        raise ValueError
    return [(len(prompt[: -after or None][:limit]), seconds) for seconds, after, limit in marks]


def _refused(code: str) -> Future[Retention]:
    outcome: Future[Retention] = Future()
    outcome.set_result(Retention(0, 0, code))
    return outcome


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
        # Two pools, because keeping takes far longer than reserving.
        self._reserving = ThreadPoolExecutor(_THREADS, "ultrakv-reserve")
        self._keeping = ThreadPoolExecutor(_THREADS, "ultrakv-keep")
        self._pending = threading.Semaphore(_PENDING_MAX)
        self._waiting: list[tuple[RequestState, Order]] = []

    def reserve(self, state: RequestState) -> None:
        """Takes a request whose turn has come. It may be called again."""
        if state.reservation or state.retention or not state.may_save:
            return
        chains = self._catalog.chains(state.adapter)
        if not chains or not state.name_media():
            return
        order = self._order(state)
        # A prompt without a whole block will never be stored.
        if order and order.keys and self._pending.acquire(blocking=False):
            state.reservation = self._reserving.submit(self._send, chains, order, is_stored=False)
            state.reservation.add_done_callback(lambda _: self._pending.release())

    def add(self, state: RequestState) -> None:
        """Takes a request whose prompt has just been computed."""
        order = self._order(state)
        if order is None:
            state.retention = _refused("retention_invalid")
        elif not self._pending.acquire(blocking=False):
            state.retention = _refused("retention_unavailable")
        else:
            state.retention = Future()
            if not order.keys:
                # The node refuses this, and also tells the gateway.
                order = Order(order.scope, [b"\0"], [Mark(1, 1)])
            self._waiting.append((state, order))

    def start_saved(self) -> None:
        waiting = self._waiting
        self._waiting = []
        for state, order in waiting:
            keys = order.keys
            is_saving = self._saves.stored_at(state.adapter, len(keys) - 1, keys[-1]) == math.inf
            if is_saving or not self._catalog.has_names(state.adapter, state.names_step):
                self._waiting.append((state, order))
            else:
                chains = self._catalog.chains(state.adapter)
                state.retention = self._keeping.submit(self._keep, chains, order, state.reservation)
                state.retention.add_done_callback(lambda _: self._pending.release())

    def _order(self, state: RequestState) -> Order | None:
        """`None` if the request's parameters are not valid."""
        components = self._components
        tokens = state.request.num_prompt_tokens
        try:
            ends = _marked_tokens(state.request.kv_transfer_params or {}, tokens)
        except (TypeError, ValueError):
            return None
        loadable = components.last_hit(tokens) + components.dropped
        keys = components.keys(state.hashed(), loadable)
        durations: dict[int, float] = {}
        for end, seconds in ends:
            if type(seconds) not in (int, float) or not 0 < seconds <= _SECONDS_MAX:
                return None
            blocks = min(len(keys), math.ceil(end / components.block_tokens))
            # Windows and states are saved only at the end of a prompt.
            if components.attachments:
                blocks = len(keys)
            durations[blocks] = max(seconds, durations.get(blocks, 0))
        marks = sorted(Mark(blocks, seconds) for blocks, seconds in durations.items() if blocks)
        tail = components.tail_key(state.hashed(), components.tokens(components.reach(tokens)))
        return Order(state.scope, keys[: max(durations)], marks, tail)

    def _keep(
        self, chains: list[Name], order: Order, reservation: Future[Retention] | None
    ) -> Retention:
        # The gateway takes the later report. The client's timeout bounds the wait.
        if reservation:
            wait([reservation])
        return self._send(chains, order, is_stored=True)

    def _send(self, chains: list[Name], order: Order, *, is_stored: bool) -> Retention:
        """Keeps or reserves the marks. No chain is asked for more than an earlier one has got."""
        if not chains:
            return Retention(0, 0, "retention_not_cached")
        keys = Keys(order.keys)
        blocks = len(keys)
        limit = None
        refusal = None
        # Only the longest prefix takes quota.
        marks = order.marks if is_stored else order.marks[-1:]
        calls = [(mark, name) for mark in marks for name in chains]
        for mark, name in calls:
            try:
                kept = self._open(name, order.scope).keep_prefix(
                    keys[: min(blocks, mark.blocks)],
                    mark.seconds,
                    self._attachments(name, order),
                    reserve=None if is_stored else self._sizes(name, blocks),
                    count_as=self._model,
                    is_partial=refusal is not None or (mark, name) != calls[-1],
                )
            except UltraKVError as error:
                refusal = Retention(0, 0, error.code)
                # What the other chains keep of earlier turns must still be renewed.
                if error.code in ("retention_quota", "retention_full", "retention_write_budget"):
                    continue
                break
            if kept.limit:
                blocks = kept.blocks
                limit = kept.limit
        tokens = blocks * self._components.block_tokens
        return refusal or Retention(tokens, marks[-1].seconds, limit)

    def _attachments(self, name: Name, order: Order) -> list[str]:
        """The last whole block's states are kept too, in case the tail is not cached."""
        of_tail = self._components.tail_names(name.variants, order.tail) if order.tail else ()
        names = [*of_tail, *self._components.attachment_names(name.variants)]
        return names if len(names) <= ATTACHMENTS_MAX else list(of_tail)

    def _sizes(self, name: Name, blocks: int) -> tuple[int, int]:
        return name.part_bytes, min(self._components.attachment_bytes(blocks), _RESERVED_BYTES_MAX)

    def close(self) -> None:
        self._keeping.shutdown(cancel_futures=True)
        self._reserving.shutdown(cancel_futures=True)
