"""Copies pages between vLLM's K/V tensors and staging memory.

A stored block is one page, or one range of its heads, of every layer of a cache group, in the order of their addresses. It has the pages'
own bytes, which a kernel may pack in any way. Only for the node's codecs, and where the packing is known, are the numbers rearranged into
a `Layout`.
"""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

import copy
import functools
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch

from .._memory import address_of, region_at
from ..client import Client
from ..errors import RequestError
from ..gpu import TENSORS_MAX, GpuPages, GpuTensor
from ..layout import Layout

_REGISTER_PORTABLE = 1


class _Piece(NamedTuple):
    """`view[page]` has the block's bytes at `span`, if those are given this shape and then this index."""

    view: Any
    span: slice
    shape: tuple[int, ...]
    part: Any = ...


class _Geometry(NamedTuple):
    """Where a block's part of one layer lies: in rows at a constant distance. All sizes are in bytes."""

    page_stride: int
    row_bytes: int
    rows: int = 1
    row_stride: int = 0


@dataclass
class _Run:
    """Layers at a constant distance from each other."""

    first: Any
    geometry: _Geometry
    layers: int = 1
    layer_stride: int = 0

    def extend(self, layer: _Run) -> bool:
        distance = layer.first.data_ptr() - self.first.data_ptr()
        if (
            layer.geometry != self.geometry
            or _storage(layer.first) != _storage(self.first)
            or (self.layers > 1 and distance != self.layers * self.layer_stride)
        ):
            return False
        self.layer_stride = distance // self.layers
        self.layers += 1
        return True


def _storage(tensor: Any) -> int:
    return int(tensor.untyped_storage().data_ptr())


def _span(tensor: Any, rows: int) -> int:
    """The bytes from the start of the tensor to the end of its first `rows` rows."""
    last = sum((size - 1) * step for size, step in zip((rows, *tensor.shape[1:]), tensor.stride(), strict=True))
    return int((last + 1) * tensor.element_size())


def _whole_page(tensor: Any, page_bytes: int, page_count: int) -> _Geometry:
    # A kernel may split each of the scheduler's pages into several rows.
    rows = tensor.shape[0] // page_count
    stride = rows * tensor.stride()[0] * tensor.element_size()
    if not rows or not _span(tensor, rows) <= page_bytes <= stride:
        detail = "the K/V cache layout does not keep a page's bytes together"
        hint = "set VLLM_KV_CACHE_LAYOUT to LBNHC, LBHNC or BLHNC"
        raise RequestError("model_unsupported", detail, hint)
    return _Geometry(stride, page_bytes)


def _some_heads(tensor: Any, page_count: int) -> _Geometry:
    """For a ``[rows][heads][tokens][numbers]`` slice of a tensor whose pages are whole."""
    (rows, heads, tokens, numbers), size = tensor.shape, tensor.element_size()
    rows, (row, _, token, _) = rows // page_count, tensor.stride()
    if _span(tensor, 1) == heads * tokens * numbers * size:
        return _Geometry(rows * row * size, _span(tensor, 1), rows, row * size)
    if rows > 1 and row != tokens * token:
        raise RequestError("model_unsupported", "the K/V cache layout has gaps within a page", "set the option head_ranges to 1")
    return _Geometry(rows * row * size, heads * numbers * size, rows * tokens, token * size)


