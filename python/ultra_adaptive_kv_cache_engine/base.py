"""`BaseKVCache`: a client whose subclass chooses the blocks that a node evicts."""

from __future__ import annotations

import asyncio
import dataclasses
import inspect
import threading
import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from .config import KVCacheConfig
from .engine import ProcessAnswer, UltraAdaptiveKVCacheEngine
from .errors import EngineError

# The node's limit on the candidates of a shard, and on the keys of a request.
_BATCH_MAX = 256
# A block becomes a candidate only after its successors are gone, so a long prefix takes many rounds.
_ROUNDS_MAX = 1024


@dataclasses.dataclass(frozen=True)
class CachedBlock:
    """A block that can be evicted."""

    key: str
    services: Sequence[str]
    """Its owners; several in a share group."""
    tokens: int
    bytes: int
    depth: int
    """The number of blocks before it in its prefix."""
    score: float
    """The node's own policy evicts the lowest first."""
    because: Mapping[str, float]
    """The inputs of the score, under the policy's names."""


class BaseKVCache(UltraAdaptiveKVCacheEngine):
    """An engine that keeps a node below ``config.max_tokens`` and ``config.max_memory_mb`` by evicting what :meth:`_evict` chooses.

    These two fields do not change the node's budget, at which its own policy still evicts. The arguments are those of
    :class:`UltraAdaptiveKVCacheEngine`; the node is the one behind the admin listener.
    """

    def __init__(self, config: KVCacheConfig | None = None, **options: Any) -> None:
        self.max_tokens = config.max_tokens if config else None
        self.max_memory_mb = config.max_memory_mb if config else None
        self._evicting = threading.Lock()
        super().__init__(config and dataclasses.replace(config, max_tokens=None, max_memory_mb=None), **options)

    def _evict(self) -> Iterable[CachedBlock] | None:
        """Override this to return victims from :meth:`candidates`, in order. Only as many as needed are evicted; ``None`` evicts nothing.

        An override may take one argument, the number of tokens above ``max_tokens``.
        """
        return sorted(self.candidates(), key=lambda block: block.score)

    def candidates(self) -> list[CachedBlock]:
        """Blocks in host memory that are not hard-pinned, leased or followed by a block of their shard; up to 256 of each shard."""
        shards = self._admin()._ask("GET", f"/v1/policy?next={_BATCH_MAX}")["shards"]
        names = [field.name for field in dataclasses.fields(CachedBlock)]
        return [CachedBlock(**{name: block[name] for name in names}) for shard in shards for block in shard["next"] if block["can_go"]]

    def evict(self) -> list[CachedBlock]:
        """Evicts until the node is within the limits or :meth:`_evict` frees nothing more, and returns the evicted blocks.

        Runs after each request of this client; an :class:`EngineError` is then only a warning.

        Raises:
            EngineError: When the admin listener refuses or does not respond.
        """
        evicted: list[CachedBlock] = []
        if self.max_tokens is None and self.max_memory_mb is None:
            return evicted
        with self._evicting:
            for _ in range(_ROUNDS_MAX):
                victims = self._choose(*self._excess())
                keys = self._admin()._ask("POST", "/v1/policy/evict", {"keys": list(victims)})["evicted"] if victims else []
                if not keys:
                    break
                evicted += [block for key, block in victims.items() if key in keys]
        return evicted

    def process_request_sync(self, request: Mapping[str, Any]) -> ProcessAnswer:
        answer = super().process_request_sync(request)
        self._evict_or_warn()
        return answer

    async def process_batch(self, requests: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
        results = await super().process_batch(requests)
        await asyncio.to_thread(self._evict_or_warn)
        return results

    def _evict_or_warn(self) -> None:
        try:
            self.evict()
        except EngineError as error:
            warnings.warn(f"nothing was evicted: {error}", stacklevel=3)

    def _excess(self) -> tuple[int, int]:
        """The tokens and the bytes above the limits."""
        shards = self._admin()._ask("GET", "/v1/budget")["shards"]
        tokens, size = (sum(shard[name] for shard in shards) for name in ("used_tokens", "used_bytes"))
        return (
            0 if self.max_tokens is None else max(0, tokens - self.max_tokens),
            0 if self.max_memory_mb is None else max(0, size - (self.max_memory_mb << 20)),
        )

    def _choose(self, tokens: int, size: int) -> dict[str, CachedBlock]:
        """The first victims of :meth:`_evict` that free this much, by key."""
        victims: dict[str, CachedBlock] = {}
        if not tokens and not size:
            return victims
        hook: Callable[..., Iterable[CachedBlock] | None] = self._evict
        for block in (hook(tokens) if inspect.signature(hook).parameters else hook()) or ():
            if not isinstance(block, CachedBlock):
                raise TypeError(f"_evict must return blocks from candidates(), not {type(block).__name__}")
            if block.key not in victims:
                victims[block.key] = block
                tokens -= block.tokens
                size -= block.bytes
            if max(tokens, size) <= 0 or len(victims) == _BATCH_MAX:
                break
        return victims
