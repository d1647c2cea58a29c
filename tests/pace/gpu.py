"""Makes torch use a GPU of the test driver. Its tensors have device addresses, so only views and `copy_` work on them."""

import contextlib
import ctypes
import functools
import mmap
import os
import threading
from types import SimpleNamespace

import gpulib
import numpy as np
import torch
from vllm.utils import extensible_tensor, vmm_driver

from .cache import GPUS
from .streams import Event, Stream

# The test driver stores each byte of device memory XORed with this.
MASK = 0xA5
MAP_FIXED = 0x10


def _tensor_at(address, size):
    return torch.frombuffer((ctypes.c_char * size).from_address(address), dtype=torch.uint8)


class Gpu:
    """A rank's GPU. Creating it replaces parts of torch in this process."""

    def __init__(self, index, cache, clock, meter):
        self.device = torch.device("cuda", index)
        self.clock = clock
        self.meter = meter
        self.lock = threading.RLock()
        self.model_stream = Stream(self)
        self._cache = cache
        self._thread = threading.local()
        self._bus_busy_until = {"uploaded": 0.0, "downloaded": 0.0}
        self._addresses = range(0)
        self._memory = None
        os.environ.update(GPUS)
        gpulib.use_gpu(index)
        self._replace_cuda()
        self._replace_tensor_methods()
        self._replace_mapping()

    def allocate(self, size):
        """The one allocation of a K/V cache that is not extensible."""
        address = ctypes.c_uint64()
        gpulib.cuda("cuMemAlloc_v2", ctypes.byref(address), ctypes.c_size_t(size))
        # The second word of the test driver's handle is the descriptor of the memory's file.
        handle = (ctypes.c_uint64 * 8)()
        gpulib.cuda("cuIpcGetMemHandle", handle, address)
        self._memory = mmap.mmap(handle[1], size)
        self._addresses = range(address.value, address.value + size)
        return _tensor_at(address.value, size).view(torch.int8)

    def _replace_mapping(self):
        """Lets vLLM's extensible tensor run on the test driver, and gives the model a view of it."""
        extensible_tensor.uint8_tensor_from_ptr = lambda address, size, _device: _tensor_at(address, size)
        driver = vmm_driver.CudaVmmDriver
        reserve, create, map_memory = driver.reserve, driver.create, driver.map

        def reserve_view(driver, size):
            address = reserve(driver, size)
            self._memory = mmap.mmap(-1, size)
            self._addresses = range(address, address + size)
            return address

        def map_view(driver, address, size, handle):
            map_memory(driver, address, size, handle)
            view = ctypes.addressof(ctypes.c_char.from_buffer(self._memory, address - self._addresses.start))
            with open(driver.export_fd(handle), "rb") as file:
                flags = (mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED | MAP_FIXED)
                assert ctypes.CDLL(None).mmap(ctypes.c_void_p(view), ctypes.c_size_t(size), *flags, file.fileno(), ctypes.c_long(0)) != -1

        driver.reserve = reserve_view
        # The view needs the memory's file, even if no connector does.
        exportable = vmm_driver.MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR
        driver.create = lambda driver, size, device, _types=0: create(driver, size, device, exportable)
        driver.map = map_view

    def _holds(self, tensor):
        return tensor.data_ptr() in self._addresses

    def stored_bytes(self, tensor):
        """A NumPy view of a tensor, with a last axis for the bytes of an element."""
        if not self._holds(tensor):
            return tensor.unsqueeze(-1).view(torch.uint8).numpy()
        size = tensor.element_size()
        strides = [stride * size for stride in tensor.stride()]
        return np.ndarray((*tensor.shape, size), np.uint8, self._memory, tensor.data_ptr() - self._addresses.start, (*strides, 1))

    def current_stream(self, _device=None):
        return getattr(self._thread, "stream", self.model_stream)

    @contextlib.contextmanager
    def _use_stream(self, stream):
        previous = self.current_stream()
        self._thread.stream = stream
        try:
            yield
        finally:
            self._thread.stream = previous

    def _copy_over_bus(self, target, source):
        direction = "uploaded" if self._holds(target) else "downloaded"
        size = target.nbytes
        # torch packs a strided tensor with a kernel.
        is_strided = not (target if self._holds(target) else source).is_contiguous()
        self.meter.add(**{direction: size}, staged=size, pieces=1, small_pieces=size < self._cache.small_bytes, kernels=is_strided)
        work = functools.partial(np.bitwise_xor, self.stored_bytes(source), MASK, out=self.stored_bytes(target))
        seconds = 0 if self.clock.is_lockstep else self._cache.bus_seconds(size)
        stream = self.current_stream()
        with self.lock:
            stream.enqueue(work, seconds, not_before=self._bus_busy_until[direction])
            self._bus_busy_until[direction] = stream.busy_until

    def _replace_cuda(self):
        def register(address, size, flags):
            gpulib.use_gpu(self.device.index)
            gpulib.cuda("cuMemHostRegister_v2", ctypes.c_void_p(address), ctypes.c_size_t(size), flags)

        def unregister(address):
            gpulib.use_gpu(self.device.index)
            gpulib.cuda("cuMemHostUnregister", ctypes.c_void_p(address))

        torch.cuda.Event = functools.partial(Event, self)
        torch.cuda.Stream = lambda _device=None: Stream(self)
        torch.cuda.current_stream = self.current_stream
        torch.cuda.stream = self._use_stream
        torch.cuda.device = contextlib.nullcontext
        torch.cuda.set_device = lambda device: gpulib.use_gpu(device.index)
        torch.cuda.current_device = torch.accelerator.current_device_index = lambda: self.device.index
        torch.accelerator.is_available = lambda: True
        torch.accelerator.synchronize = lambda _device=None: self.model_stream.record_event().complete()
        torch.cuda.get_device_capability = lambda _device=None: (9, 0)
        torch.cuda.cudart = lambda: SimpleNamespace(cudaHostRegister=register, cudaHostUnregister=unregister)
        torch.cuda.check_error = lambda _result: None

    def _replace_tensor_methods(self):
        host_copy = torch.Tensor.copy_
        host_empty = torch.empty
        host_zero = torch.Tensor.zero_

        def copy(target, source, non_blocking=False):
            if not self._holds(target) and not self._holds(source):
                return host_copy(target, source)
            assert self._holds(target) != self._holds(source), "copies within the GPU are not modelled"
            self._copy_over_bus(target, source)
            if not non_blocking:
                self.current_stream().synchronize()
            return target

        def empty(*shape, device=None, **options):
            tensor = host_empty(*shape, **options)
            assert device != self.device or not tensor.numel(), "temporaries on the GPU are not modelled"
            return tensor

        torch.Tensor.copy_ = copy
        # vLLM clears new pages. That would only make the host allocate them.
        torch.Tensor.zero_ = lambda tensor: tensor if self._holds(tensor) else host_zero(tensor)
        torch.Tensor.device = property(lambda tensor: self.device if self._holds(tensor) else torch.device("cpu"))
        torch.empty = empty
