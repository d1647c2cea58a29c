"""Finds out which of the model's K/V heads a worker has, and how blocks can divide them."""

from __future__ import annotations

import math
import operator
from fractions import Fraction
from typing import Any, NamedTuple

from ._config import has_plain_heads
from ._release import Group
from ._vllm_config import VllmConfig

# Blocks of engines with more distinct ranks than this are not looked for.
_RANGES_MAX = 16
# A node looks for so many attachments at once.
ATTACHMENTS_MAX = 64


class Rank(NamedTuple):
    """A tensor-parallel rank."""

    number: int
    ranks: int


class Heads(NamedTuple):
    """A rank has page number `position` of the `distinct` different pages of a chain's block."""

    position: int
    distinct: int
    # The largest number of equal ranges into which the model's heads can be cut.
    units: int
    # It is number `replica` of the `replicas` consecutive ranks that have that page.
    replica: int
    replicas: int
    # For each cache group, the different pages that those ranks have of it. That is 1 in a chain,
    # and can be more for a window or a state.
    variants: tuple[int, ...]
    # Otherwise only an equal rank can use the page.
    is_portable: bool = False

    def variant(self, group: int) -> int:
        return self.replica * self.variants[group] // self.replicas

    def writes(self, group: int | None) -> bool:
        """Of the ranks that have equal pages of a group, only the first saves them."""
        variants = 1 if group is None else self.variants[group]
        return self.replica % (self.replicas // variants) == 0

    def readable(self) -> list[int]:
        """The numbers of ranges from which this rank can put its page together."""
        if not self.is_portable:
            return [self.distinct]
        divisors = {count for count in range(1, _RANGES_MAX + 1) if self.units % count == 0}
        return sorted(divisors | {self.distinct})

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
        return f"1 of {self.distinct} ranges of heads"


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


def _replicas(config: VllmConfig, group: Group, totals: dict[str, int], ranks: int) -> int:
    """So many consecutive ranks have equal pages of a group. It is 0 if they have none."""
    is_divided = config.parallel_config.decode_context_parallel_size > 1

    def of_layer(name: str, spec: Any) -> int:
        # With decode context parallelism, ranks with equal heads have different tokens.
        if group.kind == "state" or (is_divided and spec.dcp_sharded):
            return 1
        shards: int = spec.max_tp_shards or totals.get(name) or ranks
        return max(1, ranks // shards)

    return math.gcd(*(of_layer(name, spec) for name, spec in group.specs.items() if group.kind))


def _variants(groups: list[Group], replicas: list[int]) -> tuple[int, tuple[int, ...]]:
    """The ranks that share a chain, and `Heads.variants`. Each variant is an attachment."""
    full = (count for group, count in zip(groups, replicas, strict=True) if group.kind == "full")
    most = math.gcd(*full) or math.gcd(*replicas)
    block_tokens = math.lcm(*(group.page_tokens for group in groups))
    pages = [
        block_tokens // group.page_tokens if group.kind == "window" else group.kind == "state"
        for group in groups
    ]
    for shared in (count for count in range(most, 0, -1) if most % count == 0):
        variants = tuple(shared // math.gcd(shared, count) for count in replicas)
        if max(variants) == 1 or sum(map(operator.mul, pages, variants)) <= ATTACHMENTS_MAX:
            break
    return shared, variants


def divide(
    config: VllmConfig,
    groups: list[Group],
    tensors: dict[str, Any],
    models: list[Any],
    rank: Rank,
) -> Heads:
    specs = {name: spec for group in groups if group.kind for name, spec in group.specs.items()}
    totals = {
        name: total
        for name, total in _layer_heads(models, rank.ranks).items()
        if getattr(specs.get(name), "num_kv_heads", None) == max(1, total // rank.ranks)
    }
    by_group = [_replicas(config, group, totals, rank.ranks) for group in groups]
    replicas, variants = _variants(groups, by_group)
    distinct = rank.ranks // replicas
    position, replica = divmod(rank.number, replicas)
    whole = Heads(position, distinct, distinct, replica, replicas, variants)
    is_known = (
        config.parallel_config.decode_context_parallel_size == 1
        and all(group.kind != "state" for group in groups)
        and totals.keys() == specs.keys()
    )
    if not is_known or max(variants) > 1 or not has_plain_heads(config, specs):
        return whole
    units = math.gcd(*totals.values())
    has_head_axis = all(
        tuple(tensors[name].shape[1:-2]) == (spec.num_kv_heads,) for name, spec in specs.items()
    )
    if units % distinct or not has_head_axis:
        return whole
    return whole._replace(units=units, is_portable=True)
