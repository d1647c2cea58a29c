"""Hooks that detect events that engines do not report to a cache, such as a change of their weights."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from xxhash import xxh3_128  # type: ignore[import-not-found, unused-ignore]

_SAMPLES = 256


def callers(kind: type) -> Iterator[Any]:
    """The objects of a class whose methods are on this thread's stack."""
    frame = inspect.currentframe()
    while frame := frame and frame.f_back:
        if isinstance(owner := frame.f_locals.get("self"), kind):
            yield owner


def wrap(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Routes calls of an object's method, if it has it, through ``wrapper(method, *arguments, **options)``."""
    if method := getattr(owner, name, None):
        setattr(owner, name, functools.update_wrapper(functools.partial(wrapper, method), method))


def tensor_digest(tensors: Iterable[Any], *, is_sampled: bool = False) -> str:
    """A digest of the tensors' bytes. A sampled one is quick, and changes with any update that is not sparse."""
    import torch

    hasher = xxh3_128()
    for tensor in tensors:
        tensor = tensor.detach()
        if is_sampled and tensor.dim():
            each = round(_SAMPLES ** (1 / tensor.dim()))
            tensor = tensor[tuple(slice(None, None, size // each + 1) for size in tensor.shape)]
        if tensor.numel():
            flat = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu").copy_(tensor).view(-1)
            hasher.update(flat.view(torch.uint8).numpy())
    return str(hasher.hexdigest())
