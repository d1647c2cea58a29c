"""Converts between items and the tensors of vLLM's encoder cache, without waiting for the GPU."""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

import torch
from vllm.utils.torch_utils import async_tensor_h2d

from .._pages import event_behind
from .._types import GpuEvent
from .store import ELEMENT_BYTES, Item, Shape


def shape_of(tensor: torch.Tensor) -> Shape | None:
    """`None` if the format cannot describe it."""
    dtype = str(tensor.dtype).removeprefix("torch.")
    return Shape(dtype, *tensor.shape) if dtype in ELEMENT_BYTES and tensor.ndim == 2 else None


def to_device(item: Item, device: torch.device) -> torch.Tensor:
    numbers = torch.from_numpy(item.data).view(getattr(torch, item.shape.dtype))
    return async_tensor_h2d(numbers.view(item.shape.rows, item.shape.columns), device=device)


def to_host(tensor: torch.Tensor, shape: Shape) -> tuple[Item, GpuEvent | None]:
    """A copy, and an event behind it if it may still run. The tensor can be a view of a batch."""
    copy = tensor.detach().contiguous().to("cpu", non_blocking=True, copy=True)
    copied = event_behind(torch.cuda.current_stream(tensor.device)) if tensor.is_cuda else None
    return Item(shape, copy.view(-1).view(torch.uint8).numpy()), copied
