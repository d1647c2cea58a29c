"""Simulated time for real nodes. A gateway times its servers, and would otherwise take a busy machine for engines of unequal speeds."""

import mmap
import os
import pathlib
import sys
import time

from harness import common


class NodeClock:
    """The clock of the processes that start with `environment`. It shows real time until `start`.

    Needs a C compiler, unless `PACE_CLOCK_LIBRARY` names a build of node_clock.c.
    """

    def __init__(self, folder):
        library = os.environ.get("PACE_CLOCK_LIBRARY")
        if not library:
            library = f"{folder}/clock.so"
            common.output("cc", "-O2", "-shared", "-fPIC", "-o", library, pathlib.Path(__file__).with_suffix(".c"), "-ldl")
        self.environment = {"LD_PRELOAD": library, "PACE_CLOCK_FILE": f"{folder}/clock"}
        with open(self.environment["PACE_CLOCK_FILE"], "w+b") as file:
            file.truncate(16)
            self._shared = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
        self._shared[0] = sys.maxsize

    def start(self):
        self._shared[0] = time.monotonic_ns()

    def advance(self, seconds):
        self._shared[1] += round(seconds * 1e9)
