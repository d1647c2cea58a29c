"""The saves in progress, as the scheduler sees them. A reference keeps their pages from being reused, whatever becomes of the request."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from ._messages import Transfer


@dataclass
class _Save:
    pages: list[Any]
    workers_left: int
    # The blocks that all workers have stored, as far as they have reported, and the callback that gets the final count.
    blocks: int
    on_stored: Callable[[int], None]


class Saves:
    def __init__(self, pool: Any, workers: int) -> None:
        self._pool, self._workers = pool, workers
        self._saves: dict[int, _Save] = {}
        self._numbers = itertools.count()
        self._stalled: list[int] = []

    def __bool__(self) -> bool:
        return bool(self._saves)

    def add(self, transfer: Transfer, on_stored: Callable[[int], None], *, is_required: bool) -> int | None:
        """Returns the save's number. It takes only required ones while other saves hold half of all pages."""
        pages = [page for run in transfer.runs for page in run.pages]
        held = {page.block_id for save in self._saves.values() for page in save.pages}
        if not is_required and 2 * len(held.difference(pages)) > len(self._pool.blocks):
            return None
        number = next(self._numbers)
        self._saves[number] = _Save([self._pool.blocks[page] for page in pages], self._workers, len(transfer.keys), on_stored)
        self._pool.touch(self._saves[number].pages)
        return number

    def finished(self, number: int, blocks: int) -> None:
        save = self._saves[number]
        save.workers_left, save.blocks = save.workers_left - 1, min(save.blocks, blocks)
        if not save.workers_left:
            del self._saves[number]
            self._pool.free_blocks(reversed(save.pages))
            save.on_stored(save.blocks)

    def hold(self, stalled: list[int], released: list[int]) -> None:
        """Also keeps the pages of stalled loads from being reused, once for each worker."""
        self._stalled += stalled
        self._pool.touch([self._pool.blocks[page] for page in stalled])
        for page in released:
            self._stalled.remove(page)
        self._pool.free_blocks([self._pool.blocks[page] for page in released])

    @contextmanager
    def released(self) -> Iterator[None]:
        """Drops the references for a moment, in which no page may be allocated."""
        pages = [page for save in self._saves.values() for page in save.pages]
        pages += [self._pool.blocks[page] for page in self._stalled]
        self._pool.free_blocks(pages)
        try:
            yield
        finally:
            self._pool.touch(pages)

    def will_free_pages(self) -> bool:
        return any(page.ref_cnt == 1 for save in self._saves.values() for page in save.pages)
