"""The keys of a chain, and what the client has learned about them."""

from __future__ import annotations

import contextlib
import itertools
import struct
import threading
from collections.abc import Iterator, Sequence
from time import monotonic
from typing import NamedTuple, overload

from .errors import RequestError

KEYS_MAX = 65536
KEY_BYTES_MAX = 512
# A transfer with this many keys is worth a handle even within one call.
_KEPT_KEYS_MIN = 128


class Member(NamedTuple):
    id: str
    address: str


class Location(NamedTuple):
    """Blocks `start` to `end` are cached. `members` has a node for each block from `start` on: its holder, or where to store it."""

    start: int
    end: int
    members: list[Member]
    # The node that was queried, and its flag for each attachment and each cached block.
    source: str = ""
    attached: bytes = b""


class Match(NamedTuple):
    """The length of a cached prefix. For each attachment, `attached` has a byte for each of those blocks: 1 if it is cached too."""

    blocks: int
    attached: dict[str, bytes]


class Handle(NamedTuple):
    """A node's number for the first `keys` keys of a chain. It is 0 if the node could not keep them."""

    number: int = 0
    keys: int = 0


# The handles of one chain, by the options of a namespace and by node id.
Handles = dict[bytes, dict[str, Handle]]


class Route:
    """The cached location and handles of a chain in one namespace."""

    def __init__(self, handles: dict[str, Handle]) -> None:
        self.location: Location | None = None
        self.handles = handles
        self._lock = threading.Lock()

    @contextlib.contextmanager
    def learning(self, deadline: float) -> Iterator[None]:
        """Makes concurrent calls wait for one LOCATE instead of sending their own."""
        is_locked = self._lock.acquire(timeout=min(max(deadline - monotonic(), 0), threading.TIMEOUT_MAX))
        try:
            yield
        finally:
            if is_locked:
                self._lock.release()


class Keys(Sequence[bytes]):
    """The keys of one transfer that takes several calls. Pass it, or a prefix ``keys[:n]``, in place of a list.

    The chain is located once, and each node receives the keys once. A prefix takes
    constant time and shares that state. `lookup` always queries the cluster, but `store`
    skips the blocks that were cached at the last lookup, so create a new `Keys` for
    each transfer. Threads can share it.
    """

    __slots__ = ("_count", "_data", "_handles", "_keys", "_lengths", "_routes")

    def __init__(self, keys: Sequence[bytes]) -> None:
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
        self._keys, self._data, self._lengths, self._count = list(keys), data, lengths, len(lengths)
        self._routes: dict[object, Route] = {}
        self._handles: Handles = {}

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[bytes]:
        return itertools.islice(self._keys, self._count)

    @overload
    def __getitem__(self, index: int) -> bytes: ...

    @overload
    def __getitem__(self, index: slice) -> Sequence[bytes]: ...

    def __getitem__(self, index: int | slice) -> bytes | Sequence[bytes]:
        if not isinstance(index, slice):
            return self._keys[range(self._count)[index]]
        positions = range(self._count)[index]
        if positions.start or positions.step != 1:
            return list(map(self._keys.__getitem__, positions))
        prefix = object.__new__(Keys)
        prefix._keys, prefix._data, prefix._lengths, prefix._routes = self._keys, self._data, self._lengths, self._routes
        prefix._handles = self._handles
        prefix._count = len(positions)
        return prefix


def with_handles(keys: Sequence[bytes], handles: Handles) -> Keys:
    """`Keys` that use and add to `handles`. All `Keys` that share those must be prefixes of one chain."""
    chain = Keys(keys)
    chain._handles = handles
    return chain


class Part(NamedTuple):
    """The arguments of `Namespace.in_parts` and `part`."""

    parts: int = 1
    number: int = 0
    join: int | None = None
    via: str | None = None


class Chain:
    """The options and keys of one call."""

    def __init__(self, options: bytes, keys: Sequence[bytes], namespace: tuple[object, bytes] = (None, b"")) -> None:
        """`options` is a JSON object without its closing brace. `namespace` is the client, and the options that name the blocks."""
        self.options = options
        self._keys = keys if isinstance(keys, Keys) else Keys(keys)
        self.count = self._keys._count
        # A call about a prefix locates the whole chain, for the calls that follow.
        self.total = len(self._keys._lengths)
        self.is_reused = self._keys is keys
        self.needs_handle = self.is_reused or self.total >= _KEPT_KEYS_MIN
        self.may_use_handles = True
        # The attachment that a LOAD or STORE moves in place of each block, and the parts of each buffer that a LOAD fills.
        self.attachment: str | None = None
        self.segments: Sequence[tuple[int, int]] = ()
        # More options, for the nodes that take them.
        self.prompt_options = b""
        self.part = Part()
        handles = self._keys._handles.setdefault(namespace[1], {})
        self.route = self._keys._routes.setdefault(namespace, Route(handles))

    def encode_keys(self, start: int, end: int) -> bytes:
        lengths = self._keys._lengths[start:end]
        keys = b"".join(self._keys._keys[start:end]) if start else self._keys._data[: sum(lengths)]
        return struct.pack(f"<I{len(lengths)}H", len(lengths), *lengths) + keys
