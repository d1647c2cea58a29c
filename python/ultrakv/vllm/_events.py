"""Describes stored and removed blocks as vLLM's KV events, for routers.

Nodes do not tell engines what they evict, so the announced blocks are looked up again, in turn and
at a limited rate.
"""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from vllm.distributed import kv_events
from vllm.v1.core.kv_cache_utils import (
    generate_block_hash_extra_keys,
    maybe_convert_block_hash,
    to_event_extra_keys,
)

from ..client import Namespace
from ..errors import UltraKVError
from ._components import Components

# The most keys of announced chains. Older announcements are withdrawn, since their removal would go
# unnoticed.
_KEYS_MAX = 1 << 21
# The keys that are looked up each second, and the keys that a lookup's fixed cost is worth.
_KEYS_PER_SECOND = 100_000
_LOOKUP_KEYS = 256


class _Announced(NamedTuple):
    # The chains under their present names. After a change of the weights, the blocks are gone for
    # this engine.
    chains: Callable[[], list[Namespace]]
    keys: list[bytes]
    start: int
    # For each group, the pages of a block, and the hashes of those from `start` on.
    hashes: dict[int, tuple[int, list[Any]]]


class Events:
    def __init__(self, components: Components, manager: Any, timeout: float) -> None:
        self._components = components
        self._manager = manager
        self._timeout = timeout
        self.publisher: Any = None
        self._events: deque[Any] = deque()
        # Oldest first, by a number.
        self._announced: dict[int, _Announced] = {}
        self._count = 0
        self._keys = 0
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._checker = threading.Thread(target=self._check, name="ultrakv-events", daemon=True)

    def take(self) -> list[Any]:
        return [self._events.popleft() for _ in range(len(self._events))]

    def stored(
        self, request: Any, chains: Callable[[], list[Namespace]], keys: list[bytes], start: int
    ) -> None:
        if not (
            events := list(
                _stored_events(self._components, self._manager, request, start, len(keys))
            )
        ):
            return
        self._events += events
        hashes = {
            event.group_idx: (self._components.block_tokens // event.block_size, event.block_hashes)
            for event in events
        }
        with self._lock:
            self._announced[self._count] = _Announced(chains, keys, start, hashes)
            self._count += 1
            self._keys += len(keys) + _LOOKUP_KEYS
        while self._keys > _KEYS_MAX:
            with self._lock:
                oldest = next(iter(self._announced), 0)
            self._events += self._withdraw(oldest, 0)
        if self._count == 1:
            self._checker.start()

    def _withdraw(self, number: int, cached: int) -> list[Any]:
        """The events that remove an announcement's blocks after the first `cached`."""
        with self._lock:
            if (announced := self._announced.get(number)) is None or cached >= len(announced.keys):
                return []
            chains, keys, start, hashes = announced
            if (left := max(cached - start, 0)) == 0:
                self._keys -= len(self._announced.pop(number).keys) + _LOOKUP_KEYS
            else:
                rest = {
                    group: (each, pages[: left * each]) for group, (each, pages) in hashes.items()
                }
                self._announced[number] = _Announced(chains, keys[:cached], start, rest)
                self._keys -= len(keys) - cached
        removed = ((group, pages[left * each :][::-1]) for group, (each, pages) in hashes.items())
        return [
            kv_events.BlockRemoved(
                block_hashes=pages, medium=kv_events.MEDIUM_STORAGE, group_idx=group
            )
            for group, pages in removed
        ]

    def _check(self) -> None:
        while not self._closed.wait(1):
            with self._lock:
                announced = list(self._announced.items())
            for number, (chains, keys, _, _) in announced:
                if not (caches := chains()):
                    continue
                if self._closed.wait(len(caches) * (len(keys) + _LOOKUP_KEYS) / _KEYS_PER_SECOND):
                    return
                try:
                    events = self._withdraw(
                        number,
                        min(cache.match(keys, timeout=self._timeout).blocks for cache in caches),
                    )
                except UltraKVError:
                    break
                if events and self.publisher and not self._closed.is_set():
                    self.publisher.publish(kv_events.KVEventBatch(ts=time.time(), events=events))
                else:
                    self._events += events

    def close(self) -> None:
        self._closed.set()


def _stored_events(
    components: Components, manager: Any, request: Any, start: int, end: int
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
        parent, *hashes = [
            None,
            *map(maybe_convert_block_hash, components.keys(request, last, size)),
        ][first:]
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
            block_hashes=hashes,
            parent_block_hash=parent,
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
