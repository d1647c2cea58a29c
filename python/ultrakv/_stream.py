"""Frames and block bytes on a socket, bounded by a deadline."""

from __future__ import annotations

import json
import socket
import ssl
import struct
from collections.abc import Callable, Iterable
from time import monotonic
from typing import Any

from .errors import AuthenticationError, RequestError, UltraKVError, UnavailableError

MAGIC = 0xB5
ERROR = 255
FRAME_BYTES_MAX = 16 << 20
HEADER = struct.Struct("<BBHI")
# Data moves in pieces that stay in the CPU cache between the copy and the checksum.
PIECE_BYTES = 512 << 10
# Buffers in one system call.
PARTS_MAX = 512
# A system call blocks this long at most before the deadline is checked again.
_TICK_SECONDS = 0.05

Bytes = bytes | memoryview


class ProtocolError(OSError):
    """The peer does not follow the binary protocol."""


def frame(kind: int, body: bytes) -> bytes:
    if len(body) > FRAME_BYTES_MAX:
        hint = "use shorter keys, such as digests"
        raise RequestError("frame_too_large", "the request exceeds 16 MiB", hint)
    return HEADER.pack(MAGIC, kind, 0, len(body)) + body


def _error(body: bytes) -> UltraKVError:
    problem: dict[str, Any] = json.loads(body)
    status = problem["status"]
    kind: type[UltraKVError] = RequestError
    if status in (401, 403):
        kind = AuthenticationError
    elif status in (408, 429) or status >= 500:
        kind = UnavailableError
    hint = problem.get("hint") or ""
    retry_after = problem.get("retry_after")
    return kind(problem["code"], problem["detail"], hint, status, retry_after)


def _advance(parts: list[Any], count: int) -> None:
    """Drops the first `count` bytes of the parts, which have more than that."""
    while count >= len(parts[0]):
        count -= len(parts.pop(0))
    parts[0] = memoryview(parts[0])[count:]


class Stream:
    """A plain socket. Methods raise `TimeoutError` once `deadline` has passed."""

    def __init__(self, sock: socket.socket) -> None:
        self.socket = sock
        self.deadline = 0.0
        self._unread = b""
        self._set_tick()

    def _set_tick(self) -> None:
        # With a kernel timeout, Python does not poll before each call.
        self.socket.settimeout(None)
        tick = struct.pack("ll", 0, int(_TICK_SECONDS * 1e6))
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, tick)
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, tick)

    def _check_deadline(self) -> None:
        if monotonic() > self.deadline:
            raise TimeoutError("timed out")

    def send(self, parts: list[Bytes], fd: int | None = None) -> None:
        """Sends all parts, and optionally a file descriptor. Consumes the list."""
        rights = []
        if fd is not None:
            rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", fd))]
        left = sum(map(len, parts))
        while left:
            self._check_deadline()
            try:
                sent = self.socket.sendmsg(parts, rights)
            except BlockingIOError:
                continue
            rights = []
            left -= sent
            if left:
                _advance(parts, sent)
        parts.clear()

    def _fill(self, length: int) -> None:
        while len(self._unread) < length:
            self._check_deadline()
            try:
                data = self.socket.recv(max(length - len(self._unread), 4096))
            except (BlockingIOError, TimeoutError):
                continue
            if not data:
                raise ConnectionResetError("the node closed the connection")
            self._unread += data

    def read_frame(self) -> tuple[int, bytes]:
        """The kind and body of the next frame. An ERROR frame is raised."""
        if len(self._unread) < HEADER.size:
            self._fill(HEADER.size)
        magic, kind, _, length = HEADER.unpack_from(self._unread)
        if magic != MAGIC or length > FRAME_BYTES_MAX:
            raise ProtocolError("the response is not in UltraKV's binary protocol")
        end = HEADER.size + length
        if len(self._unread) < end:
            self._fill(end)
        body = self._unread[HEADER.size : end]
        self._unread = self._unread[end:]
        if kind == ERROR:
            raise _error(body)
        return kind, body

    def read_into(self, targets: Iterable[tuple[memoryview, Callable[[Bytes], None]]]) -> None:
        """Fills each view and then passes it to its function. Small views share a system call; none may exceed `PIECE_BYTES`."""
        piece: list[tuple[memoryview, Callable[[Bytes], None]]] = []
        size = 0
        for target in targets:
            if size + len(target[0]) > PIECE_BYTES or len(piece) == PARTS_MAX:
                self._read_piece(piece, size)
                piece = []
                size = 0
            piece.append(target)
            size += len(target[0])
        self._read_piece(piece, size)

    def _read_piece(self, piece: list[tuple[memoryview, Callable[[Bytes], None]]], left: int) -> None:
        views = [view for view, _ in piece]
        while left:
            if self._unread:
                count = min(len(self._unread), len(views[0]))
                views[0][:count] = self._unread[:count]
                self._unread = self._unread[count:]
            else:
                self._check_deadline()
                try:
                    count = self._receive(views)
                except (BlockingIOError, TimeoutError):
                    continue
                if not count:
                    raise ConnectionResetError("the node closed the connection")
            left -= count
            if left:
                _advance(views, count)
        for view, update in piece:
            update(view)

    def _receive(self, views: list[memoryview]) -> int:
        return self.socket.recvmsg_into(views, 0, socket.MSG_WAITALL)[0]


class TlsStream(Stream):
    """A TLS socket, which has no vectored I/O and moves one record per call."""

    socket: ssl.SSLSocket

    def _set_tick(self) -> None:
        self.socket.settimeout(_TICK_SECONDS)

    def send(self, parts: list[Bytes], fd: int | None = None) -> None:
        write = self.socket.write
        for part in parts:
            view = memoryview(part)
            while view:
                self._check_deadline()
                try:
                    view = view[write(view) :]
                except TimeoutError:
                    continue
        parts.clear()

    def _receive(self, views: list[memoryview]) -> int:
        read: Callable[..., Any] = self.socket.read
        return int(read(len(views[0]), views[0]))
