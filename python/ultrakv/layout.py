"""The declared shape of a block."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from .errors import RequestError

_ELEMENT_BYTES = {"float32": 4, "float16": 2, "bfloat16": 2, "float8_e4m3": 1, "float8_e5m2": 1}


@dataclass(frozen=True)
class Layout:
    """The shape of every block of a namespace. It lets the node apply its codecs.

    A block of kind ``kv`` is ``[layers][K, V][heads][tokens][head_size]``, and one
    of kind ``latent`` (MLA) is ``[layers][heads][tokens][head_size]``.
    """

    dtype: str
    layers: int
    heads: int
    head_size: int
    tokens: int
    kind: Literal["kv", "latent"] = "kv"

    def __post_init__(self) -> None:
        if self.dtype not in _ELEMENT_BYTES:
            hint = f"use one of {', '.join(_ELEMENT_BYTES)}"
            raise RequestError("layout_invalid", f"unknown dtype {self.dtype!r}", hint)
        if self.kind not in ("kv", "latent"):
            hint = "use kv or latent"
            raise RequestError("layout_invalid", f"unknown kind {self.kind!r}", hint)
        sizes = (self.layers, self.heads, self.head_size, self.tokens)
        if not all(isinstance(size, int) and size > 0 for size in sizes):
            detail = "layers, heads, head_size and tokens must be positive integers"
            raise RequestError("layout_invalid", detail)

    @property
    def nbytes(self) -> int:
        """The length of one block."""
        elements = self.layers * self.heads * self.tokens * self.head_size
        return elements * (2 if self.kind == "kv" else 1) * _ELEMENT_BYTES[self.dtype]
