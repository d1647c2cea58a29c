"""The requests of the binary protocol, on one connection."""

from __future__ import annotations

import codecs
import contextlib
import functools
import json
import math
import os
import socket
import ssl
import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from time import monotonic, time
from typing import Any

from xxhash import xxh3_64, xxh3_64_intdigest  # type: ignore[import-not-found, unused-ignore]

from . import _memory
from ._memory import BufferAddresses, Region
from ._stream import PARTS_MAX, PIECE_BYTES, Bytes, ProtocolError, Stream, TlsStream, frame
from .errors import AuthenticationError, RequestError, UltraKVError, UnavailableError
from .keys import Chain, DiskPart, DiskRun, Handle, Location, Member

HELLO, REGISTER, UNREGISTER, LOCATE, LOAD, STORE, EXPECT, REPORT = range(1, 9)
BLOCK = 128
VERSION = 2
# The node closed the connection.
CLOSED = (ConnectionError, ssl.SSLEOFError, ssl.SSLZeroReturnError)
# The ways in which a loaded block arrives, with their names in prose.
TRANSPORTS = {"cuda_ipc": "CUDA IPC", "shared_memory": "shared memory", "unix_socket": "a Unix socket", "tcp": "TCP"}

# A token file is read again after this long, for each new connection, and when a node refuses the token.
_TOKEN_SECONDS = 1.0
_REGIONS_MAX = 64
# A large block is hashed and sent in pieces of this size. Smaller ones cost more in system calls than they save in cache misses.
_SEND_BYTES = 2 << 20
# The version of a prompt's options that a node of 0.3.0 has, and the later ones that brought each option.
_PROMPTS_VERSION_MIN = 3
_PROMPT_VERSIONS = {"spans": 4, "tails": 4, "reported": 6, "disk": 6}
_BEGAN_VERSION = 5
_DISK_PART = struct.Struct("<II")
_DISK_RUN = struct.Struct("<IIII")
_HELD = 0x8000
_KNOWN = 1
_NOT_STORED = 2
# A connection with GPU pages has no other region.
_PAGES_REGION = 1
# The steps of a REGISTER of region 0, which passes GPU memory by file descriptor.
_GPU_OPEN, _GPU_MAP, _GPU_PAGES, _GPU_LEAVE = range(1, 5)
_GPU_PAGES_VERSION = 2
_GPU_STEP = struct.Struct("<IHH16s")
_NO_HANDLE = Handle()
_U32 = struct.Struct("<I")
_U64 = struct.Struct("<Q")
_HANDLE = struct.Struct("<QI")
_ITEM = struct.Struct("<IIQQ")
_BLOCK = struct.Struct("<IIQQQ64s")


class NodeTooOldError(ProtocolError):
    """Such a node counts as down, so that the others are used."""


class Batch:
    """The blocks of a call that go to one node. The first `done` of them are loaded or stored."""

    def __init__(self, member: Member | None, positions: Sequence[int], views: list[memoryview]) -> None:
        self.member = member
        self.positions = positions
        self.views = views
        self.done = 0
        # Whether a store sent a block that was cached already.
        self.had_cached = False


def _members(nodes: list[dict[str, Any]]) -> list[Member]:
    return [Member(node["id"], node["address"] or "") for node in nodes]


@functools.lru_cache(256)
def _members_by_placement(nodes: bytes) -> dict[int, Member]:
    return {number | flag: member for number, member in enumerate(_members(json.loads(nodes))) for flag in (0, _HELD)}


def _options(options: Mapping[str, Any]) -> bytes:
    """The options that are set, as members to append to the JSON options."""
    return b"".join(b',"%s":%s' % (name.encode(), json.dumps(value).encode()) for name, value in options.items() if value)


def _count_stored(outcomes: bytes) -> int:
    return (outcomes + bytes([_NOT_STORED])).index(_NOT_STORED)


def _targets(
    blocks: list[tuple[memoryview, int, xxh3_64]], segments: Sequence[tuple[int, int]]
) -> Iterator[tuple[memoryview, Callable[[Bytes], None]]]:
    """The pieces of the buffers that blocks of these lengths fill, each with the update of its block's hasher."""
    for view, length, hasher in blocks:
        if length <= PIECE_BYTES and not segments:
            yield view[:length], hasher.update
            continue
        for offset, size in segments or ((0, length),):
            part = view[offset : offset + min(size, length)]
            length -= len(part)
            for at in range(0, len(part), PIECE_BYTES):
                yield part[at : at + PIECE_BYTES], hasher.update


