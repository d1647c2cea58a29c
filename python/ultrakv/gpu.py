"""An engine's K/V pages in GPU memory, which a node on this machine maps by CUDA IPC.

Memory from `cuMemAlloc` is exported by classic handles, and memory from `cuMemMap` by file descriptors.
"""

from __future__ import annotations

import contextlib
import os
import struct
import threading
import uuid
import weakref
from collections.abc import Callable, Sequence
from time import monotonic
from typing import NamedTuple

from . import _cuda
from ._cluster import FAILURES, Cluster
from ._connection import Connection
from ._cuda import no_ipc
from .errors import RequestError, UltraKVError, UnavailableError
from .keys import Chain

TENSORS_MAX = 512
_IDLE_CONNECTIONS_MAX = 8
_HEADROOM_INTERVAL_SECONDS = 1.0
_CLASSIC_HEAD = struct.Struct("<16sIII")
_MAPPED_HEAD = struct.Struct("<II")
_TENSOR = struct.Struct("<IQQQ")


class GpuTensor(NamedTuple):
    """Pages at a constant distance. `address` is the device pointer of page 0; sizes are in bytes."""

    address: int
    page_bytes: int
    page_stride: int


def _name(gpu: bytes) -> str:
    return f"GPU-{uuid.UUID(bytes=gpu)}"


def _locate(tensors: Sequence[GpuTensor], page_count: int) -> tuple[list[range], bytes]:
    """The allocations that have the tensors, and the tensors' records for REGISTER."""
    indexes: dict[range, int] = {}
    records = []
    for address, page_bytes, page_stride in tensors:
        # A node maps a whole allocation, from its base.
        allocation = _cuda.allocation_at(address)
        if not 0 < page_bytes <= page_stride or address + (page_count - 1) * page_stride + page_bytes > allocation.stop:
            raise RequestError("gpu_pages_invalid", "the pages of a tensor overlap, or do not fit in its allocation")
        index = indexes.setdefault(allocation, len(indexes))
        records.append(_TENSOR.pack(index, address - allocation.start, page_bytes, page_stride))
    return list(indexes), b"".join(records)


def _close_all(descriptors: list[int]) -> None:
    while descriptors:
        os.close(descriptors.pop())


def open_gpu(cluster: Cluster, device: int, deadline: float) -> int | None:
    """Has the local node open a GPU. Returns the GPU memory that it may still take, or `None` if no node can say."""
    gpu = _cuda.device_uuid(device)
    connection = cluster.connect_to_gpu(_name(gpu), deadline)
    if connection is None:
        return None if cluster.may_miss_local_node() else 0
    with contextlib.closing(connection):
        connection.stream.deadline = deadline
        try:
            return connection.open_gpu(gpu)
        except UltraKVError as error:
            return 0 if error.code == "gpu_ipc_unavailable" else None
        except FAILURES:
            return None


