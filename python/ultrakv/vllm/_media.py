"""Names images, audio and video by their processed contents.

vLLM's own names cover the model's path.
"""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

import hashlib
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import torch

from ._types import Feature

# More than vLLM's prefix cache can hold, so that the pages of one of its identifiers never get two
# names.
_NAMES_MAX = 1 << 17
# An item with fewer numbers for each of its tokens only describes its layout, and its contents come
# from elsewhere.
_NUMBERS_PER_TOKEN_MIN = 16


def leaves_of(data: Any) -> Iterator[Any]:
    if isinstance(data, list | tuple):
        for item in data:
            yield from leaves_of(item)
    else:
        yield data


def content_digest(modality: str, tokens: int, fields: dict[str, Any]) -> str | None:
    """`None` unless the item's contents are here: a cache in shared memory passes only their
    address.
    """
    leaves = [(name, leaf) for name in sorted(fields) for leaf in leaves_of(fields[name])]
    tensors = [
        leaf
        for _, leaf in leaves
        if isinstance(leaf, torch.Tensor) and leaf.device.type == "cpu" and not leaf.is_sparse
    ]
    if (
        len(tensors) < len(leaves)
        or sum(tensor.numel() for tensor in tensors) < max(tokens, 1) * _NUMBERS_PER_TOKEN_MIN
    ):
        return None
    hasher = hashlib.sha256(
        repr(
            [modality, [(name, tensor.dtype, tuple(tensor.shape)) for name, tensor in leaves]]
        ).encode()
    )
    for tensor in tensors:
        if tensor.numel():
            hasher.update(tensor.detach().contiguous().view(-1).view(torch.uint8).numpy())
    return hasher.hexdigest()


def _name(
    identifier: str, earlier: Future[str] | None, modality: str, tokens: int, fields: dict[str, Any]
) -> str:
    """A client can give two items one identifier, and vLLM may then use the pages of either.

    Neither gets the name of its contents.
    """
    digest = content_digest(modality, tokens, fields)
    known = earlier and earlier.result()
    if known and digest in (None, known):
        return known
    return digest if digest and not known else f"vllm/{identifier}"


class Media:
    """Hashes on a thread of its own, because a video takes longer than a step."""

    def __init__(self) -> None:
        self._pool = ThreadPoolExecutor(1, "ultrakv-media")
        # By vLLM's identifier, least recently used first: our name, and the item that was last
        # hashed.
        self._names: dict[str, tuple[Future[str], Callable[[], Any]]] = {}

    def name(self, feature: Feature) -> Future[str]:
        item = None if getattr(feature, "is_metadata_only", False) else feature.data
        name, hashed = self._names.pop(feature.identifier, (None, lambda: None))
        # vLLM's media cache passes the same object again.
        if name is None or (item and item is not hashed()):
            fields = {key: element.data for key, element in (item or {}).items()}
            name = self._pool.submit(
                _name,
                feature.identifier,
                name,
                feature.modality,
                feature.mm_position.length,
                fields,
            )
        self._names[feature.identifier] = name, weakref.ref(item) if item else hashed
        if len(self._names) > _NAMES_MAX:
            del self._names[next(iter(self._names))]
        return name

    def is_current(self, identifier: str, name: Future[str]) -> bool:
        """Whether no later item with this identifier has, or may yet get, another name."""
        latest, _ = self._names.get(identifier, (name, None))
        return latest is name or (latest.done() and latest.result() == name.result())

    def close(self) -> None:
        self._pool.shutdown(cancel_futures=True)
