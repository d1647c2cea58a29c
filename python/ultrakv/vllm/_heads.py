"""Divides a worker's pages into fixed ranges of K/V heads, so that engines of different tensor-parallel sizes share blocks."""

from __future__ import annotations

import math
from typing import Any, NamedTuple

from ._config import has_plain_heads
from ._release import Group

# The default number of ranges at most: the GPUs of one machine.
_RANGES = 8


class Rank(NamedTuple):
    """A tensor-parallel rank. `replicas` consecutive ranks have equal pages according to vLLM, which knows that only for MLA."""

    number: int
    ranks: int
    replicas: int


class Heads(NamedTuple):
    """A rank has the ranges `owned` of `total`. Unless they are `is_portable`, its one range is a page that only an equal rank can use."""

    owned: range
    total: int
    is_portable: bool
    # Of the ranks that have equal pages, only the first saves.
    is_writer: bool

    def parts(self) -> list[tuple[int, int] | None]:
        """The argument of `Pages` for each range."""
        return [(at, len(self.owned)) for at in range(len(self.owned))] if self.is_portable else [None]

    def __str__(self) -> str:
        return f"{len(self.owned)} of {self.total} ranges of heads" if self.is_portable else "whole pages"


def _layer_heads(models: list[Any], ranks: int) -> dict[str, int]:
    """The K/V heads over all ranks, of each layer whose projection gives every rank consecutive ones."""
    totals: dict[str, int] = {}
    for module in (module for model in models for module in model.modules()):
        children = [getattr(child, "base_layer", child) for child in module.children()]
        projections = [child for child in children if hasattr(child, "num_kv_head_replicas") and hasattr(child, "total_num_kv_heads")]
        if len(projections) == 1 and getattr(projections[0], "tp_size", None) == ranks:
            totals |= {child.layer_name: projections[0].total_num_kv_heads for child in children if hasattr(child, "layer_name")}
    return totals


def divide(config: Any, groups: list[Group], tensors: dict[str, Any], models: list[Any], rank: Rank, wanted: int | None) -> Heads:
    """`wanted` is the user's number of ranges."""
    (number, ranks, replicas), totals = rank, _layer_heads(models, rank.ranks)
    specs = {name: spec for group in groups for name, spec in group.specs.items()}
    # With decode context parallelism, ranks with equal heads have different tokens.
    is_known = config.parallel_config.decode_context_parallel_size == 1 and all(group.kind != "state" for group in groups)
    is_known = is_known and all(name in totals and spec.num_kv_heads == max(1, totals[name] // ranks) for name, spec in specs.items())
    if is_known:
        replicas = math.gcd(*(max(1, ranks // totals[name]) for name in specs))
    position, distinct, is_writer = number // replicas, ranks // replicas, number % replicas == 0
    whole = Heads(range(position, position + 1), distinct, False, is_writer)
    if not is_known or not has_plain_heads(config, specs):
        return whole
    common, layers = math.gcd(*(totals[name] for name in specs)), [tensors[name] for name in specs]
    if common % distinct or any(tuple(tensors[name].shape[1:-2]) != (spec.num_kv_heads,) for name, spec in specs.items()):
        return whole
    if wanted is None:
        # Where a token's heads lie together, a range is too many pieces for CUDA IPC.
        wanted = 1 if any(layer.stride()[1] < layer.stride()[2] for layer in layers) else min(common, _RANGES)
    total = math.lcm(distinct, math.gcd(common, wanted))
    return Heads(range(position * total // distinct, (position + 1) * total // distinct), total, True, is_writer)
