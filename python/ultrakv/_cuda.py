"""The client's calls of the CUDA driver. They need the GPU's context to be current on the thread."""

from __future__ import annotations

import contextlib
import ctypes
import os
from collections.abc import Iterator
from typing import Any

from .errors import UnavailableError

_IPC_HANDLE_BYTES = 64
_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR = 1


def no_ipc(detail: str) -> UnavailableError:
    return UnavailableError("gpu_ipc_unavailable", detail, "copy through host memory, or see docs/gpu.md for what CUDA IPC needs")


def _call(function: str, *arguments: Any) -> None:
    try:
        result = getattr(ctypes.CDLL("libcuda.so.1"), function)(*arguments)
    except (OSError, AttributeError) as error:
        raise no_ipc(str(error)) from None
    if result:
        raise no_ipc(f"{function} failed with CUDA error {result}")


def device_uuid(device: int) -> bytes:
    handle = ctypes.c_int()
    name = ctypes.create_string_buffer(16)
    _call("cuDeviceGet", ctypes.byref(handle), device)
    _call("cuDeviceGetUuid_v2", name, handle)
    return name.raw


def free_bytes() -> int:
    free = ctypes.c_size_t()
    _call("cuMemGetInfo_v2", ctypes.byref(free), ctypes.byref(ctypes.c_size_t()))
    return free.value


def allocation_at(address: int) -> range:
    """The addresses of the allocation around this one. In mapped memory, that is one physical allocation."""
    base = ctypes.c_uint64()
    size = ctypes.c_size_t()
    _call("cuMemGetAddressRange_v2", ctypes.byref(base), ctypes.byref(size), ctypes.c_uint64(address))
    return range(base.value, base.value + size.value)


def ipc_handle(base: int) -> bytes:
    """The handle of an allocation from `cuMemAlloc`."""
    handle = ctypes.create_string_buffer(_IPC_HANDLE_BYTES)
    _call("cuIpcGetMemHandle", handle, ctypes.c_uint64(base))
    return handle.raw


@contextlib.contextmanager
def _retained(address: int) -> Iterator[ctypes.c_uint64]:
    handle = ctypes.c_uint64()
    _call("cuMemRetainAllocationHandle", ctypes.byref(handle), ctypes.c_void_p(address))
    try:
        yield handle
    finally:
        _call("cuMemRelease", handle)


def is_mapped(address: int) -> bool:
    """Whether the memory is from `cuMemMap`. Such memory has no IPC handle."""
    try:
        with _retained(address):
            return True
    except UnavailableError:
        return False


def export_descriptor(address: int) -> int:
    """A file descriptor for a mapped allocation. It keeps the physical memory alive until it is closed."""
    descriptor = ctypes.c_int()
    with _retained(address) as handle:
        _call("cuMemExportToShareableHandle", ctypes.byref(descriptor), handle, _HANDLE_TYPE_POSIX_FILE_DESCRIPTOR, ctypes.c_uint64(0))
    os.set_inheritable(descriptor.value, False)
    return descriptor.value


@contextlib.contextmanager
def allocated(size: int) -> Iterator[None]:
    """Occupies GPU memory."""
    address = ctypes.c_uint64()
    _call("cuMemAlloc_v2", ctypes.byref(address), ctypes.c_size_t(size))
    try:
        yield
    finally:
        _call("cuMemFree_v2", address)
