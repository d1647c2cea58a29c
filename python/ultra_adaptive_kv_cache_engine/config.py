"""What somebody wants of a cache, in the documented words."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from dataclasses import dataclass, fields
from enum import Enum
from typing import Any


class CacheStrategy(str, Enum):
    """Which blocks go first when room is needed, and how they are stored."""

    LRU = "lru"
    """The one not used for longest goes first."""
    LFU = "lfu"
    """The one used least goes first, with ageing."""
    ADAPTIVE = "adaptive"
    """The one expected to save least goes first. A node's own choice."""
    PAGED = "paged"
    """As ``ADAPTIVE``, in small pages."""
    COMPRESSED = "compressed"
    """As ``ADAPTIVE``, stored smaller without loss."""
    QUANTIZED = "quantized"
    """As ``ADAPTIVE``, stored as small as the error allows that the service accepts."""


@dataclass(frozen=True)
class KVCacheConfig:
    """Settings of a node's cache. What is ``None`` is left to the node.

    ``UltraAdaptiveKVCacheEngine`` applies what it can to a running node and warns of the rest. :meth:`save` writes all of them to
    a file that ``ultrakv start --config`` reads.

    Raises:
        ValueError: When ``cache_strategy`` names no strategy.
    """

    enabled: bool = True
    """Whether anything is read from or written to the cache."""
    max_tokens: int | None = None
    """Tokens whose keys and values are kept, at least 128."""
    max_memory_mb: int | None = None
    """Memory for them, in mebibytes, at least 100. Whichever of the two is reached first binds."""
    block_size: int | None = None
    """Tokens in one block, 8 to 1024."""
    cache_strategy: CacheStrategy | str | None = None
    """The strategy, or its name."""
    use_compression: bool | None = None
    """Whether blocks are stored smaller without loss, under any strategy."""
    compression_ratio: float | None = None
    """Stored bytes over original bytes that are wanted, 0.01 to 1: smaller means less memory."""
    use_quantization: bool | None = None
    """Whether blocks may lose what their service accepts, under any strategy."""
    quantization_bits: int | None = None
    """Bits of a number, 8 or 4, below which no block goes."""
    enable_prefetch: bool | None = None
    """Whether blocks are fetched from other nodes before they are asked for."""
    prefetch_size: int | None = None
    """Blocks read ahead, at most."""
    enable_persistence: bool | None = None
    """Whether evicted blocks go to disk, and blocks outlast a restart."""
    persistence_path: str | None = None
    """The folder for them."""

    def __post_init__(self) -> None:
        if self.cache_strategy is not None:
            object.__setattr__(self, "cache_strategy", CacheStrategy(self.cache_strategy))

    def settings(self) -> dict[str, Any]:
        """Everything that is said, by its documented name: the section ``kv_cache`` of a node's settings."""
        said = ((field.name, getattr(self, field.name)) for field in fields(self))
        plain = ((name, value.value if isinstance(value, Enum) else value) for name, value in said)
        return {name: value for name, value in plain if value is not None}

    def save(self, path: str | os.PathLike[str]) -> None:
        """Writes a settings file for ``ultrakv start --config`` (JSON, which is YAML too).

        Raises:
            OSError: When it cannot be written.
        """
        with open(path, "w", encoding="utf-8") as file:
            json.dump({"kv_cache": self.settings()}, file, indent=2)
            file.write("\n")

    def issues(self) -> Iterator[str]:
        """What no node would start with. ``ultrakv config check`` knows more, such as ratios that no codec reaches."""
        lowest = {"max_tokens": 128, "max_memory_mb": 100, "block_size": 8, "quantization_bits": 4, "prefetch_size": 0}
        for name, least in lowest.items():
            value = getattr(self, name)
            if value is not None and value < least:
                yield f"{name} must be at least {least}, not {value}"
        if self.compression_ratio is not None and not 0.01 <= self.compression_ratio <= 1:
            yield f"compression_ratio must be from 0.01 to 1, not {self.compression_ratio}"

    def warnings(self) -> Iterator[str]:
        """What a node would start with, and not as one may expect."""
        if self.max_tokens is not None and 128 <= self.max_tokens < 512:
            yield f"max_tokens of {self.max_tokens} keeps hardly one prompt"
        if not self.enabled:
            yield "enabled is off: nothing is cached"
