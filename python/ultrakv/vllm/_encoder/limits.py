"""The bounds on the memory of items in transit, and on the time that an engine waits for them."""

from __future__ import annotations

import threading

from ..._options import EngineOptions

# A wait grows by one `lookup_timeout` for so many bytes to hash or to move.
_BYTES_PER_TIMEOUT = 256 << 20


def wait_seconds(options: EngineOptions, nbytes: int) -> float:
    seconds = options.lookup_timeout * (1 + nbytes / _BYTES_PER_TIMEOUT)
    return min(seconds, max(options.timeout, options.lookup_timeout))


class Budget:
    """A number of bytes that threads reserve and release."""

    def __init__(self, nbytes: int) -> None:
        self._lock = threading.Lock()
        self._total = nbytes
        self._free = nbytes

    def is_in_use(self) -> bool:
        with self._lock:
            return self._free < self._total

    def reserve(self, nbytes: int) -> bool:
        with self._lock:
            if nbytes > self._free:
                return False
            self._free -= nbytes
            return True

    def release(self, nbytes: int) -> None:
        with self._lock:
            self._free += nbytes