def read_token(path: Path) -> str:
    try:
        data = path.read_bytes()
        if token := data.decode("utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig").strip():
            return token
        problem = "it is empty"
    except OSError as error:
        problem = str(error.strerror)
    except UnicodeError:
        problem = "it is not text"
    raise RequestError("token_file_invalid", f"cannot read a token from {path}: {problem}", "set token_file to a file with the token")


class Hello:
    """The body of HELLO, which follows the token in a file."""

    def __init__(self, fields: dict[str, Any], token: str | None, token_file: str | os.PathLike[str] | None) -> None:
        self._fields = fields
        self._read_at = monotonic()
        self._path = None if token_file is None else Path(token_file).absolute()
        self._body = self._encode(token if self._path is None else read_token(self._path))

    def _encode(self, token: str | None) -> bytes:
        hello = self._fields | {"token": token}
        return json.dumps({name: value for name, value in hello.items() if value is not None}).encode()

    def body(self, *, reread: bool = False) -> bytes:
        if self._path is not None and (reread or monotonic() - self._read_at >= _TOKEN_SECONDS):
            self._read_at = monotonic()
            # The last token stays while the file is being replaced. A pipe can be read only once.
            with contextlib.suppress(RequestError):
                if os.path.isfile(self._path):
                    self._body = self._encode(read_token(self._path))
        return self._body

    def with_fallback(self, reason: str) -> bytes:
        """The body with a report of why this client uses TCP."""
        return json.dumps(json.loads(self.body(reread=True)) | {"fallback": reason}).encode()


def _split_disk_part(body: bytes) -> tuple[DiskPart, bytes]:
    wait_us, count = _DISK_PART.unpack_from(body)
    length = _DISK_PART.size + count * _DISK_RUN.size
    runs = _DISK_RUN.iter_unpack(body[_DISK_PART.size : length])
    return DiskPart(wait_us / 1e6, tuple(DiskRun(row, first, end, us / 1e6) for row, first, end, us in runs)), body[length:]


