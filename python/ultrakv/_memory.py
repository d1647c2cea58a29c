"""Shared memory regions, and byte views of the caller's buffers."""

from __future__ import annotations

import ctypes
import fcntl
import itertools
import mmap
import operator
import os
import threading
import weakref
from collections.abc import Iterable
from typing import Any, NamedTuple

from .errors import RequestError

REGION_BYTES_MAX = 64 << 30
_MAP_FIXED = 0x10

# Live regions by number. Single dict operations are atomic, so no lock is needed.
regions: dict[int, weakref.ref[Region]] = {}
_numbers = itertools.count(1)
_detach_lock = threading.Lock()
_is_readonly = operator.attrgetter("readonly")


def _reset_after_fork() -> None:
    global _detach_lock
    _detach_lock = threading.Lock()


os.register_at_fork(after_in_child=_reset_after_fork)


class Region(mmap.mmap):
    """A mapped memfd that nodes on this machine can read and fill.

    It is freed with its last view.
    """

    fd: int
    number: int
    start: int
    end: int
    # One flag for each page; empty until the first call of `detach`.
    detached: bytearray

    def is_shared(self, offset: int, length: int) -> bool:
        """Whether this process and the nodes see the same bytes in a range."""
        return not self.detached or self.detached.find(1, *_pages(offset, length)) < 0

    def detach(self, offset: int, length: int) -> None:
        """Replaces a range with a private copy, which no node can write to.

        The kernel replaces the mapping atomically, and MAP_POPULATE copies every
        page before the call returns. So other threads lose no writes, even on a
        page that the range covers only in part.
        """
        remap = ctypes.CDLL(None, use_errno=True).mmap
        remap.restype = ctypes.c_void_p
        remap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_int64]
        access = mmap.PROT_READ | mmap.PROT_WRITE
        flags = mmap.MAP_PRIVATE | mmap.MAP_POPULATE | _MAP_FIXED
        first, last = _pages(offset, length)
        with _detach_lock:
            if not self.detached:
                self.detached = bytearray(_pages(0, self.end - self.start)[1])
            # Mapping a detached page again would discard its private contents.
            first = self.detached.find(0, first, last)
            while first >= 0:
                stop = self.detached.find(1, first, last)
                stop = last if stop < 0 else stop
                self.detached[first:stop] = b"\1" * (stop - first)
                at = first * mmap.PAGESIZE
                size = (stop - first) * mmap.PAGESIZE
                address = self.start + at
                if remap(address, size, access, flags, self.fd, at) != address:
                    raise MemoryError(os.strerror(ctypes.get_errno()))
                first = self.detached.find(0, stop, last)


def _pages(offset: int, length: int) -> tuple[int, int]:
    return offset // mmap.PAGESIZE, -(-(offset + length) // mmap.PAGESIZE)


def address_of(buffer: memoryview | mmap.mmap) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(buffer))


def _release(number: int, fd: int) -> None:
    del regions[number]
    os.close(fd)


def allocate(nbytes: int) -> memoryview:
    """Zeroed memory: a region on Linux, and private memory elsewhere."""
    if not 0 < nbytes <= REGION_BYTES_MAX:
        raise RequestError("buffer_invalid", "a buffer has 1 byte to 64 GiB")
    if not hasattr(os, "memfd_create"):
        return memoryview(mmap.mmap(-1, nbytes, mmap.MAP_PRIVATE))
    fd = os.memfd_create("ultrakv-buffer", os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING)
    try:
        os.ftruncate(fd, nbytes)
        fcntl.fcntl(fd, fcntl.F_ADD_SEALS, fcntl.F_SEAL_SHRINK | fcntl.F_SEAL_GROW)
        region = Region(fd, nbytes, mmap.MAP_SHARED | mmap.MAP_POPULATE)
    except BaseException:
        os.close(fd)
        raise
    region.fd = fd
    region.number = next(_numbers)
    region.detached = bytearray()
    region.start = address_of(region)
    region.end = region.start + nbytes
    regions[region.number] = weakref.ref(region)
    weakref.finalize(region, _release, region.number, fd).atexit = False
    return memoryview(region)


def _tensor_view(tensor: Any) -> memoryview:
    """The bytes of a torch tensor, which does not implement the buffer protocol."""
    if tensor.device.type != "cpu" or not tensor.is_contiguous():
        raise RequestError("buffer_invalid", "a tensor must be contiguous, on the CPU")
    array: Any = (ctypes.c_ubyte * tensor.nbytes).from_address(tensor.data_ptr())
    array.owner = tensor
    return memoryview(array)


def _view_of(buffer: Any, position: int, writable: bool) -> memoryview:
    try:
        view = memoryview(buffer)
    except TypeError:
        if not hasattr(buffer, "data_ptr"):
            detail = f"{type(buffer).__name__} is not a buffer"
            raise RequestError("buffer_invalid", detail) from None
        view = _tensor_view(buffer)
    if not view.nbytes:
        raise RequestError("block_empty", f"the buffer of key {position} is empty")
    if writable and (view.readonly or not view.c_contiguous):
        detail = f"the buffer of key {position} is read-only or not contiguous"
        raise RequestError("buffer_invalid", detail)
    return (view if view.c_contiguous else memoryview(view.tobytes())).cast("B")


def views_of(buffers: Iterable[Any], start: int, *, writable: bool) -> list[memoryview]:
    """Flat byte views of the buffers of the keys from `start` on."""
    buffers = list(buffers)
    try:
        views = [memoryview(buffer).cast("B") for buffer in buffers]
        if all(views) and not (writable and any(map(_is_readonly, views))):
            return views
    except TypeError:  # A tensor, a buffer that is not contiguous, or a mistake.
        pass
    return [_view_of(buffer, position, writable) for position, buffer in enumerate(buffers, start)]


class BufferAddresses(NamedTuple):
    """The region number and offset of each view, and the regions by number. Number 0 is private memory."""

    numbers: list[int]
    offsets: list[int]
    regions: dict[int, Region]


def private(count: int) -> BufferAddresses:
    return BufferAddresses([0] * count, [0] * count, {})


def _shared_region(live: list[Region | None], address: int, length: int) -> Region | None:
    for region in live:
        if region is not None and region.start <= address <= region.end - length and not region.closed:
            return region if region.is_shared(address - region.start, length) else None
    return None


def region_at(address: int, length: int) -> Region | None:
    """The region in which all of these bytes are shared."""
    return _shared_region([ref() for ref in regions.copy().values()], address, length)


def find_addresses(views: list[memoryview]) -> BufferAddresses:
    live = [ref() for ref in regions.copy().values()]
    if not live:
        return private(len(views))
    try:
        addresses = list(map(ctypes.addressof, map(ctypes.c_char.from_buffer, views)))
    except TypeError:
        addresses = [0 if view.readonly else address_of(view) for view in views]
    # Usually all views lie in one region.
    low = min(addresses)
    region = _shared_region(live, low, max(map(operator.add, addresses, map(len, views))) - low)
    if region is not None:
        start = region.start
        return BufferAddresses([region.number] * len(views), [address - start for address in addresses], {region.number: region})
    found = private(len(views))
    for at, (address, view) in enumerate(zip(addresses, views, strict=True)):
        region = _shared_region(live, address, len(view))
        if region is not None:
            found.numbers[at] = region.number
            found.offsets[at] = address - region.start
            found.regions[region.number] = region
    return found


def is_shared(view: memoryview) -> bool:
    return bool(find_addresses([view]).regions)
