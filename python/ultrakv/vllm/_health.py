"""Keeps a faulty cache from slowing the engine. The scheduler owns it."""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable
from time import monotonic

from ..errors import UltraKVError
from ._config import Options

logger = logging.getLogger("vllm.ultrakv")

# The codes of the errors that mean that no node responds.
OUTAGES = ("timeout", "unreachable")
# The first probe follows after this pause, which grows while faults return soon after a recovery.
_PAUSE_SECONDS_MIN = 0.1
_PAUSE_SECONDS_MAX = 30.0
_RELAPSE_SECONDS = 60.0
# The share of its time that the engine may lose to pages that saves hold, and the part of each such
# wait that is not counted.
_WAIT_SHARE = 0.02
_WAIT_SECONDS_FREE = 0.01


class Breaker:
    """A circuit breaker.

    It is open from a fault until a probe succeeds, on a thread of its own so that no request waits
    for one.
    """

    def __init__(self, effect: str, interval_max: float, stopped: threading.Event) -> None:
        self._effect = effect
        self._interval_max = interval_max
        self._stopped = stopped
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


class Health:
    def __init__(self, options: Options, round_trips: Callable[[], float]) -> None:
        self._round_trips = round_trips
        self._stopped = threading.Event()
        self.down = Breaker("loads and saves", 0.25, self._stopped)
        self.slow = Breaker("loads", 8.0, self._stopped)
        self.late = Breaker("late saves", 8.0, self._stopped)
        # A token bucket of the seconds that the engine may wait for saves. Once it is empty, none
        # is spent until it is full.
        self._credit_max = options.patience / 2
        self._credit = self._credit_max
        self._may_wait = True
        self._stepped_at = monotonic()
        self._idle_share = 0.0
        self._waited = 0.0

    def may_wait_for_saves(self) -> bool:
        return self._may_wait

    def stop_waiting_for_saves(self) -> None:
        self._credit = 0.0
        self._may_wait = False

    def begin_step(self, idle_share: float) -> None:
        """This share of the engine is idle in the step because saves hold pages."""
        now = monotonic()
        elapsed = now - self._stepped_at
        self._stepped_at = now
        self._waited = self._waited + elapsed if self._idle_share else 0.0
        lost = 0.0
        if self._waited and self._may_wait:
            overdue = max(self._waited - self._round_trips() - _WAIT_SECONDS_FREE, 0)
            lost = self._idle_share * min(overdue, elapsed)
        self._credit = min(self._credit + _WAIT_SHARE * elapsed - lost, self._credit_max)
        self._idle_share = idle_share
        self._may_wait |= self._credit == self._credit_max
        if self._credit < 0:
            self.stop_waiting_for_saves()

    def close(self) -> None:
        self._stopped.set()
