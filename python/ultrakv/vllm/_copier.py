"""Moves runs of pages between vLLM and the cluster: by CUDA IPC, straight into shared pages, or
through staging memory.
"""

from __future__ import annotations

import functools
import itertools
import logging
import math
import threading
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import closing, contextmanager
from time import monotonic

from ..client import Client
from ..errors import UltraKVError
from ..gpu import GpuPages
from . import _reserve
from ._jobs import Job
from ._pages import Pages
from ._staging import CHUNKS, Chunk, Staging, Stored
from ._types import GpuEvent

# A child of vLLM's logger, so that it appears in vLLM's log.
logger = logging.getLogger("vllm.ultrakv")

# Segments of a chunk that goes straight into shared pages. After a timeout each becomes a
# mapping, and a process can have 65 530.
_CHUNK_SEGMENTS_MAX = 1024
# A transfer by CUDA IPC moves a slice in each request. Only that slice's pages stay reserved if
# the node stalls. The bus is idle between two slices, so those of a load grow while they are quick.
_IPC_SLICE_BYTES = 256 << 20
_IPC_SLICE_BYTES_MAX = 4 << 30
_IPC_QUICK_SECONDS = 0.05
# After CUDA IPC has failed, transfers are staged for half as long as it has been failing, within
# these bounds. So the pause is short after a node's restart.
_IPC_RETRY_SECONDS_MIN = 1.0
_IPC_RETRY_SECONDS_MAX = 30.0
_STORE_THREADS = 16


class _Ipc:
    """vLLM's GPU pages as the local node maps them, for as long as that works."""

    def __init__(
        self, client: Client, pages: Pages, timeout: float, warn: Callable[[UltraKVError], None]
    ) -> None:
        self._gpu: GpuPages | None = None
        self._retry_at = 0.0
        self._failing_since = math.inf
        self._warn = warn
        self.first_error: UltraKVError | None = None
        try:
            self._gpu = pages.export(client)
            if self._gpu is not None:
                self._gpu._leave_to_engine(_reserve.headroom)
                self._gpu.connect(timeout)
        except UltraKVError as error:
            self.first_error = error
            self._pause()

    def by_descriptor(self) -> bool:
        return self._gpu is not None and self._gpu.by_descriptor

    def is_usable(self) -> bool:
        return self._gpu is not None and monotonic() >= self._retry_at

    def node(self) -> str | None:
        return self._gpu.node if self._gpu and self.is_usable() else None

    def run(self, transfer: Callable[[GpuPages], int]) -> int | None:
        """The transfer's result, or `None` if it must be staged."""
        if self._gpu is None or not self.is_usable():
            return None
        try:
            count = transfer(self._gpu)
        except UltraKVError as error:
            if error.code not in (
                "gpu_ipc_unavailable",
                "gpu_failed",
                "gpu_pages_invalid",
                "parts_unsupported",
                "unreachable",
            ):
                raise
            self._pause()
            self._warn(error)
            return None
        self._failing_since = math.inf
        return count

    def _pause(self) -> None:
        now = monotonic()
        self._failing_since = min(self._failing_since, now)
        pause = max((now - self._failing_since) / 2, _IPC_RETRY_SECONDS_MIN)
        self._retry_at = now + min(pause, _IPC_RETRY_SECONDS_MAX)

    def close(self, timeout: float | None = None) -> bool:
        return self._gpu is None or self._gpu.close(timeout)


