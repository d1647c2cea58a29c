"""The messages between the scheduler and the workers. vLLM pickles these."""

# mypy: disable-error-code="import-not-found, misc"
from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorMetadata, KVConnectorWorkerMetadata

from ..layout import Layout


class Name(NamedTuple):
    """The namespace of a chain."""

    model: str
    layout: Layout | None


class Run(NamedTuple):
    """vLLM's block ids for one part of the blocks from `start` on."""

    part: int
    start: int
    pages: list[int]


@dataclass
class Transfer:
    """A load or a save. Runs of chains come before those of attachments."""

    keys: list[bytes]
    runs: list[Run]
    # vLLM's `LoRARequest`, if there is one.
    adapter: Any = None
    # The earliest step on whose results the pages depend.
    since: int = 0
    ttl: float | None = None
    # A decoder will request the pages as soon as the step has ended.
    is_handover: bool = False


@dataclass
class Step(KVConnectorMetadata):
    """The transfers to start: loads by request id, and saves by number."""

    number: int = 0
    loads: dict[str, Transfer] = field(default_factory=dict)
    saves: dict[int, Transfer] = field(default_factory=dict)
    # The adapters whose names the scheduler requests, by id. The base model is 0.
    adapters: dict[int, Any] = field(default_factory=dict)
    # The model does not run in this step.
    is_idle: bool = False
    # The prefix cache was reset before this step.
    is_reset: bool = False


class Names(NamedTuple):
    """A worker's chains for an adapter, as of a step. There are none if it cannot cache."""

    rank: int
    adapter: int
    step: int
    chains: tuple[Name, ...]


@dataclass
class Report(KVConnectorWorkerMetadata):
    """The work that the workers have finished by the end of a step."""

    # A save's number and the length of its cached chain, once for each worker that no longer reads the pages.
    saves: list[tuple[int, int]]
    names: list[Names]
    # The pages of loads that were given up while a node may still write to them, and those that it has finished with since.
    held: list[int] = field(default_factory=list)
    released: list[int] = field(default_factory=list)

    def aggregate(self, other: Report) -> Report:
        return Report(self.saves + other.saves, self.names + other.names, self.held + other.held, self.released + other.released)


def adapter_id(adapter: Any) -> int:
    return 0 if adapter is None else int(adapter.lora_int_id)
