"""Shared memory through which pages pass when a node cannot reach them, or must not.

Pages of another parallel size are put together here, so that each crosses the bus in one piece.
"""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from ..client import Client, Namespace
from ._pages import Pages
from ._types import GpuEvent

# Transfers move in chunks: the nodes work on two while the GPU copies one and has one queued.
CHUNKS = 4
_CHUNK_BYTES = 12 << 20


class Range(NamedTuple):
    """A stored range of heads."""

    cache: Namespace
    # See `Heads.units`.
    units: range


class Stored(NamedTuple):
    """A worker's pages, their heads, and the stored ranges that have those heads."""

    pages: Pages
    units: range
    ranges: list[Range]
    # Only so many slots of a tail's page are stored. The others hold tokens that its name lacks.
    slots: int | None = None

    @property
    def is_whole(self) -> bool:
        """Whether a page is one stored range."""
        return self.ranges[0].units == self.units

    @property
    def range_bytes(self) -> int:
        return self.pages.block_bytes * len(self.ranges[0].units) // len(self.units)

    @property
    def staged_bytes(self) -> int:
        """The staging memory that a page needs."""
        return self.pages.block_bytes + (
            0 if self.is_whole else len(self.ranges) * self.range_bytes
        )


class Chunk:
    """Some pages in staging memory, followed by their ranges unless they are stored whole.

    They lie in the order of their numbers, so that neighbours move in one copy.
    """

    def __init__(self, memory: memoryview, stored: Stored, pages: list[int]) -> None:
        self.pages = pages
        self._stored = stored
        self._slots = {page: slot for slot, page in enumerate(sorted(pages))}
        self._whole = memory[: len(pages) * stored.pages.block_bytes]
        self._ranges = [self._whole]
        if not stored.is_whole:
            size = len(pages) * stored.range_bytes
            rest = memory[len(self._whole) :]
            self._ranges = [rest[at * size : (at + 1) * size] for at in range(len(stored.ranges))]

    def buffers(self) -> list[list[memoryview]]:
        """For each range, a buffer for each block."""
        size = self._stored.range_bytes
        starts = [self._slots[page] * size for page in self.pages]
        return [[area[start : start + size] for start in starts] for area in self._ranges]

    def to_pages(self, count: int) -> GpuEvent | None:
        """Starts to fill the first pages. Returns an event behind that, unless it is done."""
        for heads, stored in self._overlaps():
            np.copyto(heads, stored)
        slots = {page: self._slots[page] for page in sorted(self.pages[:count])}
        return self._stored.pages.copy(slots, self._whole, load=True)

    def from_pages(self) -> None:
        copied = self._stored.pages.copy(self._slots, self._whole, load=False)
        if copied is not None:
            copied.synchronize()
        if self._stored.slots is not None:
            self._stored.pages.clear_after(self._whole, self._stored.slots)
        for heads, stored in self._overlaps():
            np.copyto(stored, heads)

    def _overlaps(self) -> list[tuple[Any, Any]]:
        """Pairs of views of the same heads, in the pages and in a range."""
        own = self._stored.units
        pairs: list[tuple[Any, Any]] = []
        for (_, units), area in zip(self._stored.ranges, self._ranges, strict=True):
            if area is not self._whole:
                common = range(max(own.start, units.start), min(own.stop, units.stop))
                in_pages = self._views(self._whole, own, common)
                pairs += zip(in_pages, self._views(area, units, common), strict=True)
        return pairs

    def _views(self, area: memoryview, units: range, wanted: range) -> list[Any]:
        """For each section of the blocks in `area`, which have `units`, a view of some units."""
        blocks = np.frombuffer(area, np.uint8).reshape(len(self.pages), -1)
        views = []
        start = 0
        for rows, row_bytes in self._stored.pages.sections:
            end = start + rows * row_bytes * len(units) // len(self._stored.units)
            section = blocks[:, start:end].reshape(len(self.pages), rows, len(units), -1)
            views.append(section[:, :, wanted.start - units.start : wanted.stop - units.start])
            start = end
        return views


class Staging:
    """The memory of one transfer at a time.

    Nodes do not see vLLM's pages this way, so a late write cannot reach a page that vLLM has
    reused. Memory that a timed-out load has detached is replaced.
    """

    def __init__(self, client: Client, largest: Pages) -> None:
        self._client = client
        self._pages = largest
        self._memory: memoryview
        self._is_pinned = False
        self._allocate(max(_CHUNK_BYTES, largest.block_bytes))

    def _allocate(self, chunk_bytes: int) -> None:
        memory = self._client.buffer(CHUNKS * chunk_bytes)
        self.close()
        self._is_pinned = self._pages.pin(memory)
        self._memory = memory
        self._chunk_bytes = chunk_bytes
        self._was_shared = self._client.is_shared(memory)

    def prepare(self, stored: Stored) -> None:
        if self.is_detached() or self._chunk_bytes < stored.staged_bytes:
            self._allocate(max(self._chunk_bytes, stored.staged_bytes))

    def chunk_pages(self, stored: Stored) -> int:
        return self._chunk_bytes // stored.staged_bytes

    def chunk(self, number: int, stored: Stored, pages: list[int]) -> Chunk:
        return Chunk(self._memory[number % CHUNKS * self._chunk_bytes :], stored, pages)

    def is_detached(self) -> bool:
        return self._was_shared and not self._client.is_shared(self._memory)

    def close(self) -> None:
        if self._is_pinned:
            self._pages.unpin(self._memory)
        self._is_pinned = False