class Pages:
    """Pages in host memory. NumPy copies them without the GIL or torch's threads.

    With `heads`, a block has only one range of each page's heads: the first number counts it, among as many as the second says.
    """

    layout: Layout | None = None

    def __init__(self, tensors: dict[str, Any], specs: dict[str, Any], page_count: int, heads: tuple[int, int] | None = None) -> None:
        # Layers that share another layer's cache have its address.
        names = {tensors[name].data_ptr(): name for name in reversed(specs)}
        runs: list[_Run] = []
        self.description: list[Any] = []
        self._page_count = page_count
        for _, name in sorted(names.items()):
            tensor = tensors[name]
            geometry, order = _whole_page(tensor, specs[name].page_size_bytes, page_count), tensor.stride()[1:]
            if heads:
                count = tensor.shape[1] // heads[1]
                tensor = tensor.narrow(1, heads[0] * count, count)
                # The strides depend on the rank's other heads, and the name of vLLM's layout gives the order.
                geometry, order = _some_heads(tensor, page_count), ()
            layer = _Run(tensor, geometry)
            if not runs or not runs[-1].extend(layer):
                runs.append(layer)
            # A state's tensor is raw bytes, which only its spec describes.
            state = str([getattr(specs[name], field, None) for field in ("block_size", "shapes", "dtypes")])
            self.description.append((name, str(tensor.dtype), (*tensor.shape[1:], *order), geometry.rows * geometry.row_bytes, state))
        self.device = runs[0].first.device
        self._runs, self._pieces = runs, []
        # The rows of all layers, in the order of a block.
        self._rows: list[GpuTensor] = []
        self.block_bytes = 0
        for run in runs:
            page_stride, row_bytes, rows, row_stride = run.geometry
            shape = (page_count, run.layers, rows, row_bytes)
            view = self._view(run.first, shape, (page_stride, run.layer_stride, row_stride, 1))
            start = self.block_bytes
            self.block_bytes += run.layers * rows * row_bytes
            self._pieces.append(_Piece(view, slice(start, self.block_bytes), shape[1:]))
            offsets = [layer * run.layer_stride + row * row_stride for layer in range(run.layers) for row in range(rows)]
            self._rows += [GpuTensor(run.first.data_ptr() + offset, row_bytes, page_stride) for offset in offsets]

    def _view(self, tensor: Any, shape: Any, strides: Any, offset: int = 0, size: int = 1) -> Any:
        """Elements of `size` bytes. The strides and the offset are in bytes."""
        interface = {"version": 3, "typestr": f"|u{size}", "data": (tensor.data_ptr() + offset, False), "shape": shape, "strides": strides}
        return np.asarray(SimpleNamespace(__array_interface__=interface, owner=tensor))

    def declared(self, *, has_transposed_keys: bool) -> Pages:
        """The same pages with blocks in a `Layout`, or `self` if they fit none.

        A tensor is ``[pages][heads][tokens][K, V][head_size]``. With `has_transposed_keys`, a head's bytes are instead
        ``[head_size][tokens]`` of keys and then ``[tokens][head_size]`` of values.
        """
        first = self._runs[0].first
        dtype, size = str(first.dtype).removeprefix("torch."), first.element_size()
        is_uniform = len({layer[1:] for layer in self.description}) == 1 and len(first.shape) == 4
        if not is_uniform or dtype not in ("float32", "float16", "bfloat16") or first.shape[0] != self._page_count:
            return self
        (_, heads, tokens, both), (_, head, token, number) = first.shape, (size * stride for stride in first.stride())
        width = both // 2
        sides = [(0, token, number), (width * number, token, number)]
        if has_transposed_keys:
            sides = [(0, size, tokens * size), (tokens * width * size, width * size, size)]
        pages = copy.copy(self)
        pages.layout, pages._pieces, pages.block_bytes = Layout(dtype, len(self.description), heads, width, tokens), [], 0
        for run in self._runs:
            span = slice(pages.block_bytes, pages.block_bytes + run.layers * heads * tokens * both * size)
            pages.block_bytes, shape = span.stop, (self._page_count, run.layers, heads, tokens, width)
            for side, (offset, *strides) in enumerate(sides):
                view = self._view(run.first, shape, (run.geometry.page_stride, run.layer_stride, head, *strides), offset, size)
                pages._pieces.append(_Piece(view, span, (run.layers, 2, *shape[2:]), (slice(None), side)))
        return pages

    def shared(self, pages: list[int]) -> tuple[list[memoryview], list[tuple[int, int]]] | None:
        """Buffers and segments with which a node fills these pages itself, if they lie in shared memory."""
        first = self._rows[0]
        span = max(row.address + row.page_bytes for row in self._rows) - first.address
        region = region_at(first.address, span + (self._page_count - 1) * first.page_stride)
        if region is None or self.layout or len(self._rows) > TENSORS_MAX or {row.page_stride for row in self._rows} != {first.page_stride}:
            return None
        memory = memoryview(region)[first.address - region.start :]
        segments = [(row.address - first.address, row.page_bytes) for row in self._rows]
        return [memory[page * first.page_stride :][:span] for page in pages], segments

    def kernel_family(self) -> str:
        """The hardware capabilities that determine, with the backend, how the kernel packs a page."""
        amx = torch.cpu._is_amx_tile_supported()
        return f"cpu/{torch.backends.cpu.get_cpu_capability()}/{amx}"

    def export(self, client: Client) -> GpuPages | None:
        """The pages for CUDA IPC, if they are on a GPU. Its blocks have the same bytes as those of `copy`."""
        return None

    def select_device(self) -> None:
        """Prepares a new thread for `fence` and `copy`."""

    def pin(self, staging: memoryview) -> None:
        """Prepares staging memory for copies."""

    def unpin(self, staging: memoryview) -> None:
        """Reverses `pin`."""

    def fence(self) -> Any:
        """Marks the work that the model has started; `copy` waits for it."""
        return None

    def copy(self, pages: list[int], blocks: list[memoryview], fence: Any, *, load: bool) -> None:
        """Copies the blocks into the pages if `load` is set, or else the reverse."""
        for page, block in zip(pages, blocks, strict=True):
            for view, span, shape, part in self._pieces:
                staged = np.frombuffer(block[span], view.dtype).reshape(shape)[part]
                np.copyto(*((view[page], staged) if load else (staged, view[page])))


