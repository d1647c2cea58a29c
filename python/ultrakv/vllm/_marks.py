"""Tells the nodes, on background threads, which chains the engine holds, and learns from their
responses whether that matters.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from time import monotonic

from ..client import Held
from ..errors import UltraKVError
from ..keys import Keys
from ._health import Health
from ._lookups import PING, OpenCache
from ._names import Name, Scope

_THREADS = 4
_PENDING_MAX = 256
# The nodes count as full while one of this many last responses says so. Otherwise they evict
# nothing, and one request in each interval is enough to notice when that changes.
_RESPONSES = 4
_PROBE_INTERVAL_SECONDS = 0.1
# Holding pauses when half of this many last late saves have lost blocks.
_SAVES = 16


class Marks:
    def __init__(
        self,
        open_cache: OpenCache,
        end_holds: Callable[[], None],
        timeout: float,
        health: Health,
        *,
        is_enabled: bool,
    ) -> None:
        self._open = open_cache
        self._end_holds = end_holds
        self._timeout = timeout
        self._health = health
        self._is_enabled = is_enabled
        self._pool = ThreadPoolExecutor(_THREADS, "ultrakv-hold")
        self._pending: deque[Future[Held | None]] = deque()
        self._are_full: deque[bool] = deque(maxlen=_RESPONSES)
        self._are_lost: deque[bool] = deque(maxlen=_SAVES)
        self._sent_at = -math.inf

    def is_on(self) -> bool:
        health = self._health
        return self._is_enabled and not (
            health.late.is_open() or health.down.is_open() or health.slow.is_open()
        )

    def is_full(self) -> bool:
        return any(self._are_full)

    def is_needed(self) -> bool:
        """Whether to send a mark: the nodes are full, or it is time to ask them again."""
        return self.is_full() or monotonic() > self._sent_at + _PROBE_INTERVAL_SECONDS

    def is_busy(self, unread: int = 0) -> bool:
        """Whether too many requests are pending, or too many responses are `unread`."""
        while self._pending and self._pending[0].done():
            self._pending.popleft()
        return max(len(self._pending), unread) >= _PENDING_MAX

    def send(
        self, names: list[Name], scope: Scope, keys: list[bytes], held: int
    ) -> Future[Held | None]:
        """Marks the first `held` blocks, and releases the others.

        The result is what all chains of the prompt have in common, or `None` after a failure.
        """
        self._sent_at = monotonic()
        response = self._pool.submit(self._hold, names, scope, keys, held)
        self._pending.append(response)
        return response

    def _hold(self, names: list[Name], scope: Scope, keys: list[bytes], held: int) -> Held | None:
        if not self.is_on():
            return None
        try:
            chain = Keys(keys)
            caches = (self._open(name, scope) for name in names)
            found = [it.hold(chain, held, timeout=self._timeout) for it in caches]
        except UltraKVError as error:
            self.pause(str(error))
            return None
        is_full = any(it.is_full for it in found)
        self._are_full.append(is_full)
        return Held(min(it.cached for it in found), min(it.wanted for it in found), is_full)

    def count_save(self, *, is_lost: bool) -> None:
        self._are_lost.append(is_lost)
        if 2 * sum(self._are_lost) >= _SAVES:
            self._are_lost.clear()
            self.pause("too many of them were skipped or have failed")

    def pause(self, cause: str) -> None:
        self._health.late.trip(cause, self._probe)

    def _probe(self) -> bool:
        cache = self._open(PING, Scope(began=time.monotonic()))
        try:
            cache.hold([b"ping"], 0, timeout=self._timeout)
        except UltraKVError:
            # Also a refusal: every request would get it.
            return False
        return True

    def end(self) -> None:
        """Ends all marks."""
        self._are_full.clear()
        self._end_holds()

    def close(self) -> None:
        self._pool.shutdown(cancel_futures=True)
