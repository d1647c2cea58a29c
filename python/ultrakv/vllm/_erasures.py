"""Evicts the pages of erased users from vLLM's own cache.

Each page is tagged with the user whose request filled it. A request that outlasts the erasure of
its user gets the tag `_ERASED`, and its pages are evicted after each step of its prompt and at its
end. The blocks that it generates in between follow evicted ones, so no request can hit them.
"""

from __future__ import annotations

import itertools
import threading
import time
from array import array
from collections import deque
from collections.abc import Callable, Iterable
from typing import NamedTuple

import numpy as np

from .._reporter import INTERVAL_SECONDS, user_digest
from ._requests import RequestState
from ._types import PagePool, Request, Tables

_NO_USER = 0
_ERASED = 1
# Set in the tag of every user, which therefore differs from those two.
_USER_BIT = 2
_RECENT_USERS_MAX = 16_384


class _Order(NamedTuple):
    # The digests of the users; `None` stands for all.
    users: list[int] | None
    is_done: threading.Event


class Erasures:
    def __init__(
        self, pool: PagePool, requests: dict[str, RequestState], wake: Callable[[], None]
    ) -> None:
        """`wake` has the scheduler's thread call `apply` soon, even if the engine is idle."""
        self._pool = pool
        self._requests = requests
        self._wake = wake
        # By page. The array is quicker to write, and its view to search.
        self.tags = array("Q", [_NO_USER]) * len(pool.blocks)
        self._view = np.frombuffer(self.tags, np.uint64)
        # An order that is not done in time is included in the next.
        self._orders: deque[_Order] = deque(maxlen=1)
        # When recent users were erased, the oldest first, and when all last were. vLLM dates a
        # request's arrival by the wall clock.
        self._erased_at: dict[int, float] = {}
        self._all_erased_at = 0.0
        self._is_eviction_due = False

    def erase(self, users: list[int] | None) -> bool:
        """On the reporter's thread. Returns whether the pages were evicted in time."""
        order = _Order(users, threading.Event())
        self._orders.append(order)
        self._wake()
        return order.is_done.wait(INTERVAL_SECONDS)

    def tag_of(self, request: Request, cache_salt: str | None) -> int:
        """A request can reach the scheduler after an erasure that came later than it."""
        self.apply()
        if not cache_salt:
            return _NO_USER
        tag = user_digest(cache_salt) | _USER_BIT
        erased_at = self._erased_at.get(tag, 0.0)
        if erased_at:
            # An earlier request of the user may have generated its first block.
            self._evict()
        erased_at = max(erased_at, self._all_erased_at)
        return _ERASED if erased_at and request.arrival_time < erased_at else tag

    def note_prefill(self, state: RequestState) -> None:
        self._is_eviction_due |= state.user == _ERASED

    def note_copies(self, copies: Iterable[tuple[int, int]]) -> None:
        """vLLM caches a copy of a page that its request goes on writing to."""
        for source, copy in copies:
            self.tags[copy] = self.tags[source]

    def note_end(self, state: RequestState, tables: Tables) -> None:
        # Another connector may have filled the pages of a request that had no step.
        if not state.is_running:
            self._view[list(itertools.chain.from_iterable(tables))] = state.user
        self._is_eviction_due |= state.user == _ERASED

    def apply(self) -> None:
        """On the scheduler's thread, whenever all pages that vLLM has cached are tagged."""
        if self._orders:
            order = self._orders.pop()
            self._tag_erased(order.users)
            self._evict()
            order.is_done.set()
        elif self._is_eviction_due:
            self._evict()

    def _tag_erased(self, users: list[int] | None) -> None:
        if users is None:
            tags = {state.user for state in self._requests.values()} - {_NO_USER}
            self._view[self._view != _NO_USER] = _ERASED
            self._all_erased_at = time.time()
        else:
            tags = {user | _USER_BIT for user in users}
            self._view[np.isin(self._view, np.fromiter(tags, np.uint64))] = _ERASED
            self._remember(tags)
        for state in self._requests.values():
            if state.user in tags:
                state.user = _ERASED

    def _remember(self, tags: set[int]) -> None:
        for tag in tags:
            self._erased_at.pop(tag, None)
            self._erased_at[tag] = time.time()
        surplus = max(len(self._erased_at) - _RECENT_USERS_MAX, 0)
        for tag in list(itertools.islice(self._erased_at, surplus)):
            del self._erased_at[tag]

    def _evict(self) -> None:
        self._is_eviction_due = False
        blocks = self._pool.blocks
        pages = np.flatnonzero(self._view == _ERASED).tolist()
        self._pool.evict_blocks({page for page in pages if blocks[page].block_hash is not None})
        # vLLM may yet cache the pages that are in use.
        for page in pages:
            if not blocks[page].ref_cnt:
                self.tags[page] = _NO_USER


def is_erased(tag: int) -> bool:
    return tag == _ERASED
