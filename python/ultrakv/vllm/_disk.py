"""What a lookup says about the parts of a hit that are only on disk."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from ..keys import Checkpoints


class DiskTime(NamedTuple):
    """A load's reads take so many seconds, once the disks are free at that `monotonic()` time."""

    free_at: float
    seconds: float


def in_memory(match: Checkpoints, local: int) -> Checkpoints:
    """The same result without what is only on disk, for an engine that has `local` blocks."""
    found = [b"\1" * match.blocks, *match.attached.values(), match.tails]
    rows = [bytearray(row) for row in found]
    for run in match.disk.runs:
        row = rows[run.row]
        row[run.first : run.end] = bytes(len(row[run.first : run.end]))
    chain, *attached, tails = map(bytes, rows)
    blocks = (chain + b"\0").find(0, min(local, match.blocks))
    return Checkpoints(blocks, dict(zip(match.attached, attached, strict=True)), tails)


def read_seconds(match: Checkpoints, needed: Sequence[range]) -> float:
    """The time to read these items of each row."""
    seconds = 0.0
    for run in match.disk.runs:
        items = needed[run.row]
        count = min(run.end, items.stop) - max(run.first, items.start)
        seconds += run.seconds * max(count, 0) / (run.end - run.first)
    return seconds
