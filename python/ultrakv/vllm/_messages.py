"""What the scheduler and the workers send each other. vLLM pickles these."""

# mypy: disable-error-code="import-not-found, misc"
from __future__ import annotations

from dataclasses import dataclass, field

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorHandshakeMetadata, KVConnectorMetadata, KVConnectorWorkerMetadata


@dataclass
class Handshake(KVConnectorHandshakeMetadata):
    """The namespace of a worker's pages."""

    model: str


@dataclass
class Transfer:
    """`pages` are vLLM's block ids for `keys[start:]`."""

    keys: list[bytes]
    pages: list[int]
    start: int = 0


@dataclass
class Step(KVConnectorMetadata):
    """The transfers to start: loads by request id, and saves by number."""

    loads: dict[str, Transfer] = field(default_factory=dict)
    saves: dict[int, Transfer] = field(default_factory=dict)
    # The model does not run in this step.
    is_idle: bool = False


@dataclass
class FinishedSaves(KVConnectorWorkerMetadata):
    """Save numbers, once for each worker that no longer reads the pages."""

    numbers: list[int]

    def aggregate(self, other: FinishedSaves) -> FinishedSaves:
        return FinishedSaves(self.numbers + other.numbers)
