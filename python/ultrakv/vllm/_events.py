"""Describes stored and removed blocks as vLLM's KV events, for routers.

A block is announced once, after its parent, and withdrawn once, before its parent. Routers that
keep a set and routers that count references thus hold the same blocks.

Nodes do not tell engines what they evict, so the announced blocks are looked up again, in turn and
at a limited rate.
"""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

import contextlib
import itertools
import threading
import time
from collections.abc import Iterator
from typing import Any

from vllm.distributed import kv_events
from vllm.v1.core.kv_cache_utils import (
    generate_block_hash_extra_keys,
    maybe_convert_block_hash,
    to_event_extra_keys,
)

from ..errors import UltraKVError
from ._announced import Announced, Branch, Pages
from ._catalog import Catalog
from ._components import Components
from ._lookups import OpenCache
from ._names import Division, Scope
from ._requests import RequestState
from ._types import CacheManager, Request

# The keys that are looked up each second, and the keys that a lookup's fixed cost is worth.
_KEYS_PER_SECOND = 100_000
_LOOKUP_KEYS = 256
_ROUND_PAUSE_SECONDS = 1.0
_INNER_CHECKS_MIN = 64


class Events:
    def __init__(
        self,
        components: Components,
        manager: CacheManager,
        catalog: Catalog,
        open_cache: OpenCache,
        timeout: float,
    ) -> None:
        self._components = components
        self._manager = manager
        self._catalog = catalog
        self._open = open_cache
        self._timeout = timeout
        self.publisher: Any = None
        # The scheduler holds it from `take` until it has published, so that no removal overtakes.
        self.lock = threading.RLock()
        self._events: list[Any] = []
        self._announced = Announced()
        # Those that the engine has loaded from. A block is gone once none of them has it.
        self._divisions: frozenset[Division | None] = frozenset()
        self._closed = threading.Event()
        self._checker = threading.Thread(target=self._run, name="ultrakv-events", daemon=True)

    @property
    def is_on(self) -> bool:
        return bool(self._manager.enable_kv_cache_events)

    def take(self) -> list[Any]:
        with self.lock:
            events = self._events
            self._events = []
        return events

    def loads_from(self, division: Division | None) -> None:
        self._divisions |= {division}

    def announce(self, state: RequestState, keys: list[bytes], cached: int) -> None:
        """Announces those of a request's first `cached` blocks that routers do not know."""
        # Streamed input may have replaced the tokens that the keys stand for.
        if not self.is_on or keys is not state.prompt().keys:
            return
        request = state.request
        hashes = self._components.keys(request, cached)
        with self.lock:
            parent, start = self._announced.confirm(hashes)
            events = list(_stored_events(self._components, self._manager, request, start, cached))
            if not events:
                return
            self._events += events
            branch = Branch(parent, start, state.adapter, state.scope.cache_salt)
            branch.hashes = hashes[start:]
            branch.keys = keys[start:cached]
            branch.pages = {event.group_idx: list(event.block_hashes) for event in events}
            self._announced.add(branch)
            self._withdraw(self._announced.trim())
        if self._checker.ident is None:
            self._checker.start()

    def reset(self) -> None:
        """Starts anew, because vLLM's `AllBlocksCleared` makes routers forget every medium."""
        with self.lock:
            self._withdraw(self._announced.clear())

    def _withdraw(self, removed: list[Pages]) -> None:
        events = [
            kv_events.BlockRemoved(
                block_hashes=hashes, medium=kv_events.MEDIUM_STORAGE, group_idx=group
            )
            for pages in removed
            for group, hashes in pages.items()
        ]
        # Waiting events mean that a step is in progress. An idle engine takes none.
        if self._events or not self.publisher:
            self._events += events
        elif events and not self._closed.is_set():
            self.publisher.publish(kv_events.KVEventBatch(ts=time.time(), events=events))

    def _run(self) -> None:
        for number in itertools.count(1):
            if self._closed.wait(_ROUND_PAUSE_SECONDS):
                return
            with contextlib.suppress(UltraKVError):
                for branch in self._due():
                    if self._closed.is_set():
                        return
                    branch.checked_round = number
                    self._check(branch)

    def _due(self) -> list[Branch]:
        """The branches of a round: all leaves, and as many others, which take turns.

        A leaf's check covers its whole prompt. What lies beyond a fork is mostly generated text
        that the next turn has left out.
        """
        with self.lock:
            branches = self._announced.branches()
        branches.sort(key=lambda branch: branch.checked_round)
        leaves = [branch for branch in branches if not branch.children]
        inner = [branch for branch in branches if branch.children]
        return inner[: max(len(leaves), _INNER_CHECKS_MIN)] + leaves

    def _check(self, last: Branch) -> None:
        """Withdraws what is gone of the prompt that ends with this branch."""
        keys: list[bytes] = []
        with self.lock:
            if not last.keys:
                return
            path = last.path()
            for branch, end in path:
                keys += branch.keys[: end - branch.start]
                branch.confirmed = 0
        cached = self._cached(last, keys)
        with self.lock:
            for branch, end in path:
                # A save or a load that ended during the lookup is newer than its result.
                if branch.start <= cached < end and branch.confirmed <= cached:
                    self._withdraw(self._announced.cut(branch, cached))

    def _cached(self, branch: Branch, keys: list[bytes]) -> int:
        """Looks under the present names: after a change of the weights, the blocks are gone."""
        cached = 0
        own = self._catalog.own
        for division in (own, *self._divisions - {own}):
            names = self._catalog.chains(branch.adapter, division)
            self._closed.wait(len(names) * (len(keys) + _LOOKUP_KEYS) / _KEYS_PER_SECOND)
            caches = (self._open(name, Scope(branch.salt)) for name in names)
            found = (cache.match(keys, timeout=self._timeout).blocks for cache in caches)
            cached = max(cached, min(found, default=len(keys)))
            if cached == len(keys):
                break
        return cached

    def close(self) -> None:
        self._closed.set()


def _stored_events(
    components: Components, manager: CacheManager, request: Request, start: int, end: int
) -> Iterator[Any]:
    """An event for each group of full attention, about the blocks `start` to `end`."""
    adapter = request.lora_request
    ahead = components.lookahead
    for component in components.chains:
        if component.group is None or component.offset or start >= end:
            continue
        size = components.block_tokens // component.stride
        first = start * component.stride
        last = end * component.stride
        hashes = components.keys(request, last, size)
        ends = range((first + 1) * size, last * size + 1, size)
        extra_keys = [
            generate_block_hash_extra_keys(request, at - size, at + ahead, 0)[0] for at in ends
        ]
        lookahead = (
            {"lookahead_token_ids": [request.all_token_ids[at : at + ahead] for at in ends]}
            if ahead
            else {}
        )
        yield kv_events.BlockStored(
            block_hashes=list(map(maybe_convert_block_hash, hashes[first:])),
            parent_block_hash=maybe_convert_block_hash(hashes[first - 1]) if first else None,
            token_ids=request.all_token_ids[first * size : last * size],
            block_size=size,
            lora_id=adapter and adapter.lora_int_id,
            lora_name=adapter and adapter.lora_name,
            medium=kv_events.MEDIUM_STORAGE,
            extra_keys=to_event_extra_keys(extra_keys),
            group_idx=component.group,
            kv_cache_spec_kind=manager.kv_cache_event_metadata[component.group][0],
            **lookahead,
        )
