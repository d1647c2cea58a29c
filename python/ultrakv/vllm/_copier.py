"""Moves runs of pages between vLLM and the cluster: by CUDA IPC, straight into shared pages, or through staging memory."""

from __future__ import annotations

import logging
import queue
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, wait
from contextlib import contextmanager
from dataclasses import dataclass, field
from time import monotonic
from typing import Any

from ..client import Client, Namespace
from ..errors import UltraKVError, UnavailableError
from ..gpu import GpuPages
from ._pages import Pages

# A child of vLLM's logger, so that it appears in vLLM's log.
logger = logging.getLogger("vllm.ultrakv")

# Transfers move in chunks: the nodes work on two while a third is copied.
_CHUNK_BYTES = 16 << 20
_CHUNKS = 3
# Segments of a chunk that goes straight into shared pages. After a timeout each becomes a mapping, and a process can have 65 530.
_CHUNK_SEGMENTS_MAX = 1024
# A load by CUDA IPC moves this much in one request. Only that request's pages stay reserved if the node stalls.
_IPC_SLICE_BYTES = 256 << 20
# After CUDA IPC has failed, transfers are staged for this long.
_IPC_RETRY_SECONDS = 30.0


@dataclass
class Job:
    """The state that the runs of one load or save share. Setting `deadline` to 0 abandons it."""

    keys: Sequence[bytes]
    fence: Any
    deadline: float
    ttl: float | None = None
    # The pages that a load may still write to once it is abandoned. It sets them before it checks the deadline.
    writing: list[int] = field(default_factory=list)

    def time_left(self) -> float:
        if (left := self.deadline - monotonic()) <= 0:
            raise UnavailableError("timeout", "the transfer took longer than its timeout")
        return left


