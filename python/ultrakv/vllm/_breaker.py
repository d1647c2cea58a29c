"""Circuit breakers, which pause the use of a cache that is down or slow."""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable
from time import monotonic

from .._options import EngineOptions
from ..errors import UltraKVError
from . import _hooks

logger = logging.getLogger("vllm.ultrakv")

# The codes of the errors that mean that no node responds.
OUTAGES = ("timeout", "unreachable", "node_too_old")
# The longest pause between the probes of a cache that is down, and of one that is slow.
_DOWN_INTERVAL_SECONDS = 0.25
SLOW_INTERVAL_SECONDS = 8.0
# The first probe follows after this pause, which grows while faults return soon after a recovery.
_PAUSE_SECONDS_MIN = 0.1
_PAUSE_SECONDS_MAX = 30.0
_RELAPSE_SECONDS = 60.0


class Breaker:
    """A circuit breaker.

    It is open from a fault until a probe succeeds, on a thread of its own so that no request waits
    for one.
    """

    def __init__(self, effect: str, interval_max: float) -> None:
        self._effect = effect
        self._interval_max = interval_max
        self._stopped = threading.Event()
        self._open = threading.Lock()
        self._pause = _PAUSE_SECONDS_MIN
        self._closed_at = -math.inf

    def is_open(self) -> bool:
        return self._open.locked()

    def trip(self, cause: str, probe: Callable[[], bool]) -> None:
        if self._open.acquire(blocking=False):
            logger.warning("UltraKV pauses %s until a probe succeeds: %s", self._effect, cause)
            is_relapse = monotonic() < self._closed_at + _RELAPSE_SECONDS
            self._pause = (
                min(4 * self._pause, _PAUSE_SECONDS_MAX) if is_relapse else _PAUSE_SECONDS_MIN
            )
            threading.Thread(
                target=self._recover, args=(probe,), name="ultrakv-breaker", daemon=True
            ).start()

    def _recover(self, probe: Callable[[], bool]) -> None:
        pause = self._pause
        while not self._stopped.wait(pause):
            try:
                if probe():
                    break
            except UltraKVError as error:
                # Any other error comes quickly, so the requests can find out for themselves.
                if error.code not in OUTAGES:
                    break
            pause = min(2 * pause, self._interval_max)
        logger.info("UltraKV resumes %s", self._effect)
        self._closed_at = monotonic()
        self._open.release()

    def close(self) -> None:
        self._stopped.set()


def outage_breaker(scheduler: object, options: EngineOptions) -> Breaker:
    """Open while no node responds. The connectors of one scheduler and cluster share it."""
    return _hooks.shared(
        scheduler,
        f"breaker of {options.url}",
        lambda: Breaker("loads and saves", _DOWN_INTERVAL_SECONDS),
    )
