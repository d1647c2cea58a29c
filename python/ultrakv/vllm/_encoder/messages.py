"""The messages between the scheduler and the workers. vLLM pickles these."""

# mypy: disable-error-code="import-not-found, misc"
from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from vllm.distributed.ec_transfer.ec_connector.base import (
    ECConnectorMetadata,
    ECConnectorWorkerMetadata,
)

from .._names import Scope
from .._stats import add_counts
from .._types import Adapter
from .store import Item, Key


class Load(NamedTuple):
    key: Key
    item: Item


class Save(NamedTuple):
    identifier: str
    key: Key
    adapter: Adapter | None
    scope: Scope
    ttl: float | None


@dataclass
class Step(ECConnectorMetadata):
    # Both by vLLM's identifier: the items that were promised, and the keys of those to encode.
    loads: dict[str, Load] = field(default_factory=dict)
    encodes: dict[str, Key] = field(default_factory=dict)
    saves: list[Save] = field(default_factory=list)


@dataclass
class Report(ECConnectorWorkerMetadata):
    """The workers' counters. Model runner V1 does not collect a worker's statistics itself."""

    counts: dict[str, float]

    def aggregate(self, other: Report) -> Report:
        return Report(add_counts(self.counts, other.counts))