@functools.cache
def _stream(device: int) -> Any:
    """One for the process: torch keeps the temporaries of strided copies for each stream."""
    return torch.cuda.Stream(device)


class CudaPages(Pages):
    """Pages on a GPU. Without CUDA IPC they are copied through pinned staging on a stream of their own."""

    def _view(self, tensor: Any, shape: Any, strides: Any, offset: int = 0, size: int = 1) -> Any:
        view = torch.empty(0, dtype={1: torch.uint8, 2: torch.int16, 4: torch.int32}[size], device=tensor.device)
        offset += tensor.data_ptr() - _storage(tensor)
        return view.set_(tensor.untyped_storage(), offset // size, shape, [stride // size for stride in strides])

    def kernel_family(self) -> str:
        return f"cuda/{torch.cuda.get_device_capability(self.device)}"

    def export(self, client: Client) -> GpuPages | None:
        return client.gpu_pages(self.device.index, self._rows, self._page_count)

    def select_device(self) -> None:
        # A new thread is on GPU 0, where its first call would create a context.
        torch.cuda.set_device(self.device)

    def pin(self, staging: memoryview) -> None:
        with torch.cuda.device(self.device):
            register = torch.cuda.cudart().cudaHostRegister
            torch.cuda.check_error(register(address_of(staging), len(staging), _REGISTER_PORTABLE))

    def unpin(self, staging: memoryview) -> None:
        with torch.cuda.device(self.device):
            torch.cuda.cudart().cudaHostUnregister(address_of(staging))

    def fence(self) -> Any:
        return torch.cuda.current_stream(self.device).record_event()

    def copy(self, pages: list[int], blocks: list[memoryview], fence: Any, *, load: bool) -> None:
        stream = _stream(self.device.index)
        stream.wait_event(fence)
        try:
            with torch.inference_mode(), torch.cuda.stream(stream):
                self._enqueue(pages, blocks, load)
        finally:
            stream.synchronize()

    def _enqueue(self, pages: list[int], blocks: list[memoryview], load: bool) -> None:
        for page, block in zip(pages, blocks, strict=True):
            for view, span, shape, part in self._pieces:
                staged = torch.frombuffer(block[span], dtype=view.dtype).view(shape)[part]
                target, source = (view[page], staged) if load else (staged, view[page])
                target.copy_(source, non_blocking=True)


def pages_of(tensors: dict[str, Any], specs: dict[str, Any], page_count: int, heads: tuple[int, int] | None) -> Pages:
    devices = {tensors[name].device.type for name in specs}
    if devices not in ({"cpu"}, {"cuda"}):
        detail = f"UltraKVConnector does not support K/V pages on {sorted(devices)}"
        raise RequestError("model_unsupported", detail)
    return (Pages if devices == {"cpu"} else CudaPages)(tensors, specs, page_count, heads)


def shared_allocations(client: Client) -> Any:
    """A context in which vLLM's K/V buffers, which it creates as zeroed bytes, are allocated in shared memory."""

    class Shared(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
        def __torch_function__(self, function: Any, _types: Any, arguments: Any = (), options: Any = None) -> Any:
            options = options or {}
            if function is torch.zeros and options.get("dtype") == torch.int8 and len(arguments) == 1 and isinstance(arguments[0], int):
                return torch.frombuffer(client.buffer(arguments[0]), dtype=torch.int8)
            return function(*arguments, **options)

    return Shared()
