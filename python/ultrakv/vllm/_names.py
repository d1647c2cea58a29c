"""The namespaces of a model's blocks.

A block's heads are cut into equal *ranges*, by default one for each distinct rank of the engine
that stores it. The ranges of the ranks on one machine are the *parts* of one chain. Each such
*division* has its own namespaces.
"""

from __future__ import annotations

import functools
import socket
import time
from typing import Any, NamedTuple

from .._checkpoint import digest_of
from ..layout import Layout
from ._heads import Heads


class Scope(NamedTuple):
    """What a request adds to its calls: the arguments of `Namespace.for_user` and `for_request`."""

    cache_salt: str | None = None
    traceparent: str | None = None
    ticket: str | None = None
    will_keep: bool = False
    # By `time.monotonic()`, because the wall clock may be set while a request runs.
    began: float | None = None
    is_too_slow: bool = False
    local_blocks: int = 0
    tail_tokens: int = 0
    is_late: bool = False
    is_reported: bool = False

    def __reduce__(self) -> tuple[object, ...]:
        """A worker may be on another machine, with another clock."""
        return _receive_scope, (tuple(self), socket.gethostname(), time.monotonic())

    def began_wall_time(self) -> float | None:
        """`began` as `for_request` takes it."""
        return self.began and time.time() - (time.monotonic() - self.began)


def _receive_scope(fields: tuple[Any, ...], host: str, sent_at: float) -> Scope:
    scope = Scope(*fields)
    if scope.began is None or host == socket.gethostname():
        return scope
    return scope._replace(began=time.monotonic() - (sent_at - scope.began))


class Division(NamedTuple):
    # `None` stands for the number in which this engine stores, which can differ by pipeline stage.
    ranges: int | None
    # So many consecutive ranges share a chain.
    parts: int


class Name(NamedTuple):
    """The namespace of a chain."""

    model: str
    layout: Layout | None
    part_bytes: int
    parts: int = 1
    # `Heads.variants`, only for the first chain, to which windows and states are attached.
    variants: tuple[int, ...] = ()


class Format(NamedTuple):
    """Describes the blocks that are cut into as many ranges as there are `settings`."""

    # For each range, a digest of what determines its bytes, besides the weights and the tokens.
    settings: tuple[str, ...]
    # The layout and the bytes of a range, for each of `Components.chains`.
    shapes: tuple[tuple[Layout | None, int], ...]


class Naming(NamedTuple):
    """All that determines the names of one worker's blocks."""

    weights: str
    heads: Heads
    formats: tuple[Format, ...]


class Site(NamedTuple):
    """How a worker reaches the cluster. Only workers at one site can store parts of one chain."""

    # The ids of the node on its machine, and of the one that maps its GPU pages.
    local: str | None
    mapped_by: str | None
    parts_max: int


def parts_within(ranks: int, parts_max: int) -> int:
    """The most parts with which so many ranks fill whole chains."""
    return max(parts for parts in range(1, parts_max + 1) if ranks % parts == 0)


@functools.lru_cache(1024)
def chains_by_range(naming: Naming, division: Division) -> dict[int, tuple[Name, ...]]:
    """For each range that has some of the worker's heads, the chains that it is a part of."""
    ranges = division.ranges or naming.heads.distinct
    settings, shapes = next(it for it in naming.formats if len(it.settings) == ranges)
    chains = {}
    for number in naming.heads.needed(ranges):
        digest = digest_of([settings[number - number % division.parts], naming.weights])
        chains[number] = tuple(
            Name(f"vllm/{digest}/{at}", *shape, division.parts, () if at else naming.heads.variants)
            for at, shape in enumerate(shapes)
        )
    return chains