class _Staging:
    """Shared memory for one transfer at a time.

    Nodes do not see vLLM's pages this way, so a late write cannot reach a page that
    vLLM has reused. Staging that a timed-out load has detached is replaced.
    """

    def __init__(self, client: Client, largest: Pages) -> None:
        self._client, self._pages = client, largest
        self.chunk_bytes = max(1, _CHUNK_BYTES // largest.block_bytes) * largest.block_bytes
        self._allocate()

    def _allocate(self) -> None:
        memory = self._client.buffer(_CHUNKS * self.chunk_bytes)
        self._pages.pin(memory)
        self._memory, self._was_shared = memory, self._client.is_shared(memory)

    def blocks(self, chunk: int, size: int, count: int) -> list[memoryview]:
        start = chunk % _CHUNKS * self.chunk_bytes
        return [self._memory[at : at + size] for at in range(start, start + count * size, size)]

    def is_detached(self) -> bool:
        return self._was_shared and not self._client.is_shared(self._memory)

    def renew(self) -> None:
        if self.is_detached():
            old = self._memory
            self._allocate()
            self._pages.unpin(old)

    def close(self) -> None:
        self._pages.unpin(self._memory)


class _Ipc:
    """vLLM's GPU pages as the local node maps them, for as long as that works."""

    def __init__(self, client: Client, pages: Pages, timeout: float) -> None:
        self._gpu: GpuPages | None = None
        self._retry_at = 0.0
        self._unreported = threading.Semaphore()
        try:
            self._gpu = pages.export(client)
            if self._gpu is not None:
                self._gpu.connect(timeout)
        except UltraKVError as error:
            self._failed(error)

    def is_usable(self) -> bool:
        return self._gpu is not None and monotonic() >= self._retry_at

    def run(self, transfer: Callable[[GpuPages], int], fence: Any) -> int | None:
        """The transfer's result, or `None` if it must be staged."""
        if self._gpu is None or not self.is_usable():
            return None
        # The node cannot wait for the engine's stream.
        fence.synchronize()
        try:
            return transfer(self._gpu)
        except UltraKVError as error:
            if error.code not in ("gpu_ipc_unavailable", "gpu_failed", "unreachable"):
                raise
            self._failed(error)
            return None

    def _failed(self, error: UltraKVError) -> None:
        self._retry_at = monotonic() + _IPC_RETRY_SECONDS
        if self._unreported.acquire(blocking=False):
            logger.warning("UltraKV copies GPU pages through pinned host memory: %s", error)

    def close(self) -> None:
        if self._gpu is not None:
            self._gpu.close()


class Copier:
    """Serves the cache groups of one worker, for up to `threads` transfers at a time."""

    def __init__(self, client: Client, groups: list[Pages], threads: int, timeout: float, *, use_ipc: bool) -> None:
        self._client, self._largest = client, max(groups, key=lambda pages: pages.block_bytes)
        self._ipc = {pages: _Ipc(client, pages, timeout) for pages in groups if use_ipc}
        # With CUDA IPC, staging is allocated only when a transfer needs it.
        has_ipc = any(ipc.is_usable() for ipc in self._ipc.values())
        self._stagings: queue.LifoQueue[_Staging | None] = queue.LifoQueue()
        for _ in range(threads):
            self._stagings.put(None if has_ipc else _Staging(client, self._largest))

    def close(self) -> None:
        for ipc in self._ipc.values():
            ipc.close()
        while not self._stagings.empty():
            if staging := self._stagings.get():
                staging.close()

    @contextmanager
    def _staged(self) -> Iterator[tuple[_Staging, deque[Future[int]]]]:
        """Staging memory and its calls in flight, which end before it is reused."""
        staging = self._stagings.get()
        calls: deque[Future[int]] = deque()
        try:
            staging = staging or _Staging(self._client, self._largest)
            staging.renew()
            yield staging, calls
        finally:
            wait(calls)
            self._stagings.put(staging)

    def load(self, job: Job, cache: Namespace, memory: Pages, start: int, pages: list[int]) -> Iterator[int]:
        """Fills the pages with the blocks from `start` on, up to the first miss. Yields counts as it goes."""

        def load(gpu: GpuPages) -> int:
            job.writing = pages[: max(1, _IPC_SLICE_BYTES // memory.block_bytes)]
            return cache.load_pages(job.keys, gpu, job.writing, start, timeout=job.time_left())

        while memory in self._ipc and (loaded := self._ipc[memory].run(load, job.fence)) is not None:
            yield loaded
            start, pages = start + loaded, pages[loaded:]
            if not pages or loaded < len(job.writing):
                return
        job.writing = pages
        direct, segments = memory.shared(pages) or ([], [])
        with self._staged() as (staging, calls):
            size = staging.chunk_bytes // memory.block_bytes
            if direct:
                size = max(1, min(size, _CHUNK_SEGMENTS_MAX // len(segments)))
            chunks = [
                (at, direct[at : at + size] or staging.blocks(at // size, memory.block_bytes, min(size, len(pages) - at)))
                for at in range(0, len(pages), size)
            ]
            for number, (at, blocks) in enumerate(chunks):
                for ahead, buffers in chunks[number + len(calls) : number + _CHUNKS]:
                    calls.append(cache.load_async(job.keys, buffers, start + ahead, segments=segments, timeout=job.time_left()))
                count = calls.popleft().result()
                # A GPU would read the pinned pages, not their private copies.
                if staging.is_detached():
                    return
                if not direct:
                    memory.copy(pages[at : at + count], blocks[:count], job.fence, load=True)
                yield count
                if count < len(blocks):
                    return

    def store(self, job: Job, cache: Namespace, memory: Pages, start: int, pages: list[int]) -> int:
        """Stores the pages as the blocks from `start` on, and returns how many the cache took."""

        def store(gpu: GpuPages) -> int:
            return cache.store_pages(job.keys[: start + len(pages)], gpu, pages, start, ttl=job.ttl, timeout=job.time_left())

        if memory in self._ipc and (stored := self._ipc[memory].run(store, job.fence)) is not None:
            return stored
        with self._staged() as (staging, calls):
            size, stored = staging.chunk_bytes // memory.block_bytes, 0
            for at in range(0, len(pages), size):
                blocks = staging.blocks(at // size, memory.block_bytes, min(size, len(pages) - at))
                memory.copy(pages[at : at + size], blocks, job.fence, load=False)
                # Chunks are stored in order, so a block never precedes its parent.
                if calls and (stored := stored + calls.popleft().result()) < at:
                    break
                keys = job.keys[: start + at + len(blocks)]
                calls.append(cache.store_async(keys, blocks, start + at, ttl=job.ttl, timeout=job.time_left()))
            return stored + sum(call.result() for call in calls)