class Connection:
    """An authenticated connection. One thread uses it at a time."""

    def __init__(self, sock: socket.socket, hello: bytes, deadline: float) -> None:
        self.hello = hello
        self._regions: set[int] = set()
        # Whether a node has marks that end with this connection, and whether they should end now.
        self.has_marks = False
        self.must_close = False
        self.is_local = sock.family == socket.AF_UNIX
        try:
            self.stream = (TlsStream if isinstance(sock, ssl.SSLSocket) else Stream)(sock)
            self.stream.deadline = deadline
            response = self._call(HELLO, hello)
            self._hello_at = monotonic()
            description = json.loads(response)
            self._prompts_version: int = description.get("prompts_version", 0)
            if self._prompts_version < _PROMPTS_VERSION_MIN:
                raise NodeTooOldError("it is older than 0.3.0; upgrade the nodes before their clients")
            self.node: str = description["node"]
            self.local: str | None = description["local"]
            self.block_bytes_max: int = description["block_bytes_max"]
            self.members = _members(description["nodes"])
            self.has_codecs: bool = description.get("codecs", False)
            self.has_disk: bool = description.get("disk", False)
            self.parts_max: int = description["parts_max"]
            # The GPUs on which this connection can register pages.
            self.gpus: list[str] = description.get("gpus", []) if self.is_local else []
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

    def _addresses(self, views: list[memoryview]) -> BufferAddresses:
        """The region and offset of each block, for the node. Region 0 means that the block travels on the socket."""
        if not self.is_local:
            return _memory.private(len(views))
        addresses = _memory.find_addresses(views)
        numbers, offsets, regions = addresses
        is_refused = False
        for number in sorted(regions.keys() - self._regions):
            # After one refusal, the node would refuse the others too.
            if is_refused or not self._register(regions[number]):
                is_refused = True
                del regions[number]
        if is_refused:
            for at, number in enumerate(numbers):
                if number not in regions:
                    numbers[at] = 0
                    offsets[at] = 0
        return addresses

    def _handle(self, chain: Chain) -> Handle:
        return chain.route.handles.get(self.node, _NO_HANDLE) if chain.may_use_handles else _NO_HANDLE

    def _ensure_handle(self, chain: Chain) -> None:
        """Gets a handle for a chain that later requests will use too."""
        if chain.may_use_handles and chain.outgrows(self._handle(chain)):
            with chain.route.learning(self.stream.deadline):
                if chain.outgrows(self._handle(chain)):
                    self.locate(chain, chain.total - 1)

    def _encode(self, chain: Chain, count: int, handle: Handle = _NO_HANDLE, options: bytes = b"") -> bytes:
        """The first `count` keys of a chain, by their handle as far as it reaches."""
        if chain.part.parts > self.parts_max:
            raise UnavailableError("parts_unsupported", f"the node cannot keep blocks in {chain.part.parts} parts")
        if chain.part.parts > 1:
            options += b',"part":%d,"join":%s' % (chain.part.number, json.dumps(chain.part.join).encode())
        # The node's deadline is a little earlier, so a slow request ends cleanly.
        timeout_ms = max(1, int((self.stream.deadline - monotonic()) * 900))
        prompt = self._prompt_options(chain)
        options = b'%s%s%s,"timeout_ms":%d}' % (chain.options, options, prompt, timeout_ms)
        kept = min(count, handle.keys) if handle.number else 0
        reference = _HANDLE.pack(handle.number, kept)
        return _U32.pack(len(options)) + options + reference + chain.encode_keys(kept, count, self._tail_keys(chain))

    def _tail_keys(self, chain: Chain) -> Sequence[str]:
        return chain.tails.keys if chain.tails and self._prompts_version >= _PROMPT_VERSIONS["tails"] else ()

    def _prompt_options(self, chain: Chain) -> bytes:
        """Those that the node knows; it would refuse the others."""
        if not (chain.user or chain.prompt):
            return b""
        prompt = {name: value for name, value in chain.prompt.items() if _PROMPT_VERSIONS.get(name, 1) <= self._prompts_version}
        if isinstance(began := prompt.pop("began", None), float):
            prompt |= self._began(began)
        return _options({"user": chain.user, "prompt": prompt})

    def _began(self, began: float) -> dict[str, object]:
        """A time of this machine's monotonic clock, in a form that the node can use whatever its own clock shows."""
        ago = monotonic() - began
        if self._prompts_version < _BEGAN_VERSION:
            return {"began_unix_ms": int((time() - ago) * 1000)}
        return {"began": {"after_hello_ms": math.floor((began - self._hello_at) * 1000), "ago_ms": max(0, math.ceil(ago * 1000))}}

    def _request(self, kind: int, chain: Chain, positions: Sequence[int], views: list[memoryview], addresses: BufferAddresses) -> bytes:
        self._ensure_handle(chain)
        lengths = [sum(length for _, length in chain.segments)] * len(views) if chain.segments else map(len, views)
        items = b"".join(map(_ITEM.pack, positions, addresses.numbers, addresses.offsets, lengths))
        grouped = b',"grouped":true' if kind == LOAD else b""
        encoded = self._encode(chain, positions[-1] + 1, self._handle(chain), self._item_options(chain) + grouped)
        return frame(kind, encoded + _U32.pack(len(views)) + items)

    def _item_options(self, chain: Chain) -> bytes:
        return _options({"attachments": chain.attachment and [chain.attachment], "segments": chain.segments})

    def locate(self, chain: Chain, start: int, query: Mapping[str, Any] | None = None) -> Location:
        """Locates the whole chain from `start`, with the options in `query`."""
        wanted = chain.total - start
        body = self._locate_by_handle(chain, start, _options(query or {}))
        _, count = _HANDLE.unpack_from(body)
        first = _HANDLE.size
        placements = struct.unpack_from(f"<{count}H", body, first)
        cached = count - (placements[-1] < _HELD)
        flags = cached * len(query["attachments"]) if query else 0
        flags += len(self._tail_keys(chain))
        rest = body[first + 2 * count :]
        has_disk_part = "disk" in chain.prompt and self._prompts_version >= _PROMPT_VERSIONS["disk"]
        disk, nodes = _split_disk_part(rest[flags:]) if has_disk_part else (DiskPart(), rest[flags:])
        members = list(map(_members_by_placement(nodes).__getitem__, placements))
        if placements[-1] < _HELD:
            members += members[-1:] * (wanted - len(members))
        if len(members) != wanted:
            raise ProtocolError("the placements do not match the request")
        return Location(start, start + cached, members, self.node, rest[:flags], disk)

    def _locate_by_handle(self, chain: Chain, start: int, query: bytes, *, may_retry: bool = True) -> bytes:
        """Sends a LOCATE, and remembers the handle that it returns."""
        handle = self._handle(chain) if may_retry else _NO_HANDLE
        keep = chain.needs_handle and handle.keys < chain.total
        options = b',"start":%d,"keep":%s%s' % (start, b"true" if keep else b"false", query)
        try:
            body = self._call(LOCATE, self._encode(chain, chain.total, handle, options))
        except RequestError as error:
            if error.code != "handle_invalid" or not may_retry:
                raise
            chain.route.handles.pop(self.node, None)
            # On this connection, because closing it would end the handles of other chains.
            return self._locate_by_handle(chain, start, query, may_retry=False)
        if keep:
            number, _ = _HANDLE.unpack_from(body)
            chain.route.handles[self.node] = Handle(number, chain.total)
        return body

    def expect(self, chain: Chain) -> None:
        self._call(EXPECT, self._encode(chain, chain.count))

    def hold(self, chain: Chain) -> Any:
        self.has_marks = True
        return json.loads(self._call(EXPECT, self._encode(chain, chain.count)))

    def keep(self, chain: Chain, query: Mapping[str, Any]) -> Any:
        return json.loads(self._call(EXPECT, self._encode(chain, chain.count, options=_options(query))))

    def report(self, report: Mapping[str, Any]) -> Any:
        """Returns `None` if the node takes no reports."""
        if self._prompts_version < _PROMPT_VERSIONS["reported"]:
            return None
        return json.loads(self._call(REPORT, json.dumps(report).encode()))

    def load(self, chain: Chain, batch: Batch) -> None:
        """Loads the rest of a batch, up to the first miss."""
        positions = batch.positions[batch.done :]
        views = batch.views[batch.done :]
        addresses = self._addresses(views)
        numbers, offsets, regions = addresses
        request = self._request(LOAD, chain, positions, views, addresses)
        stream = self.stream
        received = 0
        # The blocks before the first that is known to be damaged.
        intact = len(views)
        try:
            stream.send([request])
            kind, body = stream.read_frame()
            while kind == BLOCK:
                end = received + len(body) // _BLOCK.size
                if not all(numbers[received:end]):
                    arrived = self._receive_blocks(body, chain, positions[received:end], views[received:end], numbers[received:end])
                    if received + arrived < end:
                        intact = min(intact, received + arrived)
                received = end
                kind, body = stream.read_frame()
            if kind != LOAD or body != _U32.pack(received) or received > len(views):
                raise ProtocolError("the load did not end as specified")
        except (UltraKVError, *CLOSED):
            raise  # The node has finished with the memory.
        except BaseException:
            # The node may write later, when the caller uses the memory again.
            for at in range(received, len(views)):
                if numbers[at]:
                    for offset, size in chain.segments or ((0, len(views[at])),):
                        regions[numbers[at]].detach(offsets[at] + offset, size)
            raise
        finally:
            # Another thread may have detached a page meanwhile.
            if any(region.detached for region in regions.values()):
                lost = (at for at in range(intact) if numbers[at] and not regions[numbers[at]].is_shared(offsets[at], len(views[at])))
                intact = next(lost, intact)
            loaded = min(received, intact)
            batch.done += loaded
            if chain.on_load:
                on_socket = numbers[:loaded].count(0)
                chain.on_load("unix_socket" if self.is_local else "tcp", on_socket)
                chain.on_load("shared_memory", loaded - on_socket)

    def _receive_blocks(self, body: bytes, chain: Chain, positions: Sequence[int], views: list[memoryview], numbers: list[int]) -> int:
        """Receives those blocks of a BLOCK frame that travel on the socket. Returns how many of all precede the first damaged one."""
        blocks = []
        checks = []
        for at, (index, _, length, checksum, seed, preamble) in enumerate(_BLOCK.iter_unpack(body)):
            if index != positions[at] or length > len(views[at]):
                raise ProtocolError("a block does not match the request")
            if not numbers[at]:
                hasher = xxh3_64(preamble, seed)
                blocks.append((views[at], length, hasher))
                checks.append((at, hasher, checksum))
        self.stream.read_into(_targets(blocks, chain.segments))
        return next((at for at, hasher, checksum in checks if hasher.intdigest() != checksum), len(views))

    def store(self, chain: Chain, batch: Batch) -> None:
        """Stores a batch. However it ends, the buffers can be reused afterwards."""
        views = batch.views
        longest = max(map(len, views))
        if longest > self.block_bytes_max:
            raise RequestError(
                "block_too_large",
                f"a block has {longest} bytes; the limit is {self.block_bytes_max}",
                "a block can have 256 MiB or a quarter of the node's budget",
            )
        addresses = self._addresses(views)
        request = self._request(STORE, chain, batch.positions, views, addresses)
        try:
            try:
                self._send_blocks(request, views, addresses.numbers)
            except CLOSED:
                self._response(STORE)  # Raises the node's error, if it sent one.
                raise
            outcomes = self._response(STORE)
        except BaseException:
            # From here on the node stores nothing that it reads. Closing would not do: a forked child may have the socket too.
            with contextlib.suppress(OSError):
                self.stream.socket.shutdown(socket.SHUT_RDWR)
            raise
        if len(outcomes) != len(views):
            raise ProtocolError("the outcomes do not match the request")
        batch.done = _count_stored(outcomes)
        batch.had_cached = _KNOWN in outcomes

    def register_pages(self, registration: bytes) -> None:
        self._call(REGISTER, _U32.pack(_PAGES_REGION) + registration)

    def _gpu_step(self, step: int, gpu: bytes, rest: bytes = b"", fd: int | None = None) -> bytes:
        return self._call(REGISTER, _GPU_STEP.pack(0, _GPU_PAGES_VERSION, step, gpu) + rest, fd)

    def open_gpu(self, gpu: bytes) -> int:
        """Returns the memory that the node may still take on this GPU."""
        return int(json.loads(self._gpu_step(_GPU_OPEN, gpu))["reserve_bytes"])

    def map_allocation(self, gpu: bytes, size: int, fd: int) -> None:
        self._gpu_step(_GPU_MAP, gpu, _U64.pack(size), fd)

    def register_mapped_pages(self, gpu: bytes, registration: bytes) -> None:
        self._gpu_step(_GPU_PAGES, gpu, _U32.pack(_PAGES_REGION) + registration)

    def leave_to_engine(self, gpu: bytes, size: int) -> None:
        self._gpu_step(_GPU_LEAVE, gpu, _U64.pack(size))

    def unregister_pages(self) -> None:
        self._call(UNREGISTER, _U32.pack(_PAGES_REGION))

    def transfer_pages(self, kind: int, chain: Chain, start: int, pages: Sequence[int], block_bytes: int) -> int:
        """A LOAD or STORE of GPU pages. However it ends, the pages can be reused afterwards."""
        items = [_ITEM.pack(position, _PAGES_REGION, page, block_bytes) for position, page in enumerate(pages, start)]
        self._ensure_handle(chain)
        encoded = self._encode(chain, chain.count, self._handle(chain), self._item_options(chain))
        try:
            body = self._call(kind, encoded + _U32.pack(len(items)) + b"".join(items))
        except UltraKVError:
            raise  # The node has finished with the pages.
        except BaseException:
            with contextlib.suppress(OSError):
                # From here on the node stores nothing that it reads, and starts no more copies.
                self.stream.socket.shutdown(socket.SHUT_WR)
                if kind == LOAD:
                    self._await_close()
            raise
        if kind == STORE:
            return _count_stored(body)
        loaded: int = _U32.unpack(body)[0]
        if chain.on_load:
            chain.on_load("cuda_ipc", loaded)
        return loaded

    def _await_close(self) -> None:
        """Waits without a limit: unlike shared memory, GPU pages cannot be taken away from the node."""
        while True:
            with contextlib.suppress(BlockingIOError, TimeoutError):
                if not self.stream.socket.recv(4096):
                    return

    def _send_blocks(self, request: bytes, views: list[memoryview], numbers: list[int]) -> None:
        """Hashes and sends piece by piece, while the node works on earlier pieces."""
        send = self.stream.send
        parts: list[Bytes] = [request]
        hashed = 0
        for view, number in zip(views, numbers, strict=True):
            if number:
                continue
            hashed += len(view)
            if parts and (hashed > PIECE_BYTES or len(parts) >= PARTS_MAX):
                send(parts)
                hashed = len(view)
            if len(view) <= _SEND_BYTES:
                checksum = xxh3_64_intdigest(view)
                parts.append(view)
            else:
                hasher = xxh3_64()
                for at in range(0, len(view), _SEND_BYTES):
                    send(parts)
                    parts.append(view[at : at + _SEND_BYTES])
                    hasher.update(parts[0])
                checksum = hasher.intdigest()
            parts.append(_U64.pack(checksum))
        send(parts)
