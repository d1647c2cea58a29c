"""A fake of the `torch.cuda` calls that the connector makes, on the driver. As in torch, a new thread is on GPU 0, its first call creates
a context there, and each new stream keeps temporaries of its own."""

import contextlib
import ctypes
import math
import sys
import threading
from types import SimpleNamespace as Object

import fake_vllm
import gpulib

thread = threading.local()
# The GPUs that got a context, the streams that were created, and the staging memory that is pinned.
contexts, streams, pinned = set(), [], set()
# Work that the model has started. It takes effect only when something waits for an event.
pending = []


def enter():
    contexts.add(device := getattr(thread, "device", 0))
    gpulib.use_gpu(device)


def set_device(device):
    thread.device = device.index
    enter()


@contextlib.contextmanager
def on(device):
    enter()
    before = Object(index=getattr(thread, "device", 0))
    set_device(device)
    yield
    set_device(before)


def synchronize(*_):
    enter()
    while pending:
        pending.pop()()


def new_stream(index):
    streams.append(Object(device=Object(index=index), synchronize=enter))
    return streams[-1]


class Event:
    def __init__(self, blocking=False):
        assert blocking, "CUDA would busy-wait for this event"

    def record(self, stream):
        self.synchronize = stream.synchronize


def register(address, length, flags):
    gpulib.cuda("cuMemHostRegister_v2", ctypes.c_void_p(address), ctypes.c_size_t(length), flags)
    pinned.add(address)


def unregister(address):
    gpulib.cuda("cuMemHostUnregister", ctypes.c_void_p(address))
    pinned.remove(address)


class Bytes:
    """A tensor of bytes, whose last axis is dense."""

    dtype = "uint8"

    def __init__(self, address=0, shape=(), strides=(), is_host=False):
        self.address, self.shape, self.strides, self.is_host = address, shape, strides, is_host

    def set_(self, storage, offset, shape, strides):
        return Bytes(storage.data_ptr() + offset, shape, strides)

    def view(self, dtype):
        return self

    def reshape(self, _, *rest):
        """To ``(-1, *rest)``. A matrix keeps its rows."""
        inner = [math.prod(rest[axis + 1 :]) for axis in range(len(rest))]
        row = self.strides[0] if len(self.shape) > 1 else math.prod(rest)
        return Bytes(self.address, (math.prod(self.shape) // math.prod(rest), *rest), [row, *inner], self.is_host)

    def __getitem__(self, at):
        if at is ...:
            return self
        if isinstance(at, int):
            return Bytes(self.address + at * self.strides[0], self.shape[1:], self.strides[1:], self.is_host)
        axis, span = (1, at[1]) if isinstance(at, tuple) else (0, at)
        shape = (*self.shape[:axis], span.stop - span.start, *self.shape[axis + 1 :])
        return Bytes(self.address + span.start * self.strides[axis], shape, self.strides, self.is_host)

    def copy_(self, source, non_blocking):
        if len(self.shape) > 1:
            for row in range(self.shape[0]):
                self[row].copy_(source[row], non_blocking)
        else:
            addresses = (ctypes.c_uint64(side.address) for side in (self, source))
            gpulib.cuda("cuMemcpyDtoH_v2" if self.is_host else "cuMemcpyHtoD_v2", *addresses, ctypes.c_size_t(self.shape[0]))


vars(sys.modules["torch"]).update(
    dict.fromkeys(["uint8", "int16", "int32"]),
    empty=lambda *_, **__: Bytes(),
    frombuffer=lambda buffer, dtype: Bytes(ctypes.addressof(ctypes.c_char.from_buffer(buffer)), [len(buffer)], [1], is_host=True),
    inference_mode=contextlib.nullcontext,
    cuda=Object(
        set_device=set_device,
        current_device=lambda: getattr(thread, "device", 0),
        empty_cache=enter,
        memory_reserved=lambda: 0,
        device=on,
        stream=lambda stream: on(stream.device),
        Stream=new_stream,
        current_stream=lambda _: Object(synchronize=synchronize),
        Event=Event,
        cudart=lambda: Object(cudaHostRegister=register, cudaHostUnregister=unregister),
        check_error=lambda _: None,
        get_device_capability=lambda _: (9, 0),
    ),
)


class Memory(gpulib.Memory):
    """Replaces `fake_vllm.Memory`. The thread that creates it selects its GPU, as vLLM's worker does."""

    GEOMETRY = fake_vllm.RECORDED | {"pages": gpulib.Memory.PAGES, "block_tokens": 4, "page_bytes": gpulib.Memory.PAGE_BYTES}
    GEOMETRY["offsets"] = dict.fromkeys("abc")

    def __init__(self, device):
        set_device(Object(index=device))
        super().__init__(device)
        self.tensors = dict(zip("abc", map(self.tensor, self.layers), strict=True))

    def tensor(self, layer):
        return Object(
            shape=[self.PAGES, layer.page_bytes],
            dtype="uint8",
            device=Object(type="cuda", index=self.device),
            stride=lambda: [layer.page_stride, 1],
            element_size=lambda: 1,
            data_ptr=lambda: layer.address,
            untyped_storage=lambda: Object(data_ptr=lambda: layer.address),
        )


class MappedMemory(Memory, gpulib.MappedMemory):
    pass
