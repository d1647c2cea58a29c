"""The Unix socket of the node on this machine: connecting to it, and the state of a client that cannot."""

from __future__ import annotations

import contextlib
import logging
import os
import socket
import stat
import struct
import threading
from collections.abc import Callable
from pathlib import Path
from time import monotonic

logger = logging.getLogger("ultrakv")

# A client on TCP looks for its machine's node this often, while it makes calls.
SEARCH_SECONDS = 5.0


def is_this_machine(host: str) -> bool:
    with contextlib.suppress(OSError):
        family, kind, _, _, address = socket.getaddrinfo(host, 0, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as sock:
            sock.bind(address)
            return True
    return False


def _listening_user(sock: socket.socket) -> int:
    return int(struct.unpack("iII", sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[1])


def _is_trusted(sock: socket.socket, path: str) -> bool:
    """Whether the token may be sent to a socket that a node at another address advertises: not if any user could have created it."""
    folders = [*Path(path).parents, *Path(path).resolve().parents]
    return _listening_user(sock) in (0, os.geteuid()) or not any(folder.stat().st_mode & stat.S_IWOTH for folder in folders)


def connect(name: str, deadline: float, *, is_own_host: bool) -> socket.socket:
    """Connects to a socket that a node advertises. A leading `@` marks an abstract name."""
    path = "\0" + name[1:] if name.startswith("@") else name
    sock = socket.socket(socket.AF_UNIX)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 << 20)
        sock.settimeout(max(deadline - monotonic(), 1e-3))
        sock.connect(path)
        if not is_own_host and not _is_trusted(sock, path):
            raise PermissionError("a folder on its path is writable by everyone")
    except OSError:
        sock.close()
        raise
    return sock


class Fallback:
    """Whether a client uses TCP although the nodes advertise a socket's path, and why."""

    def __init__(self) -> None:
        self._path: str | None = None
        self._reason = "absent"
        self._detail = ""
        self._is_logged = False
        self.reset_search()

    def reset_search(self) -> None:
        self._searching = threading.Lock()
        self._search_at = 0.0

    def record(self, name: str, error: Exception | None) -> None:
        """Records an attempt to connect to an advertised socket."""
        if name.startswith("/"):
            self._reason = "denied" if isinstance(error, PermissionError) else "absent"
            self._detail = str(error or "its node does not respond at the address that it advertises")
            self._path = name

    def end(self) -> None:
        if self._is_logged:
            self._is_logged = False
            logger.info("blocks travel through the Unix socket again")

    def begin(self, search: Callable[[str], None]) -> None:
        """Logs the fall-back once, and calls `search` with the reason in the background if that is due."""
        if self._path is None or monotonic() < self._search_at or not self._searching.acquire(blocking=False):
            return
        if not self._is_logged:
            self._is_logged = True
            logger.warning("blocks travel by TCP instead of shared memory, until %s can be used: %s", self._path, self._detail)
        threading.Thread(target=self._search, args=(search,), name="ultrakv-search", daemon=True).start()

    def _search(self, search: Callable[[str], None]) -> None:
        try:
            search(self._reason)
        finally:
            self._search_at = monotonic() + SEARCH_SECONDS
            self._searching.release()