class Copier:
    """Serves the cache groups of one worker.

    It has staging memory for `threads` transfers, and allocates more when more run at once. With a
    `staging_reason`, it does not export the pages.
    """

    def __init__(
        self,
        client: Client,
        groups: list[Pages],
        threads: int,
        timeout: float,
        staging_reason: str | None,
    ) -> None:
        self._client = client
        self._timeout = timeout
        self._largest = max(groups, key=lambda pages: pages.block_bytes)
        self._exported = [] if staging_reason else groups
        self._unreported = threading.Semaphore()
        self._ipc: dict[Pages, _Ipc] = {}
        error = self._map()
        self._log_path(staging_reason, error)
        # With CUDA IPC, staging is allocated only when a transfer needs it.
        stagings = 0 if self.mapped_by() else threads
        self._stagings = deque(Staging(client, self._largest) for _ in range(stagings))
        # Not the client's own threads, so that a stalled store holds up no load.
        self._storing = ThreadPoolExecutor(_STORE_THREADS, "ultrakv-store")

    def _log_path(self, staging_reason: str | None, error: UltraKVError | None) -> None:
        """`ultrakv.check` parses this line."""
        if error:
            self._unreported.acquire()
            logger.warning("UltraKV reaches the K/V pages through host memory: %s", error)
        elif not self.mapped_by():
            reason = staging_reason or "they are not on a GPU"
            logger.info("UltraKV reaches the K/V pages through host memory: %s", reason)
        elif self._ipc[self._largest].by_descriptor():
            logger.info("UltraKV reaches the K/V pages by file descriptor")
        else:
            logger.info("UltraKV reaches the K/V pages by CUDA IPC handle")

    def _warn_once(self, error: UltraKVError) -> None:
        if self._unreported.acquire(blocking=False):
            logger.warning("UltraKV copies GPU pages through pinned host memory: %s", error)

    def _map(self) -> UltraKVError | None:
        self._ipc = {
            pages: _Ipc(self._client, pages, self._timeout, self._warn_once)
            for pages in self._exported
        }
        return next(filter(None, (ipc.first_error for ipc in self._ipc.values())), None)

    def remap(self) -> None:
        """Reverses `unmap`, with the physical memory that the pages have now. Idempotent."""
        if self._ipc:
            return
        if error := self._map():
            self._warn_once(error)

    def unmap(self) -> None:
        """A mapping would keep the physical memory alive, and miss the memory that replaces it."""
        mapped = self._ipc
        self._ipc = {}
        is_unmapped = [ipc.close(self._timeout) for ipc in mapped.values()]
        if not all(is_unmapped):
            logger.warning("UltraKV's node is silent; it holds the K/V memory until it resumes")

    def mapped_by(self) -> str | None:
        """The id of the node that copies to and from the GPU pages, if one does."""
        return next(filter(None, (ipc.node() for ipc in self._ipc.values())), None)

    def close(self) -> None:
        for ipc in self._ipc.values():
            ipc.close()
        self._storing.shutdown(wait=False)
        while self._stagings:
            self._stagings.pop().close()

    def move(
        self, job: Job, stored: Stored, start: int, pages: list[int], *, load: bool
    ) -> Iterator[int]:
        """Loads or stores the pages as the blocks from `start` on, up to the first that fails.

        Yields counts as it goes. The model has finished with the pages.
        """
        done = yield from self._by_ipc(job, stored, start, pages, load=load)
        if done is not None:
            move = self._load if load else self._store
            with self._staging(stored) as staging:
                yield from move(job, stored, start + done, pages[done:], staging)

    def _by_ipc(
        self, job: Job, stored: Stored, start: int, pages: list[int], *, load: bool
    ) -> Generator[int, None, int | None]:
        """Returns how many pages precede those that must be staged, if any must."""
        ipc = self._ipc.get(stored.pages)
        needs_staging = not stored.is_whole or stored.slots is not None
        if needs_staging or ipc is None or not ipc.is_usable():
            return 0
        cache = stored.ranges[0].cache

        def move(first: int, gpu: GpuPages) -> int:
            if load:
                return cache.load_pages(job.keys, gpu, job.using, first, timeout=job.time_left())
            keys = job.keys[: first + len(job.using)]
            return cache.store_pages(
                keys, gpu, job.using, first, ttl=job.ttl, timeout=job.time_left()
            )

        slice_bytes = _IPC_SLICE_BYTES
        done = 0
        while done < len(pages):
            job.using = pages[done : done + max(1, slice_bytes // stored.pages.block_bytes)]
            job.awaited += len(job.using)
            began = monotonic()
            count = ipc.run(functools.partial(move, start + done))
            if count is None:
                job.using = []
                return done
            yield count
            if count < len(job.using):
                break
            done += count
            if load and monotonic() < began + _IPC_QUICK_SECONDS:
                slice_bytes = min(4 * slice_bytes, _IPC_SLICE_BYTES_MAX)
        return None

    @contextmanager
    def _staging(self, stored: Stored) -> Iterator[Staging]:
        try:
            staging = self._stagings.pop()
        except IndexError:
            staging = Staging(self._client, self._largest)
        try:
            staging.prepare(stored)
            yield staging
        finally:
            self._stagings.append(staging)

    def _load(
        self, job: Job, stored: Stored, start: int, pages: list[int], staging: Staging
    ) -> Iterator[int]:
        shared = stored.pages.shared(pages) if stored.is_whole else None
        if shared is None:
            return _load_staged(job, stored, start, pages, staging)
        buffers, segments = shared
        size = max(1, min(staging.chunk_pages(stored), _CHUNK_SEGMENTS_MAX // len(segments)))
        job.using = pages
        chunks = ([buffers[span]] for span in _spans(job, len(pages), size))
        return _receive(job, stored, start, chunks, segments)

    def _store(
        self, job: Job, stored: Stored, start: int, pages: list[int], staging: Staging
    ) -> Iterator[int]:
        """Copies each chunk while the one before it is stored."""
        size = staging.chunk_pages(stored)
        calls: list[Future[int]] = []
        try:
            for number, at in enumerate(range(0, len(pages), size)):
                chunk = staging.chunk(number, stored, pages[at : at + size])
                chunk.from_pages()
                # Chunks are stored in order, so a block never precedes its parent.
                if calls:
                    count = _moved(calls)
                    yield count
                    if count < size:
                        return
                # After the copy, because vLLM reuses the pages of an abandoned save.
                timeout = job.time_left()
                keys = job.keys[: start + at + len(chunk.pages)]
                calls.clear()
                for (cache, _), blocks in zip(stored.ranges, chunk.buffers(), strict=True):
                    calls.append(
                        self._storing.submit(
                            cache.store, keys, blocks, start + at, ttl=job.ttl, timeout=timeout
                        )
                    )
            if calls:
                yield _moved(calls)
        finally:
            wait(calls)


def _load_staged(
    job: Job, stored: Stored, start: int, pages: list[int], staging: Staging
) -> Iterator[int]:
    """Queues each chunk's copy to the pages behind the previous one, while later chunks arrive."""
    arriving: deque[Chunk] = deque()
    # The pages and the event of each copy that may still run.
    copies: deque[tuple[list[int], GpuEvent | None]] = deque()

    def buffers() -> Iterator[list[list[memoryview]]]:
        for number, span in enumerate(_spans(job, len(pages), staging.chunk_pages(stored))):
            arriving.append(staging.chunk(number, stored, pages[span]))
            yield arriving[-1].buffers()

    def finish_copy() -> int:
        filled, event = copies.popleft()
        if event is not None:
            event.synchronize()
        job.using = job.using[len(filled) :]
        return len(filled)

    job.using = []
    try:
        with closing(_receive(job, stored, start, buffers())) as counts:
            for count in counts:
                # A GPU would read the pinned pages, not their private copies.
                if staging.is_detached():
                    break
                chunk = arriving.popleft()
                job.using = job.using + chunk.pages[:count]
                job.check()
                event = chunk.to_pages(count)
                copies.append((chunk.pages[:count], event))
                if event is None or len(copies) > 1:
                    yield finish_copy()
        while copies:
            yield finish_copy()
    finally:
        while copies:
            finish_copy()


def _spans(job: Job, pages: int, size: int) -> list[slice]:
    """The chunks of a load. Its first page comes alone, so that a stalled link shows early."""
    ends = sorted({0, *range(0 if job.awaited else 1, pages, size), pages})
    return [slice(*bounds) for bounds in itertools.pairwise(ends)]


def _receive(
    job: Job,
    stored: Stored,
    start: int,
    chunks: Iterator[list[list[memoryview]]],
    segments: Sequence[tuple[int, int]] = (),
) -> Generator[int, None, None]:
    """Loads chunks, each a list of buffers for every range, and yields how many blocks each got.

    The last chunk that was yielded stays untouched until the next has been yielded too.
    """
    # The blocks and the calls of each chunk in flight.
    flying: deque[tuple[int, list[Future[int]]]] = deque()
    earlier = job.awaited
    requested = 0
    try:
        while True:
            for buffers in itertools.islice(chunks, CHUNKS - 1 - len(flying)):
                calls: list[Future[int]] = []
                flying.append((len(buffers[0]), calls))
                for (cache, _), blocks in zip(stored.ranges, buffers, strict=True):
                    calls.append(
                        cache.load_async(
                            job.keys,
                            blocks,
                            start + requested,
                            segments=segments,
                            timeout=job.time_left(),
                        )
                    )
                requested += len(buffers[0])
            if not flying:
                return
            # The chunks in flight share the link, so the oldest may end as late as the newest.
            job.awaited = earlier + requested if job.awaited else 1
            wanted, calls = flying[0]
            count = _moved(calls)
            flying.popleft()
            yield count
            if count < wanted:
                return
    finally:
        wait([call for _, calls in flying for call in calls])


def _moved(calls: list[Future[int]]) -> int:
    """Waits for the calls of a chunk, and returns the blocks that all its ranges have moved."""
    return min(call.result() for call in calls)
