"""Decides whether the cache helps the engine, from the times of its steps, lookups and loads. The scheduler owns it."""

from __future__ import annotations

import logging
import math
import statistics
import threading
from collections import deque
from collections.abc import Callable
from time import monotonic

from ..errors import UltraKVError
from ._config import Options
from ._messages import Report

logger = logging.getLogger("vllm.ultrakv")

# The codes of the errors that mean that no node responds.
OUTAGES = ("timeout", "unreachable")
# The first probe follows after this pause, which grows while faults return soon after a recovery.
_PAUSE_SECONDS_MIN, _PAUSE_SECONDS_MAX = 0.1, 30.0
_RELAPSE_SECONDS = 60.0
_SAMPLES = 9
# Until a prefill has been timed, it is taken to fill a worker's pages this slowly.
_CPU_BYTES_PER_SECOND, _GPU_BYTES_PER_SECOND = 16e6, 200e6
# A transfer takes this many round trips besides its bytes: to connect, to locate and to move.
_ROUND_TRIPS = 3
# The weight of the earlier loads, against that of the last.
_DECAY = 0.8
# The share of its time that the engine may lose to pages that saves hold, and the part of each such wait that is not counted.
_WAIT_SHARE = 0.02
_WAIT_SECONDS_FREE = 0.01


class Breaker:
    """A circuit breaker. It is open from a fault until a probe succeeds, on a thread of its own so that no request waits for one."""

    def __init__(self, effect: str, interval_max: float, stopped: threading.Event) -> None:
        self._effect, self._interval_max, self._stopped = effect, interval_max, stopped
        self._open = threading.Lock()
        self._pause, self._closed_at = _PAUSE_SECONDS_MIN, -math.inf

    def is_open(self) -> bool:
        return self._open.locked()

    def trip(self, cause: str, probe: Callable[[], bool]) -> None:
        if self._open.acquire(blocking=False):
            logger.warning("UltraKV pauses %s until a probe succeeds: %s", self._effect, cause)
            is_relapse = monotonic() < self._closed_at + _RELAPSE_SECONDS
            self._pause = min(4 * self._pause, _PAUSE_SECONDS_MAX) if is_relapse else _PAUSE_SECONDS_MIN
            threading.Thread(target=self._recover, args=(probe,), name="ultrakv-breaker", daemon=True).start()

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
    def __init__(self, options: Options, token_bytes: float, device: str) -> None:
        self._options, self._stopped = options, threading.Event()
        self.down = Breaker("loads and saves", 0.25, self._stopped)
        self.slow = Breaker("loads", 8.0, self._stopped)
        # A load runs while other requests compute, so it may take this much longer than the prefill that it replaces.
        self._margin = options.lookup_timeout / 10
        self._unmeasured = token_bytes / (_CPU_BYTES_PER_SECOND if device == "cpu" else _GPU_BYTES_PER_SECOND)
        # Recent seconds of a prefilled token, and of a lookup.
        self._prefills: deque[float] = deque(maxlen=_SAMPLES)
        self._lookups: deque[float] = deque(maxlen=_SAMPLES)
        # The start and the tokens of the prefill steps in flight.
        self._steps: deque[tuple[int, float, int]] = deque(maxlen=_SAMPLES)
        self._reported_at = 0.0
        # The seconds that recent loads have saved.
        self._gain = 0.0
        # A token bucket of the seconds that the engine may wait for saves. Once it is empty, none is spent until it is full.
        self._credit = self._credit_max = options.patience / 2
        self._may_wait = True
        self._stepped_at, self._loss, self._waited = monotonic(), 0.0, 0.0

    def _prefill_seconds(self, tokens: int) -> float:
        return tokens * (statistics.median_low(self._prefills) if self._prefills else self._unmeasured)

    def round_trips(self) -> float:
        """The seconds that a transfer takes whatever its size."""
        return min(_ROUND_TRIPS * min(self._lookups.copy(), default=0.0), 2 * self._margin)

    def fair_seconds(self, tokens: int) -> float:
        """The time within which the bytes of a load must arrive, for it to be the better choice."""
        return self._prefill_seconds(tokens) + self._margin

    def is_near(self, tokens: int) -> bool:
        """Whether a lookup takes less time than a hit would save."""
        return min(self._lookups.copy(), default=0.0) < self.fair_seconds(tokens)

    def time_limit(self, tokens: int) -> float:
        """The seconds after which the engine stops waiting for a transfer."""
        return min(self._options.patience + self.round_trips() + self._prefill_seconds(tokens), self._options.timeout)

    def looked_up(self, seconds: float) -> None:
        self._lookups.append(seconds)

    def loaded(self, tokens: int, seconds: float, probe: Callable[[], bool]) -> None:
        self._gain = _DECAY * self._gain + self.fair_seconds(tokens) + self.round_trips() - seconds
        if self._gain < -self._options.patience:
            self._gain, prefill = 0.0, self._prefill_seconds(tokens)
            took = f"took {seconds:.2f} s" if seconds < math.inf else "ran out of time"
            self.slow.trip(f"a load of {tokens} tokens {took}, and computing them takes about {prefill:.2f} s", probe)

    def may_wait_for_saves(self) -> bool:
        return self._may_wait

    def stop_waiting_for_saves(self) -> None:
        self._credit, self._may_wait = 0.0, False

    def begin_step(self, number: int, prefill_tokens: int, loss: float) -> None:
        """`loss` is the share of the engine that is idle in this step because saves hold pages."""
        now = monotonic()
        if prefill_tokens:
            self._steps.append((number, now, prefill_tokens))
        elapsed, self._stepped_at = now - self._stepped_at, now
        self._waited = self._waited + elapsed if self._loss else 0.0
        counted = min(max(self._waited - self.round_trips() - _WAIT_SECONDS_FREE, 0), elapsed) if self._may_wait else 0
        self._credit = min(self._credit + _WAIT_SHARE * elapsed - self._loss * counted, self._credit_max)
        self._loss, self._may_wait = loss, self._may_wait or self._credit == self._credit_max
        if self._credit < 0:
            self.stop_waiting_for_saves()

    def end_step(self, report: Report) -> None:
        now, handover = monotonic(), max(report.handovers, default=0.0)
        while self._steps and self._steps[0][0] <= report.step:
            _, began, tokens = self._steps.popleft()
            # With asynchronous scheduling, a step waits for the one before it.
            if (seconds := now - max(began, self._reported_at) - handover) > 0:
                self._prefills.append(seconds / tokens)
        self._reported_at = now

    def close(self) -> None:
        self._stopped.set()
