"""Copies pages between vLLM's K/V tensors and staging memory.

A block is one page of every layer of a cache group, in the order of their addresses. It has the
pages' own bytes, which a kernel may pack in any way. Only for the node's codecs, and where the
packing is known, are the numbers rearranged into a `Layout`.

A page's padding is left out. Cache groups share memory, so it holds what other requests wrote.
"""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

import copy
import enum
import functools
import itertools
import logging
import math
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from fractions import Fraction
from types import SimpleNamespace
from typing import Any, NamedTuple, cast

import numpy as np
import torch

from .._memory import address_of, region_at
from ..client import Client
from ..errors import RequestError
from ..gpu import TENSORS_MAX, GpuPages, GpuTensor
from ..layout import Layout
from ._types import GpuEvent

logger = logging.getLogger("vllm.ultrakv")

_REGISTER_PORTABLE = 1


class Packing(enum.Enum):
    """Where a kernel puts a token's numbers in a ``[rows][heads][tokens][numbers]`` tensor."""

    # Where the tensor's shape says.
    PLAIN = enum.auto()
    # A head's bytes are ``[head_size][tokens]`` of keys, then ``[tokens][head_size]`` of values.
    TRANSPOSED_KEYS = enum.auto()


class _Piece(NamedTuple):
    """`view[page]` has the block's bytes at `span`, once those have this shape."""

    view: Any
    span: slice
    shape: tuple[int, ...]
    # The index of the view among them, after an axis for the blocks.
    side: Any = ...


class Section(NamedTuple):
    """Consecutive rows of a block. Each has an equal share for every head, in order."""

    rows: int
    row_bytes: int


class _Layer(NamedTuple):
    """What a layer adds to the names of blocks."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    page_bytes: int
    state: str


class _Geometry(NamedTuple):
    """Where a block's part of one layer lies: in rows at a constant distance.

    All sizes are in bytes.
    """

    page_stride: int
    row_bytes: int
    rows: int = 1
    row_stride: int = 0


@dataclass
class _Run:
    """Layers at a constant distance from each other."""

    first: torch.Tensor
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


def _storage(tensor: torch.Tensor) -> int:
    return int(tensor.untyped_storage().data_ptr())


def _row_bytes(tensor: torch.Tensor) -> int | None:
    """The bytes of one of the tensor's rows, unless there are gaps between them."""
    shape = tensor.shape[1:]
    last = sum((size - 1) * step for size, step in zip(shape, tensor.stride()[1:], strict=True))
    return int((last + 1) * tensor.element_size()) if last + 1 == math.prod(shape) else None


def _geometry(tensor: torch.Tensor, page_count: int, *, has_heads: bool) -> _Geometry:
    # A kernel may split each of the scheduler's pages into several rows.
    rows = tensor.shape[0] // page_count
    size = tensor.element_size()
    row_stride = tensor.stride()[0] * size
    page_stride = rows * row_stride
    row_bytes = _row_bytes(tensor)
    if rows and row_bytes == row_stride:
        return _Geometry(page_stride, page_stride)
    if rows and row_bytes:
        return _Geometry(page_stride, row_bytes, rows, row_stride)
    if rows and has_heads:
        _, heads, tokens, numbers = tensor.shape
        token_stride = tensor.stride()[2] * size
        are_heads_adjacent = heads == 1 or tensor.stride()[1] == numbers
        if are_heads_adjacent and (rows == 1 or row_stride == tokens * token_stride):
            return _Geometry(page_stride, heads * numbers * size, rows * tokens, token_stride)
    detail = "the K/V cache layout does not keep a page's bytes together"
    hint = "set VLLM_KV_CACHE_LAYOUT to LBNHC, LBHNC or BLHNC"
    raise RequestError("model_unsupported", detail, hint)


