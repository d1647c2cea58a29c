"""The worker's half of the connector: loads and saves on background threads."""

from __future__ import annotations

import logging
import queue
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from time import monotonic
from typing import Any

from ..client import Client, Namespace
from ..errors import UltraKVError, UnavailableError
from ..gpu import GpuPages
from ..keys import Keys
from ._messages import Step, Transfer
from ._pages import Pages

# A child of vLLM's logger, so that it appears in vLLM's log.
logger = logging.getLogger("vllm.ultrakv")

# Transfers move in chunks: the nodes work on two while a third is copied.
_CHUNK_BYTES = 16 << 20
_CHUNKS = 3
_LOAD_THREADS = 2
# An idle engine polls in a tight loop, which would take the GIL from the transfers.
_IDLE_WAIT_SECONDS = 0.005
# After CUDA IPC has failed, transfers are staged for this long.
_IPC_RETRY_SECONDS = 30.0


class _Staging:
    """Shared memory for one transfer at a time.

    Nodes do not see vLLM's pages this way, so a late write cannot reach a page that
    vLLM has reused. Staging that a timed-out load has detached is replaced.
    """

    def __init__(self, client: Client, pages: Pages) -> None:
        self._client, self._pages = client, pages
        self.chunk_blocks = max(1, _CHUNK_BYTES // pages.block_bytes)
        self._allocate()

    def _allocate(self) -> None:
        size, count = self._pages.block_bytes, self.chunk_blocks
        memory = self._client.buffer(_CHUNKS * count * size)
        self._pages.pin(memory)
        self._memory, self._was_shared = memory, self._client.is_shared(memory)
        blocks = [memory[at : at + size] for at in range(0, len(memory), size)]
        self.chunks = [blocks[at : at + count] for at in range(0, len(blocks), count)]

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

    def __init__(self, client: Client, pages: Pages | None, timeout: float) -> None:
        self._gpu: GpuPages | None = None
        self._retry_at = 0.0
        self._unreported = threading.Semaphore()
        try:
            self._gpu = None if pages is None else pages.export(client)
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


class Worker:
    def __init__(self, client: Client, cache: Namespace, pages: Pages, timeout: float, *, is_writer: bool, use_ipc: bool = True) -> None:
        self._client, self._cache, self._pages = client, cache, pages
        self._timeout = timeout
        self._is_writer = is_writer
        self._ipc = _Ipc(client, pages if use_ipc else None, timeout)
        # With CUDA IPC, staging is allocated only when a transfer needs it.
        self._stagings: queue.LifoQueue[_Staging | None] = queue.LifoQueue()
        for _ in range(_LOAD_THREADS + is_writer):
            self._stagings.put(None if self._ipc.is_usable() else _Staging(client, pages))
        self._loader = ThreadPoolExecutor(_LOAD_THREADS, "ultrakv-load")
        self._saver = ThreadPoolExecutor(1, "ultrakv-save")
        self._loads: dict[str, Future[list[int]]] = {}
        self._saves: dict[int, Future[None]] = {}
        self._failed_pages: set[int] = set()
        self._is_idle = False

    def start_loads(self, step: Step) -> None:
        self._is_idle = step.is_idle
        for request_id, transfer in step.loads.items():
            self._loads[request_id] = self._submit(self._loader, self._load, transfer)

    def start_saves(self, step: Step) -> None:
        for number, transfer in step.saves.items():
            self._saves[number] = self._submit(self._saver, self._save, transfer)

    def _submit(self, pool: ThreadPoolExecutor, job: Callable[..., Any], transfer: Transfer) -> Future[Any]:
        deadline = monotonic() + self._timeout
        return pool.submit(job, transfer, self._pages.fence(), deadline)

    def finished_loads(self) -> set[str]:
        if self._is_idle and (self._loads or self._saves):
            jobs: list[Future[Any]] = [*self._loads.values(), *self._saves.values()]
            wait(jobs, _IDLE_WAIT_SECONDS, FIRST_COMPLETED)
        finished = {name for name, load in self._loads.items() if load.done()}
        for request_id in finished:
            self._failed_pages.update(self._loads.pop(request_id).result())
        return finished

    def failed_pages(self) -> set[int]:
        failed, self._failed_pages = self._failed_pages, set()
        return failed

    def finished_saves(self) -> list[int]:
        finished = [number for number, save in self._saves.items() if save.done()]
        for number in finished:
            del self._saves[number]
        return finished

    def close(self) -> None:
        self._loader.shutdown(cancel_futures=True)
        self._saver.shutdown()
        self._ipc.close()
        while not self._stagings.empty():
            if staging := self._stagings.get():
                staging.close()

    @contextmanager
    def _staged(self) -> Iterator[tuple[_Staging, deque[Future[int]]]]:
        """Staging memory and its calls in flight, which end before it is reused."""
        staging = self._stagings.get()
        calls: deque[Future[int]] = deque()
        try:
            staging = staging or _Staging(self._client, self._pages)
            staging.renew()
            yield staging, calls
        finally:
            wait(calls)
            self._stagings.put(staging)

    def _load(self, transfer: Transfer, fence: Any, deadline: float) -> list[int]:
        """Returns the pages that were not filled."""
        loaded = 0
        try:
            for count in self._load_chunks(transfer, fence, deadline):
                loaded += count
        except Exception as error:  # vLLM recomputes, whatever went wrong.
            logger.warning("A load from UltraKV failed: %s", error)
        return transfer.pages[loaded:]

    def _load_chunks(self, transfer: Transfer, fence: Any, deadline: float) -> Iterator[int]:
        keys = Keys(transfer.keys)

        def load(gpu: GpuPages) -> int:
            return self._cache.load_pages(keys, gpu, transfer.pages, transfer.start, timeout=_time_left(deadline))

        if (loaded := self._ipc.run(load, fence)) is not None:
            yield loaded
            return
        with self._staged() as (staging, calls):
            size = staging.chunk_blocks
            chunks = [(at, staging.chunks[at // size % _CHUNKS][: len(transfer.pages) - at]) for at in range(0, len(transfer.pages), size)]
            for number, (at, blocks) in enumerate(chunks):
                for ahead, buffers in chunks[number + len(calls) : number + _CHUNKS]:
                    start, timeout = transfer.start + ahead, _time_left(deadline)
                    calls.append(self._cache.load_async(keys, buffers, start, timeout=timeout))
                count = calls.popleft().result()
                # A GPU would read the pinned pages, not their private copies.
                if staging.is_detached():
                    return
                pages = transfer.pages[at : at + count]
                self._pages.copy(pages, blocks[:count], fence, load=True)
                yield count
                if count < len(blocks):
                    return

    def _save(self, transfer: Transfer, fence: Any, deadline: float) -> None:
        try:
            if self._is_writer:
                self._save_chunks(transfer, fence, deadline)
        except Exception as error:  # It only costs a later miss.
            logger.warning("A save to UltraKV failed: %s", error)

    def _save_chunks(self, transfer: Transfer, fence: Any, deadline: float) -> None:
        keys = Keys(transfer.keys)
        cached = self._cache.lookup(keys, timeout=_time_left(deadline))

        def store(gpu: GpuPages) -> int:
            return self._cache.store_pages(keys, gpu, transfer.pages[cached : len(keys)], cached, timeout=_time_left(deadline))

        if self._ipc.run(store, fence) is not None:
            return
        with self._staged() as (staging, calls):
            size = staging.chunk_blocks
            for number, at in enumerate(range(cached, len(keys), size)):
                pages = transfer.pages[at : at + size]
                blocks = staging.chunks[number % _CHUNKS][: len(pages)]
                self._pages.copy(pages, blocks, fence, load=False)
                # Chunks are stored in order, so a block never precedes its parent.
                if calls and calls.popleft().result() < size:
                    return
                calls.append(self._cache.store_async(keys[: at + size], blocks, at, timeout=_time_left(deadline)))
            for call in calls:
                call.result()


def _time_left(deadline: float) -> float:
    if (left := deadline - monotonic()) <= 0:
        raise UnavailableError("timeout", "the transfer took longer than its timeout")
    return left
