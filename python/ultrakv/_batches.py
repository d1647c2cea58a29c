"""Divides the blocks of a load or store among nodes and connections."""

from __future__ import annotations

import math

from . import _memory
from ._connection import Batch
from .keys import Location, Member

_STRIPE_BYTES_MIN = 8 << 20
_STRIPE_BLOCKS = 16


def batches_of(location: Location, start: int, views: list[memoryview]) -> list[Batch]:
    """The blocks from `start` on, by node."""
    members = location.members[start - location.start : start - location.start + len(views)]
    if members and members.count(members[0]) == len(members):
        return [Batch(members[0], range(start, start + len(views)), views)]
    groups: dict[Member, list[int]] = {}
    for position, member in enumerate(members, start):
        groups.setdefault(member, []).append(position)
    return [Batch(member, positions, [views[position - start] for position in positions]) for member, positions in groups.items()]


def stripes_of(batch: Batch, count: int) -> list[Batch]:
    """Splits a load into at most `count` consecutive parts."""
    views = batch.views
    count = min(count, len(views) * len(views[0]) // _STRIPE_BYTES_MIN, math.ceil(len(views) / _STRIPE_BLOCKS))
    if count < 2 or not _memory.is_shared(views[0]):
        return [batch]
    size = math.ceil(len(views) / count)
    return [Batch(batch.member, batch.positions[at : at + size], views[at : at + size]) for at in range(0, len(views), size)]


def first_undone(batches: list[Batch], end: int) -> int:
    return min([batch.positions[batch.done] for batch in batches if batch.done < len(batch.views)], default=end)
