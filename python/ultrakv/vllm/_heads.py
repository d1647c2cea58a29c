"""Finds out which of the model's K/V heads a worker has, and how blocks can divide them."""

from __future__ import annotations

import math
from fractions import Fraction
from typing import Any, NamedTuple

from ._config import has_plain_heads
from ._release import Group
from ._vllm_config import VllmConfig

# Blocks of engines with more distinct ranks than this are not looked for.
_RANGES_MAX = 16


class Rank(NamedTuple):
    """A tensor-parallel rank."""

    number: int
    ranks: int
    # So many consecutive ranks have equal pages according to vLLM, which knows that only for MLA.
    replicas: int


class Heads(NamedTuple):
    """A rank has page number `position` of the `distinct` different pages of a block."""

    position: int
    distinct: int
    # The largest number of equal ranges into which the model's heads can be cut.
    units: int
    # Otherwise only an equal rank can use the page.
    is_portable: bool = False
    # The number of ranges that follows from `head_ranges`, if that is set.
    fixed: int | None = None

    @property
    def written(self) -> int:
        """The number of ranges in which this engine stores a block."""
        return self.fixed or self.distinct

    def readable(self) -> list[int]:
        """The numbers of ranges from which this rank can put its page together."""
        if self.fixed or not self.is_portable:
            return [self.written]
        divisors = {count for count in range(1, _RANGES_MAX + 1) if self.units % count == 0}
        return sorted(divisors | {self.written})

    def share(self, ranges: int) -> Fraction:
        """The size of one of so many ranges, in this rank's pages."""
        return Fraction(self.distinct, ranges)

    def span(self, number: int, ranges: int) -> range:
        """The units of one of so many ranges."""
        size = self.units // ranges
        return range(number * size, (number + 1) * size)

    def needed(self, ranges: int) -> range:
        """Those of so many ranges that have some of this rank's heads."""
        first = self.position * ranges // self.distinct
        return range(first, math.ceil((self.position + 1) * ranges / self.distinct))

    def __str__(self) -> str:
        if not self.is_portable:
            return "whole pages"
        return f"{len(self.needed(self.written))} of {self.written} ranges of heads"


def _layer_heads(models: list[Any], ranks: int) -> dict[str, int]:
    """The K/V heads over all ranks, of each layer that gives every rank consecutive ones."""
    totals: dict[str, int] = {}
    for module in (module for model in models for module in model.modules()):
        children = [getattr(child, "base_layer", child) for child in module.children()]
        projections = [
            child
            for child in children
            if hasattr(child, "num_kv_head_replicas") and hasattr(child, "total_num_kv_heads")
        ]
        if len(projections) == 1 and getattr(projections[0], "tp_size", None) == ranks:
            names = (child.layer_name for child in children if hasattr(child, "layer_name"))
            totals |= dict.fromkeys(names, projections[0].total_num_kv_heads)
    return totals


def divide(
    config: VllmConfig,
    groups: list[Group],
    tensors: dict[str, Any],
    models: list[Any],
    rank: Rank,
    wanted: int | None,
) -> Heads:
    """`wanted` is the option `head_ranges`."""
    totals = _layer_heads(models, rank.ranks)
    specs = {name: spec for group in groups for name, spec in group.specs.items()}
    is_known = (
        # With decode context parallelism, ranks with equal heads have different tokens.
        config.parallel_config.decode_context_parallel_size == 1
        and all(group.kind != "state" for group in groups)
        and totals.keys() >= specs.keys()
        and all(it.num_kv_heads == max(1, totals[name] // rank.ranks) for name, it in specs.items())
    )
    replicas = rank.replicas
    if is_known:
        replicas = math.gcd(*(max(1, rank.ranks // totals[name]) for name in specs))
    distinct = rank.ranks // replicas
    whole = Heads(rank.number // replicas, distinct, distinct, fixed=distinct if wanted else None)
    if not is_known or not has_plain_heads(config, specs):
        return whole
    units = math.gcd(*(totals[name] for name in specs))
    has_head_axis = all(
        tuple(tensors[name].shape[1:-2]) == (spec.num_kv_heads,) for name, spec in specs.items()
    )
    if units % distinct or not has_head_axis:
        return whole
    fixed = math.lcm(distinct, math.gcd(units, wanted)) if wanted else None
    return whole._replace(units=units, is_portable=True, fixed=fixed)
