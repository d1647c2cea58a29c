"""Helpers for the GPU tests and scripts: nodes with their own test GPUs, and an engine's pages. Use it under tests/gpu/run."""

import contextlib
import ctypes
import json
import os
import pathlib
import struct
import tempfile
from unittest import mock

from harness import common, persistence, testbed
from ultrakv import Client, GpuTensor

IS_SIMULATED = os.environ.get("ULTRAKV_GPU_DRIVER") != "real"
ALLOCATION_BYTES = 2 << 20
COUNTS = ["memory", "calls", "kernels", "uploaded", "downloaded", "staged", "pageable", "pieces", "small_pieces", "cpu_nanoseconds"]


def read_counts(path):
    """The test driver's counters for one process and GPU, from their file in the control folder."""
    return dict(zip(COUNTS, struct.unpack(f"<{len(COUNTS)}Q", path.read_bytes()), strict=True))


class Node(common.Node):
    """A node whose test GPUs can be made to fail."""

    def __init__(self, *arguments, gpus=2, faults=(), **options):
        self._control, self._gpus = tempfile.TemporaryDirectory(prefix="ultrakv-gpu-"), gpus
        for fault in faults:
            self.inject(fault)
        super().__init__(*arguments, **options)

    def start(self):
        with mock.patch.dict(os.environ, self.machine()):
            super().start()

    def machine(self):
        """The variables with which another process shares the node's GPUs."""
        return {"ULTRAKV_TEST_GPUS": str(self._gpus), "ULTRAKV_TEST_GPU_CONTROL": self._control.name}

    def counts(self, device=0):
        """The driver's counters for the node's use of a GPU."""
        return read_counts(pathlib.Path(self._control.name, f"counts-{device}-{self.process.pid}"))

    def inject(self, fault):
        path = pathlib.Path(self._control.name, fault)
        path.touch()
        return path

    @contextlib.contextmanager
    def stalled(self):
        """Copies on GPU 0 do not end."""
        path = self.inject("stall-0")
        try:
            yield
        finally:
            path.unlink()

    def report(self):
        return persistence.status(self)["gpu"]

    def total(self, field):
        return sum(device[field] for device in self.report()["devices"])

    def api(self, name):
        return json.loads(self.get(f"/api/v1/kv-cache/{name}")[1])

    def metrics(self):
        lines = self.get("/metrics", "admin")[1].decode().splitlines()
        return {name: float(value) for name, value in (line.rsplit(" ", 1) for line in lines if line and not line.startswith("#"))}

    def client(self, **options):
        return Client(testbed.url(self), timeout=120, response_timeout=60, **options)


def start(binary, gpus=2, faults=(), **cache):
    return Node(binary, json.dumps({"cache": {"strategy": "lru", **cache}}), gpus=gpus, faults=faults)


def cuda(function, *arguments):
    assert getattr(ctypes.CDLL("libcuda.so.1"), function)(*arguments) == 0, function


def use_gpu(device=0):
    """Makes a GPU current on this thread."""
    context = ctypes.c_void_p()
    cuda("cuInit", 0)
    cuda("cuDevicePrimaryCtxRetain", ctypes.byref(context), device)
    cuda("cuCtxSetCurrent", context)


def free_bytes():
    """The free memory of this thread's GPU."""
    free, total = ctypes.c_size_t(), ctypes.c_size_t()
    cuda("cuMemGetInfo_v2", ctypes.byref(free), ctypes.byref(total))
    return free.value


class Memory:
    """An engine's pages: two interleaved layers in one allocation, and a third in another."""

    PAGES, PAGE_BYTES, BLOCK_BYTES = 16, 8192, 24576

    def __init__(self, device=0):
        self.device = device
        use_gpu(device)
        first, second = self.allocate()
        size = self.PAGE_BYTES
        layers = [(first + 512, size, 2 * size), (first + 512 + size, size, 2 * size), (second, size, size)]
        self.layers = [GpuTensor(*layer) for layer in sorted(layers)]
        self.clear()

    def allocate(self):
        addresses = [ctypes.c_uint64(), ctypes.c_uint64()]
        for address in addresses:
            cuda("cuMemAlloc_v2", ctypes.byref(address), ctypes.c_size_t(ALLOCATION_BYTES))
        return [address.value for address in addresses]

    def clear(self):
        for page in range(self.PAGES):
            self.write(page, bytes(self.BLOCK_BYTES))

    def _addresses(self, page):
        return [ctypes.c_uint64(tensor.address + page * tensor.page_stride) for tensor in self.layers]

    def write(self, page, block):
        for address, part in zip(self._addresses(page), testbed.split(block, self.PAGE_BYTES), strict=True):
            cuda("cuMemcpyHtoD_v2", address, bytes(part), ctypes.c_size_t(self.PAGE_BYTES))
        cuda("cuCtxSynchronize")

    def read(self, page):
        parts = [ctypes.create_string_buffer(self.PAGE_BYTES) for _ in self.layers]
        for address, part in zip(self._addresses(page), parts, strict=True):
            cuda("cuMemcpyDtoH_v2", part, address, ctypes.c_size_t(self.PAGE_BYTES))
        return b"".join(part.raw for part in parts)

    def fill(self, keys):
        """Writes a block for each key, from page 0 on, and returns the blocks."""
        blocks = [testbed.payload(key, self.BLOCK_BYTES) for key in keys]
        for page, block in enumerate(blocks):
            self.write(page, block)
        return blocks

    def export(self, client):
        return client.gpu_pages(self.device, self.layers, self.PAGES)


class MappedMemory(Memory):
    """The same pages in two physical allocations within one reserved range, as in vLLM's extensible cache."""

    # POSIX file descriptors.
    HANDLE_TYPES = 1
    ALLOCATIONS = 2

    def allocate(self):
        base = ctypes.c_uint64()
        zero = ctypes.c_uint64()
        cuda("cuMemAddressReserve", ctypes.byref(base), ctypes.c_size_t(self.ALLOCATIONS * ALLOCATION_BYTES), zero, zero, zero)
        self.bases = [base.value + index * ALLOCATION_BYTES for index in range(self.ALLOCATIONS)]
        self.commit()
        return self.bases[:2]

    def commit(self):
        """Maps new physical memory."""
        size = ctypes.c_size_t(ALLOCATION_BYTES)
        zero = ctypes.c_uint64()
        # `CUmemAllocationProp` for pinned memory on a device, and `CUmemAccessDesc` for reading and writing there.
        properties = (ctypes.c_int * 8)(1, self.HANDLE_TYPES, 1, self.device)
        access = (ctypes.c_int * 3)(1, self.device, 3)
        for base in map(ctypes.c_uint64, self.bases):
            handle = ctypes.c_uint64()
            cuda("cuMemCreate", ctypes.byref(handle), size, properties, zero)
            cuda("cuMemMap", base, size, zero, handle, zero)
            cuda("cuMemSetAccess", base, size, access, ctypes.c_size_t(1))
            cuda("cuMemRelease", handle)

    def release(self):
        for base in self.bases:
            cuda("cuMemUnmap", ctypes.c_uint64(base), ctypes.c_size_t(ALLOCATION_BYTES))
