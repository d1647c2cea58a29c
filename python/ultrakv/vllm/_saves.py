"""The saves in progress, as the scheduler sees them.

A reference keeps their pages from being reused, whatever becomes of the request.
"""

from __future__ import annotations

import itertools
import math
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from time import monotonic
from typing import NamedTuple

from ._messages import Save, adapter_id
from ._steps import Steps
from ._types import Page, PagePool

_SAVES_MAX = 1024
# Enough for the saves that end while the result of a lookup is fresh.
_ENDED_MAX = 64


@dataclass
class _Save:
    adapter: int
    keys: list[bytes]
    pages: list[int]
    # The ranks that have not reported its end.
    ranks: set[int]
    # The blocks that all workers have stored, as far as they have reported, and the callback that
    # gets the final count.
    blocks: int
    on_stored: Callable[[int], None]
    ended: float = math.inf
    is_given_up: bool = False


class After(NamedTuple):
    """What a save waits for: the last step that filled its pages, and an earlier save."""

    step: int
    save: int | None = None


class Saves:
    def __init__(self, pool: PagePool, workers: int, steps: Steps) -> None:
        self._pool = pool
        self._steps = steps
        # Those that the workers may not start yet.
        self.waiting: dict[int, After] = {}
        self._workers = workers
        self._saves: dict[int, _Save] = {}
        self._ended: deque[_Save] = deque(maxlen=_ENDED_MAX)
        self._numbers = itertools.count()
        # The references that saves have to each page, and the pages of stalled transfers.
        self._references: Counter[int] = Counter()
        self._stalled: list[int] = []

    def __bool__(self) -> bool:
        return bool(self._saves)

    def _blocks(self, pages: list[int]) -> list[Page]:
        return [self._pool.blocks[page] for page in pages]

    def is_running(self, number: int) -> bool:
        return number in self._saves

    def is_full(self) -> bool:
        return len(self._saves) >= _SAVES_MAX

    def add(
        self, save: Save, keys: list[bytes], after: After, on_stored: Callable[[int], None]
    ) -> int:
        """Returns the save's number."""
        number = next(self._numbers)
        self.waiting[number] = after
        pages = [page for run in save.runs for page in run.pages]
        self._saves[number] = _Save(
            adapter_id(save.adapter), keys, pages, set(range(self._workers)), save.blocks, on_stored
        )
        self._pool.touch(self._blocks(pages))
        self._references.update(pages)
        return number

    def take_ready(self) -> list[int]:
        """The numbers of the saves that have nothing more to wait for."""
        ready = [
            number
            for number, after in self.waiting.items()
            if self._steps.has_ended(after.step) and after.save not in self._saves
        ]
        for number in ready:
            del self.waiting[number]
        return ready

    def finished(self, number: int, rank: int, blocks: int) -> None:
        """Only a rank's first report counts. It reports again if the save is then given up."""
        save = self._saves.get(number)
        if save is None or rank not in save.ranks:
            return
        save.ranks.remove(rank)
        save.blocks = min(save.blocks, blocks)
        if save.ranks:
            return
        save.ended = monotonic()
        self.waiting.pop(number, None)
        self._ended.append(self._saves.pop(number))
        self._pool.free_blocks(self._blocks(save.pages[::-1]))
        for page in save.pages:
            self._references[page] -= 1
            if not self._references[page]:
                del self._references[page]
        save.on_stored(save.blocks)

    def cancel(self, number: int) -> None:
        """Ends a save that no worker has got."""
        for rank in range(self._workers):
            self.finished(number, rank, 0)

    def stored_at(self, adapter: int, block: int, key: bytes | None) -> float:
        """When a recent save stored this block: infinity if one is in progress, and 0 if there
        is none.
        """
        saves = (
            save
            for save in (*self._saves.values(), *self._ended)
            if block < save.blocks and save.keys[block] == key
        )
        return max((save.ended for save in saves if save.adapter == adapter), default=0.0)

    def pinned(self) -> set[int]:
        """The pages that would be free but for the saves."""
        return {
            page
            for page, count in self._references.items()
            if self._pool.blocks[page].ref_cnt == count
        }

    def using(self, pages: set[int]) -> list[int]:
        """The numbers of the saves that have any of these pages."""
        return [number for number, save in self._saves.items() if not pages.isdisjoint(save.pages)]

    def give_up(self, number: int) -> bool:
        """Returns whether the save was still wanted."""
        save = self._saves[number]
        was_wanted = not save.is_given_up
        save.is_given_up = True
        self.waiting.pop(number, None)
        return was_wanted

    def forget_messages(self) -> list[int]:
        """Returns all numbers. The workers may have missed the order to give one up."""
        for save in self._saves.values():
            save.is_given_up = False
        return list(self._saves)

    def hold(self, stalled: list[int], released: list[int]) -> None:
        """Also keeps the pages of stalled transfers from being reused, once for each worker."""
        self._stalled += stalled
        self._pool.touch(self._blocks(stalled))
        for page in released:
            self._stalled.remove(page)
        self._pool.free_blocks(self._blocks(released))

    @contextmanager
    def released(self) -> Iterator[None]:
        """Drops the references for a moment, in which no page may be allocated."""
        blocks = self._blocks([*self._references.elements(), *self._stalled])
        self._pool.free_blocks(blocks)
        try:
            yield
        finally:
            self._pool.touch(blocks)
