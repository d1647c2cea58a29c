"""The requests of the binary protocol, on one connection."""

from __future__ import annotations

import contextlib
import json
import socket
import ssl
import struct
from collections.abc import Sequence
from time import monotonic
from typing import Any, NamedTuple

from xxhash import xxh3_64, xxh3_64_intdigest  # type: ignore[import-not-found, unused-ignore]

from . import _memory
from ._memory import Block, Region
from ._stream import PIECE_BYTES, Bytes, ProtocolError, Stream, TlsStream, frame
from .errors import AuthenticationError, RequestError, UltraKVError

HELLO, REGISTER, UNREGISTER, LOCATE, LOAD, STORE, EXPECT = range(1, 8)
BLOCK = 128
HELD = 0x8000
KEYS_MAX = 65536
KEY_BYTES_MAX = 512
# The node closed the connection.
CLOSED = (ConnectionError, ssl.SSLEOFError, ssl.SSLZeroReturnError)

_REGIONS_MAX = 64
_PARTS_MAX = 512
_NOT_STORED = 2
# A connection with GPU pages has no other region.
_PAGES_REGION = 1
_U32 = struct.Struct("<I")
_U64 = struct.Struct("<Q")
_ITEM = struct.Struct("<IIQQ")
_BLOCK = struct.Struct("<IIQQQ64s")

Places = list[tuple[Region | None, int]]


class Chain:
    """The keys of a prefix, encoded once for all requests of a call."""

    def __init__(self, options: bytes, keys: Sequence[bytes]) -> None:
        """`options` is a JSON object without its closing brace."""
        try:
            data, lengths = b"".join(keys), list(map(len, keys))
        except TypeError:
            raise RequestError("key_invalid", "keys must be a list of bytes") from None
        # The first pass exhausts an iterator, and the length of an array is not in bytes.
        if sum(lengths) != len(data):
            raise RequestError("key_invalid", "keys must be a list of bytes")
        if len(lengths) > KEYS_MAX:
            raise RequestError("chain_too_long", f"a chain has at most {KEYS_MAX} keys")
        if lengths and not 0 < min(lengths) <= max(lengths) <= KEY_BYTES_MAX:
            raise RequestError("key_invalid", f"a key has 1 to {KEY_BYTES_MAX} bytes")
        self.count = len(lengths)
        self._options = options
        self._keys = struct.pack(f"<I{self.count}H", self.count, *lengths) + data

    def encode(self, deadline: float) -> bytes:
        # The node's deadline is a little earlier, so a slow request ends cleanly.
        timeout_ms = max(1, int((deadline - monotonic()) * 900))
        options = b'%s,"timeout_ms":%d}' % (self._options, timeout_ms)
        return _U32.pack(len(options)) + options + self._keys


class Member(NamedTuple):
    id: str
    address: str


class Location(NamedTuple):
    """One node's response to LOCATE."""

    node: str
    placements: tuple[int, ...]
    members: list[Member]

    def member(self, position: int) -> Member:
        return self.members[self.placements[position] & ~HELD]


def _members(nodes: list[dict[str, Any]]) -> list[Member]:
    return [Member(node["id"], node["address"] or "") for node in nodes]