class GpuPages:
    """See `Client.gpu_pages`. Threads can share it; a forked child cannot use it.

    Attributes:
        block_bytes: The length of a block, which is one page of every tensor.
        node: The id of the node that last mapped the pages, if one has.
        by_descriptor: Whether they are exported by file descriptors, and not by classic handles.
    """

    def __init__(self, cluster: Cluster, device: int, tensors: Sequence[GpuTensor], page_count: int) -> None:
        if not 0 < len(tensors) <= TENSORS_MAX or not 0 < page_count < 1 << 32:
            raise RequestError("gpu_pages_invalid", f"GPU pages need 1 to {TENSORS_MAX} tensors, and at least one page")
        self._gpu = _cuda.device_uuid(device)
        self._allocations, records = _locate(tensors, page_count)
        self.by_descriptor = _cuda.is_mapped(tensors[0].address)
        # One for each allocation, if they are mapped.
        self._descriptors: list[int] = []
        weakref.finalize(self, _close_all, self._descriptors).atexit = False
        if self.by_descriptor:
            self._export_descriptors()
            self._registration = _MAPPED_HEAD.pack(page_count, len(tensors)) + records
        else:
            handles = [_cuda.ipc_handle(allocation.start) for allocation in self._allocations]
            head = _CLASSIC_HEAD.pack(self._gpu, page_count, len(handles), len(tensors))
            self._registration = b"".join([head, *handles, records])
        self._cluster = cluster
        self._page_count = page_count
        self.block_bytes = sum(page_bytes for _, page_bytes, _ in tensors)
        self.node: str | None = None
        self._lock = threading.Lock()
        # Each has the pages registered. None once closed.
        self._idle: list[Connection] | None = []
        self._headroom: Callable[[], int] = lambda: 0
        self._reported_headroom = 0
        self._headroom_due = 0.0

    def _leave_to_engine(self, headroom: Callable[[], int]) -> None:
        """Keeps the node from taking the free GPU memory that the engine has yet to use, whose bytes `headroom` returns."""
        self._headroom = headroom

    def _export_descriptors(self) -> None:
        try:
            for allocation in self._allocations:
                self._descriptors.append(_cuda.export_descriptor(allocation.start))
        except BaseException:
            _close_all(self._descriptors)
            raise

    def __enter__(self) -> GpuPages:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def connect(self, timeout: float = 30.0) -> None:
        """Registers the pages now rather than at first use, and raises `UnavailableError` if that fails."""
        self._keep(self._register(monotonic() + timeout))

    def close(self, timeout: float | None = None) -> bool:
        """Has the node unmap the pages. Call it after the last transfer, and before the memory is freed.

        Returns false if the node was silent for `timeout`, by default the client's `response_timeout`. It unmaps them when it resumes.
        """
        with self._lock:
            idle = self._idle or []
            self._idle = None
            _close_all(self._descriptors)
        responds = True
        for connection in idle:
            if responds:
                responds = self._unregister(connection, timeout or self._cluster.response_timeout)
            connection.close()
        return responds

    @staticmethod
    def _unregister(connection: Connection, timeout: float) -> bool:
        connection.stream.deadline = monotonic() + timeout
        try:
            connection.unregister_pages()
        except (UltraKVError, *FAILURES) as error:
            return not isinstance(error, TimeoutError)
        return True

    def _register(self, deadline: float) -> Connection:
        connection = self._cluster.connect_to_gpu(_name(self._gpu), deadline)
        if connection is None:
            raise no_ipc(f"no node on this machine's Unix sockets uses {_name(self._gpu)}")
        connection.stream.deadline = deadline
        try:
            if self.by_descriptor:
                self._register_mapped(connection)
            else:
                connection.register_pages(self._registration)
        except BaseException as error:
            connection.close()
            if isinstance(error, FAILURES) and not isinstance(error, UltraKVError):
                raise no_ipc(f"the registration failed: {error}") from None
            raise
        self.node = connection.node
        return connection

    def _register_mapped(self, connection: Connection) -> None:
        # The node may have restarted.
        self._report_headroom(connection, self._headroom())
        for index, allocation in enumerate(self._allocations):
            # A duplicate, because after a concurrent `close` the number could name another file.
            with self._lock:
                self._check_open()
                descriptor = os.dup(self._descriptors[index])
            try:
                connection.map_allocation(self._gpu, len(allocation), descriptor)
            finally:
                os.close(descriptor)
        connection.register_mapped_pages(self._gpu, self._registration)

    def _report_headroom(self, connection: Connection, size: int) -> None:
        connection.leave_to_engine(self._gpu, size)
        self._reported_headroom = size

    def _refresh_headroom(self, connection: Connection) -> None:
        if not self.by_descriptor or monotonic() < self._headroom_due:
            return
        self._headroom_due = monotonic() + _HEADROOM_INTERVAL_SECONDS
        if (size := self._headroom()) != self._reported_headroom:
            self._report_headroom(connection, size)

    def _check_open(self) -> None:
        if self._idle is None:
            raise RequestError("client_closed", "the GPU pages are closed")

    def _keep(self, connection: Connection) -> None:
        with self._lock:
            if self._idle is not None and len(self._idle) < _IDLE_CONNECTIONS_MAX:
                self._idle.append(connection)
            else:
                connection.close()

    def _transfer(self, kind: int, chain: Chain, start: int, pages: Sequence[int], deadline: float) -> int:
        """Returns how many pages, from the first, were loaded or stored."""
        if not all(0 <= page < self._page_count for page in pages):
            raise RequestError("gpu_pages_invalid", f"page numbers are 0 to {self._page_count - 1}")
        while pages:
            with self._lock:
                self._check_open()
                idle = self._idle.pop() if self._idle else None
            if idle is not None and idle.hello != self._cluster.hello.body():
                idle.close()
                continue
            connection = idle or self._register(deadline)
            connection.stream.deadline = deadline
            try:
                self._refresh_headroom(connection)
                count = connection.transfer_pages(kind, chain, start, pages, self.block_bytes)
            except BaseException as error:
                connection.close()
                chain.route.handles.pop(connection.node, None)
                if isinstance(error, RequestError) and error.code == "handle_invalid" and chain.may_use_handles:
                    chain.may_use_handles = False
                    continue
                if idle is not None and self._cluster.should_reconnect(idle, error):
                    continue
                if isinstance(error, FAILURES) and not isinstance(error, UltraKVError):
                    raise UnavailableError("timeout" if isinstance(error, TimeoutError) else "unreachable", str(error)) from None
                raise
            self._keep(connection)
            return count
        return 0
