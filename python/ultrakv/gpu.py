"""An engine's K/V pages in GPU memory, which a node on this machine maps by CUDA IPC."""

from __future__ import annotations

import contextlib
import ctypes
import struct
import threading
import uuid
from collections.abc import Sequence
from time import monotonic
from typing import Any, NamedTuple

from ._cluster import FAILURES, Cluster
from ._connection import Connection
from .errors import RequestError, UltraKVError, UnavailableError
from .keys import Chain

TENSORS_MAX = 512
_HANDLE_BYTES = 64
_IDLE_CONNECTIONS_MAX = 8
_HEAD = struct.Struct("<16sIII")
_TENSOR = struct.Struct("<IQQQ")


class GpuTensor(NamedTuple):
    """Pages at a constant distance. `address` is the device pointer of page 0; sizes are in bytes."""

    address: int
    page_bytes: int
    page_stride: int


def _no_ipc(detail: str) -> UnavailableError:
    return UnavailableError("gpu_ipc_unavailable", detail, "copy through host memory, or see docs/gpu.md for what CUDA IPC needs")


def _call(function: str, *arguments: Any) -> None:
    try:
        result = getattr(ctypes.CDLL("libcuda.so.1"), function)(*arguments)
    except (OSError, AttributeError) as error:
        raise _no_ipc(str(error)) from None
    if result:
        raise _no_ipc(f"{function} failed with CUDA error {result}")


def _export(device: int, tensors: Sequence[GpuTensor], page_count: int) -> tuple[str, bytes]:
    """The GPU's UUID, and the body of REGISTER after its region number."""
    handle = ctypes.c_int()
    name = ctypes.create_string_buffer(16)
    _call("cuDeviceGet", ctypes.byref(handle), device)
    _call("cuDeviceGetUuid_v2", name, handle)
    bases: dict[int, int] = {}
    handles: list[ctypes.Array[ctypes.c_char]] = []
    records = []
    for address, page_bytes, page_stride in tensors:
        # A handle maps a whole allocation, from its base.
        base = ctypes.c_uint64()
        size = ctypes.c_size_t()
        _call("cuMemGetAddressRange_v2", ctypes.byref(base), ctypes.byref(size), ctypes.c_uint64(address))
        offset = address - base.value
        if not 0 < page_bytes <= page_stride or offset + (page_count - 1) * page_stride + page_bytes > size.value:
            raise RequestError("gpu_pages_invalid", "the pages of a tensor overlap, or do not fit in its allocation")
        if base.value not in bases:
            bases[base.value] = len(handles)
            handles.append(ctypes.create_string_buffer(_HANDLE_BYTES))
            _call("cuIpcGetMemHandle", handles[-1], base)
        records.append(_TENSOR.pack(bases[base.value], offset, page_bytes, page_stride))
    parts = [_HEAD.pack(name.raw, page_count, len(handles), len(records)), *(one.raw for one in handles), *records]
    return f"GPU-{uuid.UUID(bytes=name.raw)}", b"".join(parts)


class GpuPages:
    """See `Client.gpu_pages`. Threads can share it; a forked child cannot use it.

    Attributes:
        block_bytes: The length of a block, which is one page of every tensor.
        node: The id of the node that last mapped the pages, if one has.
    """

    def __init__(self, cluster: Cluster, device: int, tensors: Sequence[GpuTensor], page_count: int) -> None:
        if not 0 < len(tensors) <= TENSORS_MAX or not 0 < page_count < 1 << 32:
            raise RequestError("gpu_pages_invalid", f"GPU pages need 1 to {TENSORS_MAX} tensors, and at least one page")
        self._gpu, self._registration = _export(device, tensors, page_count)
        self._cluster = cluster
        self._page_count = page_count
        self.block_bytes = sum(page_bytes for _, page_bytes, _ in tensors)
        self.node: str | None = None
        self._lock = threading.Lock()
        # Each has the pages registered. None once closed.
        self._idle: list[Connection] | None = []

    def __enter__(self) -> GpuPages:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def connect(self, timeout: float = 30.0) -> None:
        """Registers the pages now rather than at first use, and raises `UnavailableError` if that fails."""
        self._keep(self._register(monotonic() + timeout))

    def close(self) -> None:
        """Has the node unmap the pages. Call it after the last transfer, and before the memory is freed."""
        with self._lock:
            idle = self._idle or []
            self._idle = None
        for connection in idle:
            connection.stream.deadline = monotonic() + self._cluster.response_timeout
            with contextlib.suppress(UltraKVError, *FAILURES):
                connection.unregister_pages()
            connection.close()

    def _register(self, deadline: float) -> Connection:
        connection = self._cluster.connect_to_gpu(self._gpu, deadline)
        if connection is None:
            raise _no_ipc(f"no node on this machine's Unix sockets uses {self._gpu}")
        connection.stream.deadline = deadline
        try:
            connection.register_pages(self._registration)
        except BaseException as error:
            connection.close()
            if isinstance(error, FAILURES) and not isinstance(error, UltraKVError):
                raise _no_ipc(f"the registration failed: {error}") from None
            raise
        self.node = connection.node
        return connection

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
                if self._idle is None:
                    raise RequestError("client_closed", "the GPU pages are closed")
                idle = self._idle.pop() if self._idle else None
            if idle is not None and idle.hello != self._cluster.hello.body():
                idle.close()
                continue
            connection = idle or self._register(deadline)
            connection.stream.deadline = deadline
            try:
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
