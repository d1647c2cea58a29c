"""Sends an engine's reports from a background thread, and passes on the erasures that come back."""

from __future__ import annotations

import contextlib
import hashlib
import logging
import os
import secrets
import socket
import threading
from collections.abc import Callable
from time import monotonic
from typing import Any

from ._connection import Connection
from ._options import EngineOptions
from ._version import __version__
from .errors import RequestError, UltraKVError

logger = logging.getLogger("ultrakv")

# A node holds its response back for this long, unless a user is erased.
INTERVAL_SECONDS = 5.0
# Erasures in quick succession share a report.
_PAUSE_SECONDS_MIN = 0.05
_STOP_SECONDS = 1.0
_IN_MEMORY_SUFFIX = "-ultrakv-in-memory"

# Evicts the pages of the users with these digests, or with `None` of all users. Returns whether that was done in time.
Erase = Callable[[list[int] | None], bool]


def user_digest(cache_salt: str) -> int:
    """The number by which nodes name an erased user."""
    stem = cache_salt.removesuffix(_IN_MEMORY_SUFFIX)
    return int.from_bytes(hashlib.sha256(stem.encode(errors="surrogatepass")).digest()[:8], "big")


class Reporter:
    """Reports from its creation until it is closed.

    Args:
        describe: Returns the engine's present description.
        take_counts: Returns the counts since its last call. A report that fails is not repeated, so none counts twice.
    """

    def __init__(
        self,
        options: EngineOptions,
        describe: Callable[[], dict[str, object]],
        take_counts: Callable[[], list[dict[str, object]]] = list,
        erase: Erase | None = None,
    ) -> None:
        # A client of its own, so that a report that times out does not take a node away from the loads.
        self._client = options.client()
        self._describe = describe
        self._take_counts = take_counts
        self._erase = erase
        self._identity = {
            "id": secrets.token_hex(16),
            "name": f"{socket.gethostname()}/{os.getpid()}",
            "client_version": __version__,
            "erases": erase is not None,
        }
        # How far the erasures are applied, and when the report was sent whose response said so.
        self._cursor: object = None
        self._cursor_at = monotonic()
        self._error_code: str | None = None
        self._stopped = threading.Event()
        # The socket on which the thread awaits a response.
        self._awaited: socket.socket | None = None
        self._lock = threading.Lock()
        self._thread = threading.Thread(target=self._run, name="ultrakv-report", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while not self._stopped.is_set():
            began = monotonic()
            cursor = self._cursor
            try:
                response = self._client._cluster.run(None, self._send_until_stopped, began + 2 * INTERVAL_SECONDS)
                self._follow(response, began)
                self._error_code = None
            except Exception as error:  # Without this thread, the engine would miss erasures.
                code = getattr(error, "code", type(error).__name__)
                if code != self._error_code and not self._stopped.is_set():
                    logger.warning("This engine cannot report to UltraKV: %s", error)
                self._error_code = code
            # A new cursor is confirmed at once.
            pause = INTERVAL_SECONDS if self._cursor == cursor else _PAUSE_SECONDS_MIN
            self._stopped.wait(began + pause - monotonic())

    def _send(self, connection: Connection) -> Any:
        report = {
            "engine": self._identity | self._describe() | {"has_stopped": self._stopped.is_set()},
            "counts": self._take_counts(),
            "cursor": self._cursor,
            "age_ms": round(1000 * (monotonic() - self._cursor_at)),
        }
        return connection.report(report)

    def _send_until_stopped(self, connection: Connection) -> Any:
        """`close` breaks the wait for the response, which is then no failure of the node."""
        with self._lock:
            self._awaited = connection.stream.socket
        try:
            return self._send(connection)
        finally:
            with self._lock:
                self._awaited = None
            if self._stopped.is_set():
                raise RequestError("client_closed", "the reporter is closed")

    def _follow(self, response: Any, sent_at: float) -> None:
        if not self._erase or not response or not response["cursor"]:
            return
        erased = response["erased"]
        users = None if erased is None else [int(digest, 16) for digest in erased]
        if users == [] or self._erase(users):
            self._cursor = response["cursor"]
            self._cursor_at = sent_at

    def close(self) -> None:
        if self._stopped.is_set():
            return
        self._stopped.set()
        with self._lock, contextlib.suppress(OSError):
            if self._awaited:
                # The method of a TLS socket would also drop the state that the thread is using.
                socket.socket.shutdown(self._awaited, socket.SHUT_RD)
        self._thread.join(_STOP_SECONDS)
        with contextlib.suppress(UltraKVError):
            self._client._cluster.run(None, self._send, monotonic() + _STOP_SECONDS)
        self._client.close()
