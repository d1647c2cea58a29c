"""Names images, audio and video by their processed contents. vLLM's own names cover the model's path."""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

import hashlib
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import torch

# More than vLLM's prefix cache can hold, so that the pages of one of its names never get two of ours.
_NAMES_MAX = 1 << 17
# An item with fewer numbers for each of its tokens only describes its layout, and its contents come from elsewhere.
_NUMBERS_PER_TOKEN_MIN = 16


def _leaves(data: Any) -> Iterator[Any]:
    if isinstance(data, list | tuple):
        for item in data:
            yield from _leaves(item)
    else:
        yield data


def _name(identifier: str, modality: str, tokens: int, fields: dict[str, Any]) -> str:
    """vLLM's name, unless the item's contents are here: a cache in shared memory passes only their address."""
    leaves = [(name, leaf) for name in sorted(fields) for leaf in _leaves(fields[name])]
    tensors = [leaf for _, leaf in leaves if isinstance(leaf, torch.Tensor) and leaf.device.type == "cpu" and not leaf.is_sparse]
    if len(tensors) < len(leaves) or sum(tensor.numel() for tensor in tensors) < max(tokens, 1) * _NUMBERS_PER_TOKEN_MIN:
        return identifier
    hasher = hashlib.sha256(repr([modality, [(name, tensor.dtype, tuple(tensor.shape)) for name, tensor in leaves]]).encode())
    for tensor in tensors:
        if tensor.numel():
            hasher.update(tensor.detach().contiguous().view(-1).view(torch.uint8).numpy())
    return hasher.hexdigest()


class Media:
    """Hashes on a thread of its own, because a video takes longer than a step."""

    def __init__(self) -> None:
        self._pool = ThreadPoolExecutor(1, "ultrakv-media")
        # By vLLM's name, least recently used first.
        self._names: dict[str, Future[str]] = {}

    def name(self, feature: Any) -> Future[str]:
        if (name := self._names.pop(feature.identifier, None)) is None:
            item = {} if getattr(feature, "is_metadata_only", False) else feature.data or {}
            fields = {key: element.data for key, element in item.items()}
            name = self._pool.submit(_name, feature.identifier, feature.modality, feature.mm_position.length, fields)
        self._names[feature.identifier] = name
        if len(self._names) > _NAMES_MAX:
            del self._names[next(iter(self._names))]
        return name

    def close(self) -> None:
        self._pool.shutdown(cancel_futures=True)