class Connection:
    """An authenticated connection. One thread uses it at a time."""

    def __init__(self, sock: socket.socket, hello: bytes, deadline: float) -> None:
        self._regions: set[int] = set()
        self._is_local = sock.family == socket.AF_UNIX
        try:
            self.stream = (TlsStream if isinstance(sock, ssl.SSLSocket) else Stream)(sock)
            self.stream.deadline = deadline
            description = json.loads(self._call(HELLO, hello))
            self.node: str = description["node"]
            self.local: str | None = description["local"]
            self.block_bytes_max: int = description["block_bytes_max"]
            self.members = _members(description["nodes"])
            # The GPUs on which this connection can register pages.
            self.gpus: list[str] = description.get("gpus", []) if self._is_local else []
        except BaseException:
            sock.close()
            raise

    def close(self) -> None:
        self.stream.socket.close()

    def _response(self, expected: int) -> bytes:
        kind, body = self.stream.read_frame()
        if kind != expected:
            raise ProtocolError(f"expected a frame of kind {expected}, not {kind}")
        return body

    def _call(self, kind: int, body: bytes, fd: int | None = None) -> bytes:
        self.stream.send([frame(kind, body)], fd)
        return self._response(kind)

    def freed_regions(self) -> list[int]:
        """Regions that only the node's mapping keeps alive."""
        return [number for number in self._regions if number not in _memory.regions]

    def unregister_freed(self) -> None:
        for number in self.freed_regions():
            self._call(UNREGISTER, _U32.pack(number))
            self._regions.remove(number)

    def _register(self, region: Region) -> bool:
        if len(self._regions) >= _REGIONS_MAX:
            return False
        try:
            self._call(REGISTER, _U32.pack(region.number), region.fd)
        except AuthenticationError:
            raise
        except UltraKVError:  # The node's limit of regions.
            return False
        self._regions.add(region.number)
        return True

    def _places(self, blocks: list[Block]) -> Places:
        """Where the node finds each block; `(None, 0)` is the socket."""
        if not self._is_local or not _memory.regions:
            return [(None, 0)] * len(blocks)
        places = _memory.find_regions([block.view for block in blocks])
        refused = False
        for at, (region, _) in enumerate(places):
            if region is not None and region.number not in self._regions:
                refused = refused or not self._register(region)
                if refused:
                    places[at] = (None, 0)
        return places

    def _request(self, kind: int, chain: Chain, blocks: list[Block], places: Places) -> bytes:
        items = [
            _ITEM.pack(position, 0 if region is None else region.number, at, len(view))
            for (position, view), (region, at) in zip(blocks, places, strict=True)
        ]
        head = chain.encode(self.stream.deadline) + _U32.pack(len(items))
        return frame(kind, head + b"".join(items))

    def locate(self, chain: Chain) -> Location:
        body = self._call(LOCATE, chain.encode(self.stream.deadline))
        count, *placements = struct.unpack_from(f"<I{chain.count}H", body)
        members = _members(json.loads(body[4 + 2 * count :]))
        if count != chain.count or any(placement & ~HELD >= len(members) for placement in set(placements)):
            raise ProtocolError("the placements do not match the request")
        return Location(self.node, tuple(placements), members)

    def expect(self, chain: Chain) -> None:
        self._call(EXPECT, chain.encode(self.stream.deadline))

    def load(self, chain: Chain, blocks: list[Block], done: bytearray) -> None:
        """Loads blocks up to the first miss, and sets `done` at their positions."""
        places = self._places(blocks)
        request = self._request(LOAD, chain, blocks, places)
        stream = self.stream
        received = 0
        try:
            stream.send([request])
            while (response := stream.read_frame())[0] == BLOCK:
                index, _, length, checksum, seed, preamble = _BLOCK.unpack(response[1])
                position, view = blocks[received]
                region, offset = places[received]
                if index != position or length > len(view):
                    raise ProtocolError("a block does not match the request")
                if region is None:
                    hasher = xxh3_64(preamble, seed)
                    stream.read_into(view[:length], hasher.update)
                    done[position] = hasher.intdigest() == checksum
                else:
                    # Another thread may have detached a page of it meanwhile.
                    done[position] = region.is_shared(offset, length)
                received += 1
            if response != (LOAD, _U32.pack(received)):
                raise ProtocolError("the load did not end as specified")
        except (UltraKVError, *CLOSED):
            raise  # The node has finished with the memory.
        except BaseException:
            # The node may write later, when the caller uses the memory again.
            for block, (region, offset) in list(zip(blocks, places, strict=True))[received:]:
                if region is not None:
                    region.detach(offset, len(block.view))
            raise

    def store(self, chain: Chain, blocks: list[Block], done: bytearray) -> None:
        """Stores blocks, and sets `done` at the positions of those now cached."""
        longest = max(len(block.view) for block in blocks)
        if longest > self.block_bytes_max:
            raise RequestError(
                "block_too_large",
                f"a block has {longest} bytes; the limit is {self.block_bytes_max}",
                "a block can have 256 MiB or a quarter of the node's budget",
            )
        places = self._places(blocks)
        try:
            self._send_blocks(self._request(STORE, chain, blocks, places), blocks, places)
        except CLOSED:
            self._response(STORE)  # Raises the node's error, if it sent one.
            raise
        for block, outcome in zip(blocks, self._response(STORE), strict=True):
            done[block.position] = outcome < _NOT_STORED

    def register_pages(self, registration: bytes) -> None:
        self._call(REGISTER, _U32.pack(_PAGES_REGION) + registration)

    def unregister_pages(self) -> None:
        self._call(UNREGISTER, _U32.pack(_PAGES_REGION))

    def transfer_pages(self, kind: int, chain: Chain, start: int, pages: Sequence[int], block_bytes: int) -> int:
        """A LOAD or STORE of GPU pages. However it ends, the pages can be reused afterwards."""
        items = [_ITEM.pack(position, _PAGES_REGION, page, block_bytes) for position, page in enumerate(pages, start)]
        try:
            body = self._call(kind, chain.encode(self.stream.deadline) + _U32.pack(len(items)) + b"".join(items))
        except UltraKVError:
            raise  # The node has finished with the pages.
        except BaseException:
            with contextlib.suppress(OSError):
                # From here on the node stores nothing that it reads, and starts no more copies.
                self.stream.socket.shutdown(socket.SHUT_WR)
                if kind == LOAD:
                    self._await_close()
            raise
        if kind == LOAD:
            return int(_U32.unpack(body)[0])
        return (body + bytes([_NOT_STORED])).index(_NOT_STORED)

    def _await_close(self) -> None:
        """Waits without a limit: unlike shared memory, GPU pages cannot be taken away from the node."""
        while True:
            with contextlib.suppress(BlockingIOError, TimeoutError):
                if not self.stream.socket.recv(4096):
                    return

    def _send_blocks(self, request: bytes, blocks: list[Block], places: Places) -> None:
        """Hashes and sends piece by piece, while the node works on earlier pieces."""
        send = self.stream.send
        parts: list[Bytes] = [request]
        hashed = 0
        for (_, view), (region, _) in zip(blocks, places, strict=True):
            hashed += len(view)
            if parts and (hashed > PIECE_BYTES or len(parts) >= _PARTS_MAX):
                send(parts)
                hashed = len(view)
            if region is not None:
                checksum = xxh3_64_intdigest(view)
            elif len(view) <= PIECE_BYTES:
                checksum = xxh3_64_intdigest(view)
                parts.append(view)
            else:
                hasher = xxh3_64()
                for at in range(0, len(view), PIECE_BYTES):
                    send(parts)
                    parts.append(view[at : at + PIECE_BYTES])
                    hasher.update(parts[0])
                checksum = hasher.intdigest()
            parts.append(_U64.pack(checksum))
        send(parts)
