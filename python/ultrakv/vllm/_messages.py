"""The messages between the scheduler and the workers. vLLM pickles these."""

# mypy: disable-error-code="import-not-found, misc"
from __future__ import annotations

import secrets
from dataclasses import dataclass, field
from typing import NamedTuple

from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorMetadata,
    KVConnectorWorkerMetadata,
)

from ..keys import Handles
from ._names import Division, Naming, Scope, Site
from ._types import Adapter


class NewKeys(NamedTuple):
    """The next keys of a prompt, and handles of its keys. Workers keep both until it ends."""

    prompt: int
    keys: list[bytes]
    handles: Handles


class Run(NamedTuple):
    """vLLM's page numbers for one component of the blocks from `start` on."""

    component: int
    start: int
    pages: list[int]
    # The key of a tail, if this is its one page. `start` is then the last whole block before it.
    tail: str = ""
    # The tail's tokens in that page, unless they fill it or it holds a state.
    tokens: int | None = None


@dataclass
class Transfer:
    """A load or a save, within the first `blocks` blocks of a prompt."""

    prompt: int
    blocks: int
    # Those of chains come before those of attachments.
    runs: list[Run]
    adapter: Adapter | None
    scope: Scope
    # `None` until all workers have reported their sites.
    division: Division | None


@dataclass
class Load(Transfer):
    # How long it may run.
    seconds: float
    reads_disk: bool


@dataclass
class Save(Transfer):
    # The earliest step on whose results the pages depend.
    since: int
    ttl: float | None
    # See `Namespace.part`.
    via: str | None
    join: int = field(default_factory=lambda: secrets.randbits(63))


@dataclass
class Step(KVConnectorMetadata):
    """The new transfers: loads by request id, and saves by number."""

    number: int = 0
    keys: list[NewKeys] = field(default_factory=list)
    loads: dict[str, Load] = field(default_factory=dict)
    saves: dict[int, Save] = field(default_factory=dict)
    # The saves, of this step or an earlier one, that may start now.
    started: list[int] = field(default_factory=list)
    # Prompts that have no transfer after this step.
    ended: list[int] = field(default_factory=list)
    # Saves whose pages the engine needs, or a failed step filled.
    given_up: list[int] = field(default_factory=list)
    # The adapters whose names the scheduler requests, by id. The base model is 0.
    adapters: dict[int, Adapter | None] = field(default_factory=dict)
    # The model does not run in this step.
    is_idle: bool = False
    # Nor does it still run an earlier step, so the workers may wait a moment for their transfers.
    may_wait: bool = False
    # The prefix cache was reset before this step.
    is_reset: bool = False


class Names(NamedTuple):
    """A worker's names for an adapter, as of a step."""

    rank: int
    adapter: int
    step: int
    # `None` if it cannot cache.
    naming: Naming | None
    # Of the ranks that have equal pages in the chains, only the first saves those.
    is_writer: bool
    site: Site
    # The id of its nearest node.
    node: str | None


class Sample(NamedTuple):
    """A worker's link has moved so many bytes, while it was busy for so long."""

    bytes: int
    seconds: float


@dataclass
class Report(KVConnectorWorkerMetadata):
    """The work that the workers have finished."""

    # A save's number, the rank of a worker that is done with it, and its chain's cached blocks.
    saves: list[tuple[int, int, int]] = field(default_factory=list)
    names: list[Names] = field(default_factory=list)
    load_samples: list[Sample] = field(default_factory=list)
    save_samples: list[Sample] = field(default_factory=list)
    # The requests whose loads ran out of time: from memory, and from disk.
    late_loads: list[str] = field(default_factory=list)
    late_disk_loads: list[str] = field(default_factory=list)
    # The errors of requests to which no node responded.
    outages: list[str] = field(default_factory=list)
    # The pages of transfers that were given up while a node may still use them, and those that
    # it has finished with since.
    held: list[int] = field(default_factory=list)
    released: list[int] = field(default_factory=list)

    def aggregate(self, other: Report) -> Report:
        return Report(**{name: items + getattr(other, name) for name, items in vars(self).items()})


def adapter_id(adapter: Adapter | None) -> int:
    return 0 if adapter is None else int(adapter.lora_int_id)
