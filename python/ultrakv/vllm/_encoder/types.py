"""The members of vLLM's objects that the encoder connector uses."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Protocol

from .. import _types

if TYPE_CHECKING:
    from .messages import Report


class Request(_types.Request, Protocol):
    arrival_time: float


class SchedulerOutput(Protocol):
    num_scheduled_tokens: dict[str, int]
    # By request, the indices of the features that the step encodes.
    scheduled_encoder_inputs: dict[str, list[int]]


class WorkerOutput(Protocol):
    """vLLM's `ECConnectorOutput`."""

    ec_connector_worker_meta: Report | None


class CacheManager(Protocol):
    """vLLM's `EncoderCacheManager`."""

    # The items that the workers have after the step that is being scheduled, by identifier, with
    # the requests that refer to them.
    cached: Mapping[str, Collection[str]]


class Scheduler(Protocol):
    encoder_cache_manager: CacheManager
