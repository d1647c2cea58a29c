"""Digests of tensors, which show a change of the weights that an engine does not report."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from xxhash import xxh3_128  # type: ignore[import-not-found, unused-ignore]

_SAMPLES = 256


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
