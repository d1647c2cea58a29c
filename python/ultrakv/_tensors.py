"""Digests of whole tensors, which show a change of the weights that an engine does not report."""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Iterator
from typing import Any

from xxhash import xxh3_128  # type: ignore[import-not-found, unused-ignore]

# A device needs three times this much free memory.
_PIECE_BYTES = 16 << 20
# Those of SplitMix64, as signed numbers.
_INCREMENT = 0x9E3779B97F4A7C15 - (1 << 64)
_FACTORS = (0xBF58476D1CE4E5B9 - (1 << 64), 0x94D049BB133111EB - (1 << 64))


def _pieces(tensor: Any) -> Iterator[Any]:
    """Yields the tensor's bytes in the order of its indices, whatever its strides."""
    import torch

    if tensor.nbytes <= _PIECE_BYTES:
        if tensor.numel():
            yield tensor.contiguous().as_strided([tensor.numel()], [1]).view(torch.uint8)
    elif len(tensor) == 1:
        yield from _pieces(tensor[0])
    else:
        for rows in tensor.split(max(1, _PIECE_BYTES * len(tensor) // tensor.nbytes)):
            yield from _pieces(rows)


def _checksum(piece: Any) -> Any:
    """A number for these bytes, computed on their device. In a plain sum, two flipped signs would cancel."""
    import torch

    words = torch.zeros(-(-len(piece) // 8), dtype=torch.int64, device=piece.device)
    words.view(torch.uint8)[: len(piece)] = piece
    words.add_(torch.arange(len(words), device=piece.device).mul_(_INCREMENT))
    for factor in (*_FACTORS, 1):
        words ^= (words >> 32).bitwise_and_(0xFFFFFFFF)
        words *= factor
    return words.sum()


def _update(hasher: Any, tensor: Any) -> None:
    import torch

    if hasattr(tensor, "__tensor_flatten__"):
        names, _ = tensor.__tensor_flatten__()
        for name in names:
            _update(hasher, getattr(tensor, name))
    elif type(tensor.data) is not torch.Tensor:
        # Its bytes cannot be read, so it never counts as unchanged.
        hasher.update(secrets.token_bytes())
    elif tensor.device.type == "cpu":
        for piece in _pieces(tensor.detach()):
            hasher.update(piece.numpy())
    elif checksums := list(map(_checksum, _pieces(tensor.detach()))):
        hasher.update(torch.stack(checksums).cpu().numpy())


def tensor_digest(tensors: Iterable[Any]) -> str:
    """A digest of all bytes of the tensors. Of those on a GPU, only checksums cross the bus."""
    hasher = xxh3_128()
    for tensor in tensors:
        _update(hasher, tensor)
    return str(hasher.hexdigest())
