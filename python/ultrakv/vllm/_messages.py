"""The messages between the scheduler and the workers. vLLM pickles these."""

# mypy: disable-error-code="import-not-found, misc"
from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorMetadata, KVConnectorWorkerMetadata

from ..layout import Layout


class Scope(NamedTuple):
    """What a request adds to its calls: the arguments of `Namespace.for_user` and `for_request`."""

    cache_salt: str | None = None
    traceparent: str | None = None
    ticket: str | None = None
    will_keep: bool = False
    began: float | None = None
    is_too_slow: bool = False


class Name(NamedTuple):
    """The namespace of a chain."""

    model: str
    layout: Layout | None
    block_bytes: int
    scope: Scope = Scope()


# A worker's chains, for each of its ranges of heads.
Chains = tuple[tuple[Name, ...], ...]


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
    # The seconds that a load may run, or that the step waits for a save whose pages a decoder will request at once.
    seconds: float = 0.0
    # The blocks of a save that the cluster probably has.
    known: int = 0
    scope: Scope = field(default_factory=Scope)

    def follows(self, earlier: Transfer) -> bool:
        """Whether this save's chain has blocks that the earlier one may add."""
        at = min(earlier.known, len(earlier.keys) - 1)
        return self.keys[at : at + 1] == [earlier.keys[at]]


@dataclass
class Step(KVConnectorMetadata):
    """The transfers to start: loads by request id, and saves by number."""

    number: int = 0
    loads: dict[str, Transfer] = field(default_factory=dict)
    saves: dict[int, Transfer] = field(default_factory=dict)
    # Saves whose pages the engine needs.
    given_up: list[int] = field(default_factory=list)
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
    chains: Chains


@dataclass
class Report(KVConnectorWorkerMetadata):
    """The work that the workers have finished by the end of a step."""

    step: int = 0
    # A save's number and the length of its cached chain, once for each worker that no longer reads the pages.
    saves: list[tuple[int, int]] = field(default_factory=list)
    names: list[Names] = field(default_factory=list)
    # The request id and the seconds of each load that was complete, and infinity for one that ran out of time.
    loads: list[tuple[str, float]] = field(default_factory=list)
    # The seconds of each wait for a decoder's saves.
    handovers: list[float] = field(default_factory=list)
    # The errors of requests to which no node responded.
    outages: list[str] = field(default_factory=list)
    # The pages of transfers that were given up while a node may still use them, and those that it has finished with since.
    held: list[int] = field(default_factory=list)
    released: list[int] = field(default_factory=list)

    def aggregate(self, other: Report) -> Report:
        return Report(self.step, **{name: items + getattr(other, name) for name, items in vars(self).items() if name != "step"})


def adapter_id(adapter: Any) -> int:
    return 0 if adapter is None else int(adapter.lora_int_id)


def scoped(ranges: Iterable[tuple[Name, ...]], scope: Scope) -> Chains:
    return tuple(tuple(name._replace(scope=scope) for name in chains) for chains in ranges)
