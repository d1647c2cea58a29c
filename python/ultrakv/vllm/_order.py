"""vLLM's order of eviction, which is its queue of free pages. A page that is being saved leaves it,
and vLLM would put it back at the hot end.
"""

from __future__ import annotations

import itertools
from typing import NamedTuple

from ._types import Page, PagePool


class Place(NamedTuple):
    """Where consecutive pages of a chain were in the queue. vLLM evicts them from the last."""

    pages: list[int]
    # The page that was to be evicted after them, and its hash at that time.
    successor: Page
    successor_hash: bytes | None


class EvictionOrder:
    def __init__(self, pool: PagePool) -> None:
        self._pool = pool
        # The places of the pages that have left the queue, by their coldest page.
        self._places: dict[int, Place] = {}

    def coldest(self, count: int) -> list[int]:
        pages = self._pool.free_block_queue.iter_blocks_after(None)
        return [page.block_id for page in itertools.islice(pages, count)]

    def note_place(self, pages: list[int]) -> Place | None:
        """To be called before the pages leave the queue. `None` if all are in use."""
        blocks = self._pool.blocks
        first_free = next((blocks[page] for page in pages if not blocks[page].ref_cnt), None)
        if first_free is None:
            return None
        # A chain's end follows its start in the queue if a save has outlasted the request.
        own = set(pages)
        successor = first_free.next_free_block
        while successor.block_id in own:
            successor = successor.next_free_block
        place = Place(pages, successor, successor.block_hash)
        self._places[pages[-1]] = place
        return place

    def drop_place(self, place: Place) -> None:
        self._places.pop(place.pages[-1], None)

    def restore(self, place: Place) -> None:
        """Moves the pages, which vLLM has just appended to the queue, back to their place."""
        self.drop_place(place)
        blocks = (self._pool.blocks[page] for page in reversed(place.pages))
        freed = [page for page in blocks if not page.ref_cnt and page.block_hash is not None]
        successor = self._successor(place)
        if not freed or successor.block_id in place.pages:
            return
        _link(freed[0].prev_free_block, freed[-1].next_free_block)
        _link(successor.prev_free_block, freed[0])
        _link(freed[-1], successor)

    def _successor(self, place: Place) -> Page:
        # Where the successor is being saved too, its own successor stands in for it.
        for _ in range(len(self._places)):
            place = self._places.get(place.successor.block_id, place)
        successor = place.successor
        if successor.prev_free_block is None or successor.block_hash is not place.successor_hash:
            # vLLM has reached it meanwhile, so these pages are the coldest.
            return self._pool.free_block_queue.fake_free_list_head.next_free_block
        return successor


def _link(colder: Page, hotter: Page) -> None:
    colder.next_free_block = hotter
    hotter.prev_free_block = colder
