"""The two kinds of time that an engine can run in."""

import itertools
import multiprocessing
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor, wait


class WallClock:
    """Real time, in which a second of the model takes `stretch` seconds. The CPU then seems that much faster."""

    is_lockstep = False
    now = staticmethod(time.monotonic)

    def __init__(self, stretch):
        self.stretch = stretch

    def sleep_until(self, moment):
        if (seconds := moment - self.now()) > 0:
            time.sleep(seconds)

    advance_to = sleep_until

    def settle(self):
        """Does nothing: background work takes as long as it takes."""


class LockstepClock:
    """Time that only the engine's steps advance, once all background work has ended. Counts then hardly depend on the machine's load.

    Creating it makes this process, and those that it forks, track the tasks of all thread pools.
    """

    is_lockstep = True
    stretch = 1

    def __init__(self):
        self._shared = multiprocessing.RawValue("d", time.monotonic())
        self._readings = itertools.count()
        self._tasks = deque()
        submit = ThreadPoolExecutor.submit

        def submit_and_track(*arguments, **options):
            task = submit(*arguments, **options)
            self._tasks.append(task)
            return task

        ThreadPoolExecutor.submit = submit_and_track

    def now(self):
        # As with a real clock, no two readings are equal.
        return self._shared.value + next(self._readings) * 1e-8

    def sleep_until(self, moment):
        """Returns at once: time stands still while background work runs."""

    def advance_to(self, moment):
        self._shared.value = max(self._shared.value, moment)

    def settle(self):
        """Waits for this process's background work."""
        while self._tasks:
            task = self._tasks.popleft()
            if not task.done():
                wait([task])
