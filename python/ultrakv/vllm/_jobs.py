"""The state of a worker's transfers, which its main thread and its background threads share."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from time import monotonic

from ..errors import UnavailableError
from ._messages import Sample
from ._types import GpuEvent

# A link that is never idle is sampled at this interval.
_SAMPLE_SECONDS = 0.25


@dataclass
class Job:
    """One load or save."""

    # An event behind the model's work on the pages, if it must be waited for.
    fence: GpuEvent | None
    created: float
    deadline: float
    ttl: float | None = None
    keys: Sequence[bytes] = ()
    # The pages that it may still use once it is abandoned. It sets them before it checks for that.
    using: list[int] = field(default_factory=list)
    is_abandoned: bool = False
    moved_bytes: int = 0
    # When a load began to run; `None` while it is queued.
    began: float | None = None
    # The pages that it has filled, and those together with the ones in flight.
    loaded: int = 0
    awaited: int = 0

    def wait_for_model(self) -> None:
        """Waits until the GPU has done the work that was started before this job."""
        if self.fence is not None:
            self.fence.synchronize()

    def check(self) -> None:
        if self.is_abandoned:
            raise UnavailableError("timeout", "the transfer was given up")

    def time_left(self) -> float:
        self.check()
        left = self.deadline - monotonic()
        if left <= 0:
            raise UnavailableError("timeout", "the transfer took longer than its timeout")
        return left


class LinkMeter:
    """Measures the rate of a link that several jobs share."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # Each running job by its id, with the bytes that are counted already.
        self._jobs: dict[int, tuple[Job, int]] = {}
        self._since = 0.0
        self._bytes = 0
        self._samples: list[Sample] = []

    @contextmanager
    def timing(self, job: Job) -> Iterator[None]:
        with self._lock:
            if not self._jobs:
                self._since = monotonic()
            self._jobs[id(job)] = (job, job.moved_bytes)
        try:
            yield
        finally:
            with self._lock:
                self._end(job)

    def _end(self, ended: Job) -> None:
        for key, (job, counted) in self._jobs.items():
            moved = job.moved_bytes
            self._bytes += moved - counted
            self._jobs[key] = (job, moved)
        del self._jobs[id(ended)]
        now = monotonic()
        if self._jobs and now < self._since + _SAMPLE_SECONDS:
            return
        # A stall is a fault, and says nothing about the rate afterwards.
        if self._bytes and not ended.is_abandoned:
            self._samples.append(Sample(self._bytes, now - self._since))
        self._since = now
        self._bytes = 0

    def take(self) -> list[Sample]:
        with self._lock:
            samples = self._samples
            self._samples = []
        return samples
