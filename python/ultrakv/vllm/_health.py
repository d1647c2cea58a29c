"""Keeps a faulty cache from slowing the engine. The scheduler owns it."""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic

from ._breaker import SLOW_INTERVAL_SECONDS, Breaker
from ._config import Options

# The share of its time that the engine may lose to pages that saves hold, and the part of each such
# wait that is not counted.
_WAIT_SHARE = 0.02
_WAIT_SECONDS_FREE = 0.01


class Health:
    def __init__(self, options: Options, down: Breaker, round_trips: Callable[[], float]) -> None:
        self._round_trips = round_trips
        self.down = down
        self.slow = Breaker("loads", SLOW_INTERVAL_SECONDS)
        self.late = Breaker("late saves", SLOW_INTERVAL_SECONDS)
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
        for breaker in (self.down, self.slow, self.late):
            breaker.close()