def _section(tensor: torch.Tensor, page_count: int) -> Section:
    rows, heads, tokens, numbers = tensor.shape
    _, head, token, _ = tensor.stride()
    token_bytes = heads * numbers * tensor.element_size()
    # The strides are equal if a token-major page has one head.
    if head <= token:
        return Section(rows // page_count * tokens, token_bytes)
    return Section(rows // page_count, tokens * token_bytes)


class Pages:
    """Pages in host memory. NumPy copies them without the GIL or torch's threads.

    With `has_heads`, each head has its own bytes, so a block can be cut into ranges of heads.
    """

    layout: Layout | None = None
    # `None` if it is not known.
    packing: Packing | None = None

    def __init__(
        self,
        tensors: dict[str, Any],
        specs: dict[str, Any],
        page_count: int,
        *,
        has_heads: bool = False,
    ) -> None:
        # Layers that share another layer's cache have its address.
        names = {tensors[name].data_ptr(): name for name in reversed(specs)}
        self._page_count = page_count
        self._tensors = [tensors[name] for _, name in sorted(names.items())]
        self._runs: list[_Run] = []
        self._layers: list[_Layer] = []
        sections = []
        for _, name in sorted(names.items()):
            tensor = tensors[name]
            geometry = _geometry(tensor, page_count, has_heads=has_heads)
            shape = (*tensor.shape[1:], *tensor.stride()[1:])
            if has_heads:
                # The strides depend on the number of heads. vLLM's layout names their order.
                shape = tuple(tensor.shape[1:])
                sections.append(_section(tensor, page_count))
            layer = _Run(tensor, geometry)
            if not self._runs or not self._runs[-1].extend(layer):
                self._runs.append(layer)
            # A state's tensor is raw bytes, which only its spec describes.
            state = [getattr(specs[name], it, None) for it in ("block_size", "shapes", "dtypes")]
            page_bytes = geometry.rows * geometry.row_bytes
            self._layers.append(_Layer(name, str(tensor.dtype), shape, page_bytes, str(state)))
        self.sections = [
            Section(it.rows * len(list(equal)), it.row_bytes)
            for it, equal in itertools.groupby(sections)
        ]
        self.device = self._runs[0].first.device
        self.block_bytes = 0
        self._pieces: list[_Piece] = []
        # The rows of all layers, in the order of a block.
        self._rows: list[GpuTensor] = []
        for run in self._runs:
            self._add_piece(run)

    def _add_piece(self, run: _Run) -> None:
        page_stride, row_bytes, rows, row_stride = run.geometry
        shape = (self._page_count, run.layers, rows, row_bytes)
        view = self._view(run.first, shape, (page_stride, run.layer_stride, row_stride, 1))
        start = self.block_bytes
        self.block_bytes += run.layers * rows * row_bytes
        self._pieces.append(_Piece(view, slice(start, self.block_bytes), shape[1:]))
        for layer, row in itertools.product(range(run.layers), range(rows)):
            address = run.first.data_ptr() + layer * run.layer_stride + row * row_stride
            self._rows.append(GpuTensor(address, row_bytes, page_stride))

    def description(self, share: Fraction) -> list[Any]:
        """Describes the layers of a range that has `share` times these pages' heads."""
        return [
            (name, dtype, (int(shape[0] * share), *shape[1:]), int(page_bytes * share), state)
            for name, dtype, shape, page_bytes, state in self._layers
        ]

    def shape(self, share: Fraction) -> tuple[Layout | None, int]:
        """The layout and the bytes of such a range."""
        layout = replace(self.layout, heads=int(self.layout.heads * share)) if self.layout else None
        return layout, int(self.block_bytes * share)

    def _view(self, tensor: Any, shape: Any, strides: Any, offset: int = 0, size: int = 1) -> Any:
        """Elements of `size` bytes. The strides and the offset are in bytes."""
        interface = {
            "version": 3,
            "typestr": f"|u{size}",
            "data": (tensor.data_ptr() + offset, False),
            "shape": shape,
            "strides": strides,
        }
        return np.asarray(SimpleNamespace(__array_interface__=interface, owner=tensor))

    @property
    def slots(self) -> int:
        """The tokens that a page holds."""
        rows, _, tokens, _ = self._tensors[0].shape
        return int(rows // self._page_count * tokens)

    def clear_after(self, block: memoryview, slots: int) -> None:
        """Zeroes all but the first slots of each layer in a staged block."""
        assert self.packing is not None, "a tail is saved only where the packing is known"
        start = 0
        for tensor in self._tensors:
            rows, heads, tokens, numbers = tensor.shape
            rows //= self._page_count
            size = tensor.element_size()
            _, head, token, _ = (size * stride for stride in tensor.stride())
            row = heads * tokens * numbers * size
            # Views of the layer, whose first axes are rows, heads and tokens.
            view = functools.partial(np.ndarray, dtype=f"u{size}", buffer=block)
            shape = (rows, heads, tokens, numbers)
            areas: list[Any] = [view(shape, offset=start, strides=(row, head, token, size))]
            if self.packing is Packing.TRANSPOSED_KEYS:
                shape = (rows, heads, tokens, numbers // 2)
                values = start + tokens * token // 2
                areas = [
                    view(shape, offset=start, strides=(row, head, size, tokens * size)),
                    view(shape, offset=values, strides=(row, head, token // 2, size)),
                ]
            whole_rows, rest = divmod(slots, tokens)
            for area in areas:
                area[whole_rows:, :, rest:] = 0
                area[whole_rows + 1 :] = 0
            start += rows * row

    def declared(self) -> Pages:
        """The same pages with blocks in a `Layout`, or `self` if they fit none.

        A token's numbers are ``[K, V][head_size]``.
        """
        first = self._runs[0].first
        dtype = str(first.dtype).removeprefix("torch.")
        size = first.element_size()
        is_uniform = len({layer[1:] for layer in self._layers}) == 1 and len(first.shape) == 4
        if (
            not is_uniform
            or self.packing is None
            or dtype not in ("float32", "float16", "bfloat16")
            or first.shape[0] != self._page_count
        ):
            return self
        _, heads, tokens, both = first.shape
        _, head, token, number = (size * stride for stride in first.stride())
        width = both // 2
        sides = [(0, token, number), (width * number, token, number)]
        if self.packing is Packing.TRANSPOSED_KEYS:
            sides = [(0, size, tokens * size), (tokens * width * size, width * size, size)]
        pages = copy.copy(self)
        pages.layout = Layout(dtype, len(self._layers), heads, width, tokens)
        pages.sections = [Section(2 * len(self._layers), heads * tokens * width * size)]
        pages._pieces = []
        pages.block_bytes = 0
        for run in self._runs:
            span = slice(
                pages.block_bytes, pages.block_bytes + run.layers * heads * tokens * both * size
            )
            pages.block_bytes = span.stop
            shape = (self._page_count, run.layers, heads, tokens, width)
            for side, (offset, *strides) in enumerate(sides):
                view = self._view(
                    run.first,
                    shape,
                    (run.geometry.page_stride, run.layer_stride, head, *strides),
                    offset,
                    size,
                )
                pages._pieces.append(
                    _Piece(view, span, (run.layers, 2, *shape[2:]), np.s_[:, :, side])
                )
        return pages

    def shared(self, pages: list[int]) -> tuple[list[memoryview], list[tuple[int, int]]] | None:
        """Buffers and segments with which a node fills these pages itself, if they lie in
        shared memory.
        """
        first = self._rows[0]
        span = max(row.address + row.page_bytes for row in self._rows) - first.address
        region = region_at(first.address, span + (self._page_count - 1) * first.page_stride)
        if (
            region is None
            or self.layout
            or len(self._rows) > TENSORS_MAX
            or {row.page_stride for row in self._rows} != {first.page_stride}
        ):
            return None
        memory = memoryview(region)[first.address - region.start :]
        segments = [(row.address - first.address, row.page_bytes) for row in self._rows]
        return [memory[page * first.page_stride :][:span] for page in pages], segments

    def kernel_family(self) -> str:
        """The hardware capabilities that determine, with the backend, how the kernel packs a
        page.
        """
        amx = torch.cpu._is_amx_tile_supported()
        return f"cpu/{torch.backends.cpu.get_cpu_capability()}/{amx}"

    def export(self, client: Client) -> GpuPages | None:
        """The pages for CUDA IPC, if they are on a GPU.

        Its blocks have the same bytes as those of `copy`.
        """
        return None

    def select_device(self) -> None:
        """Prepares a new thread for `fence` and `copy`."""

    def pin(self, staging: memoryview) -> bool:
        """Makes copies through staging memory quicker. Returns whether it needs `unpin`."""
        return False

    def unpin(self, staging: memoryview) -> None:
        """Reverses `pin`."""

    def fence(self) -> GpuEvent | None:
        """An event behind the work that the model has started, if that may still run."""
        return None

    def copy(self, slots: dict[int, int], staged: memoryview, *, load: bool) -> GpuEvent | None:
        """Copies blocks into pages if `load` is set, or else the reverse.

        `slots` has the index in `staged` for each page. Returns an event behind the copies, if
        they may still run.
        """
        for target, source in self._pairs(slots, np.frombuffer(staged, np.uint8), load=load):
            np.copyto(target, source)
        return None

    def _pairs(
        self, slots: dict[int, int], staged: Any, *, load: bool
    ) -> Iterator[tuple[Any, Any]]:
        """The target and the source of each copy. Neighbouring pages share one."""
        blocks = staged.reshape(-1, self.block_bytes)
        # Torch would first pack a source with gaps into pageable memory.
        runs = (
            _neighbours(slots) if len(self._pieces) == 1 else [(*pair, 1) for pair in slots.items()]
        )
        for view, span, shape, side in self._pieces:
            piece = blocks[:, span].view(view.dtype).reshape(-1, *shape)[side]
            for page, slot, count in runs:
                in_pages = view[page : page + count]
                in_blocks = piece[slot : slot + count]
                yield (in_pages, in_blocks) if load else (in_blocks, in_pages)


def _neighbours(slots: dict[int, int]) -> list[tuple[int, int, int]]:
    """The first page, the first slot and the length of each run in which both count up."""
    runs: list[tuple[int, int, int]] = []
    for page, slot in slots.items():
        if runs and page - runs[-1][0] == slot - runs[-1][1] == runs[-1][2]:
            first_page, first_slot, count = runs.pop()
            runs.append((first_page, first_slot, count + 1))
        else:
            runs.append((page, slot, 1))
    return runs


def event_behind(stream: torch.cuda.Stream) -> GpuEvent:
    # CUDA busy-waits for an event that is not blocking.
    event = torch.cuda.Event(blocking=True)
    event.record(stream)
    return cast(GpuEvent, event)


@functools.cache
def _stream(device: int) -> Any:
    """One for the process: torch keeps the temporaries of strided copies for each stream."""
    return torch.cuda.Stream(device)


class CudaPages(Pages):
    """Pages on a GPU.

    Without CUDA IPC they are copied through staging memory on a stream of their own.
    """

    _has_warned = False

    def _view(self, tensor: Any, shape: Any, strides: Any, offset: int = 0, size: int = 1) -> Any:
        view = torch.empty(
            0, dtype={1: torch.uint8, 2: torch.int16, 4: torch.int32}[size], device=tensor.device
        )
        offset += tensor.data_ptr() - _storage(tensor)
        return view.set_(
            tensor.untyped_storage(), offset // size, shape, [stride // size for stride in strides]
        )

    def kernel_family(self) -> str:
        return f"cuda/{torch.cuda.get_device_capability(self.device)}"

    def export(self, client: Client) -> GpuPages | None:
        return client.gpu_pages(self.device.index, self._rows, self._page_count)

    def select_device(self) -> None:
        # A new thread is on GPU 0, where its first call would create a context.
        torch.cuda.set_device(self.device)

    def pin(self, staging: memoryview) -> bool:
        # CUDA keeps a refusal as the calling thread's last error, which torch would raise after
        # that thread's next kernel. Torch has no call that clears it, so another thread asks.
        with ThreadPoolExecutor(1, "ultrakv-pin") as thread:
            refusal = thread.submit(self._register, staging).exception()
        if refusal is not None and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "UltraKV cannot pin its staging memory, so its copies are slower: %s", refusal
            )
        return refusal is None

    def _register(self, staging: memoryview) -> None:
        self.select_device()
        register = torch.cuda.cudart().cudaHostRegister
        torch.cuda.check_error(register(address_of(staging), len(staging), _REGISTER_PORTABLE))

    def unpin(self, staging: memoryview) -> None:
        with torch.cuda.device(self.device):
            torch.cuda.cudart().cudaHostUnregister(address_of(staging))

    def fence(self) -> GpuEvent | None:
        return event_behind(torch.cuda.current_stream(self.device))

    def copy(self, slots: dict[int, int], staged: memoryview, *, load: bool) -> GpuEvent | None:
        stream = _stream(self.device.index)
        try:
            with torch.inference_mode(), torch.cuda.stream(stream):
                self._enqueue(slots, staged, load=load)
        except BaseException:
            # The caller reuses the staging memory and the pages.
            stream.synchronize()
            raise
        return event_behind(stream)

    def _enqueue(self, slots: dict[int, int], staged: memoryview, *, load: bool) -> None:
        blocks = torch.frombuffer(staged, dtype=torch.uint8)
        for target, source in self._pairs(slots, blocks, load=load):
            target.copy_(source, non_blocking=True)


def pages_of(
    tensors: dict[str, Any], specs: dict[str, Any], page_count: int, *, has_heads: bool
) -> Pages:
    devices = {tensors[name].device.type for name in specs}
    if devices not in ({"cpu"}, {"cuda"}):
        detail = f"UltraKVConnector does not support K/V pages on {sorted(devices)}"
        raise RequestError("model_unsupported", detail)
    return (Pages if devices == {"cpu"} else CudaPages)(
        tensors, specs, page_count, has_heads=has_heads
    )


def shared_allocations(client: Client) -> Any:
    """A context in which vLLM's K/V buffers, which it creates as zeroed bytes, are allocated in
    shared memory.
    """

    class Shared(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
        def __torch_function__(
            self, function: Any, _types: Any, arguments: Any = (), options: Any = None
        ) -> Any:
            options = options or {}
            if (
                function is torch.zeros
                and options.get("dtype") == torch.int8
                and len(arguments) == 1
                and isinstance(arguments[0], int)
            ):
                return torch.frombuffer(client.buffer(arguments[0]), dtype=torch.int8)
            return function(*arguments, **options)

    return Shared()
