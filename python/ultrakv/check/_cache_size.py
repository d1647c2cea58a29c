"""Compares the size of vLLM's own cache without and with the connector."""

from __future__ import annotations

import re
from collections.abc import Mapping

# A node's context and scratch memory should fit into this share of a large GPU.
_GPU_SHARE_MAX = 0.01
# A worker logs an estimate, and then the final size if the cache is extensible.
_LOGGED_GIB = re.compile(r"(?:Available KV cache memory: |Extended KV cache to \d+ blocks \()([\d.]+) GiB")
# With one of these, memory that the connector takes may be memory that vLLM would have left free.
_LIMITS = ("gpu_memory_utilization", "kv_cache_memory_bytes", "num_gpu_blocks_override")


class CacheSize:
    """`alone` and `connected` are the two servers' cache settings, and `log` is that of the first."""

    def __init__(self, alone: Mapping[str, str], connected: Mapping[str, str], log: str, gpu_bytes: int | None) -> None:
        self.tokens_alone = int(alone.get("kv_cache_size_tokens", 0))
        self.tokens_connected = int(connected.get("kv_cache_size_tokens", 0))
        self._limits = [f"{name}={alone[name]}" for name in _LIMITS if name in alone]
        self._gpu_bytes = gpu_bytes
        logged = _LOGGED_GIB.findall(log)
        self._cache_bytes = float(logged[-1]) * 2**30 if logged else None

    def _lost_share(self) -> float | None:
        if not self.tokens_alone or not self.tokens_connected:
            return None
        return max(0.0, 1 - self.tokens_connected / self.tokens_alone)

    def cost(self) -> str:
        share = self._lost_share()
        if share is None:
            return "unknown"
        if not share:
            return "nothing"
        parts = [f"{share:.1%} of the cache"]
        if self._cache_bytes:
            parts.append(f"{share * self._cache_bytes / 2**30:.2f} GiB")
        if gpu_share := self._lost_gpu_share():
            parts.append(f"{gpu_share:.1%} of a GPU")
        return ", ".join(parts)

    def _lost_gpu_share(self) -> float:
        """It is 0 if a size is unknown."""
        share = self._lost_share()
        return share * self._cache_bytes / self._gpu_bytes if share and self._cache_bytes and self._gpu_bytes else 0.0

    def remarks(self, *, has_own_node: bool) -> list[str]:
        if self._gpu_bytes is None:
            return []
        if self._lost_gpu_share() > _GPU_SHARE_MAX:
            return [f"WARNING cache_smaller: the connector costs more than {_GPU_SHARE_MAX:.0%} of a GPU; see docs/check.md"]
        remarks = [f"vLLM's {limit} can hide a cost, because it limits both runs." for limit in self._limits]
        if not has_own_node:
            remarks.append("A running node can hide a cost, because it may hold GPU memory during both runs.")
        return remarks
