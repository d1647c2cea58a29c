"""The keys of a chain, and what the client has learned about them."""

from __future__ import annotations

import contextlib
import itertools
import struct
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from time import monotonic
from typing import NamedTuple, overload

from .errors import RequestError

KEYS_MAX = 65536
KEY_BYTES_MAX = 512
# A transfer with this many keys is worth a handle even within one call.
_KEPT_KEYS_MIN = 128
_RECENT_CHAINS_MAX = 16


class Member(NamedTuple):
    id: str
    address: str


class DiskRun(NamedTuple):
    """The items `first` to `end` of a row, which only a disk has.

    Row 0 has the blocks, the next rows each name's attachments, and the last the tails.
    """

    row: int
    first: int
    end: int
    seconds: float


class DiskPart(NamedTuple):
    """What a load must read from disks, once those have done the reads of other loads."""

    wait_seconds: float = 0.0
    runs: tuple[DiskRun, ...] = ()


class Location(NamedTuple):
    """Blocks `start` to `end` are cached. `members` has a node for each block from `start` on: its holder, or where to store it."""

    start: int
    end: int
    members: list[Member]
    # The node that was queried, its flag for each attachment and each cached block, and then one for each tail.
    source: str = ""
    attached: bytes = b""
    disk: DiskPart = DiskPart()


class Match(NamedTuple):
    """The length of a cached prefix. For each attachment, `attached` has a byte for each of those blocks: 1 if it is cached too."""

    blocks: int
    attached: dict[str, bytes]


class Tails(NamedTuple):
    """Positions inside blocks, at which a turn could resume. The first follows `after` whole blocks, and a block has `each` of them.

    A tail has `attachments` at the last whole block before it. Their names begin with its key.
    """

    after: int
    each: int
    keys: list[str]
    attachments: tuple[str, ...] = ()


class Checkpoints(NamedTuple):
    """A `Match`, and a byte for each tail: 1 if it is cached. Some of the earlier ones may be left out."""

    blocks: int
    attached: dict[str, bytes]
    tails: bytes
    disk: DiskPart = DiskPart()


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


def _checked(keys: Sequence[bytes], count_max: int) -> list[bytes]:
    """A copy of valid keys that the caller cannot change."""
    try:
        size = len(b"".join(keys))
        lengths = list(map(len, keys))
    except TypeError:
        raise RequestError("key_invalid", "keys must be a list of bytes") from None
    # The first pass exhausts an iterator, and the length of an array is not in bytes.
    if sum(lengths) != size:
        raise RequestError("key_invalid", "keys must be a list of bytes")
    if len(lengths) > count_max:
        raise RequestError("chain_too_long", f"a chain has at most {KEYS_MAX} keys")
    if not all(0 < length <= KEY_BYTES_MAX for length in set(lengths)):
        raise RequestError("key_invalid", f"a key has 1 to {KEY_BYTES_MAX} bytes")
    return list(keys) if set(map(type, keys)) == {bytes} else list(map(bytes, keys))


class Keys(Sequence[bytes]):
    """The keys of one transfer that takes several calls. Pass it, or a prefix ``keys[:n]``, in place of a list.

    The chain is located once, and each node receives the keys once. A prefix takes
    constant time and shares that state. `lookup` always queries the cluster, but `store`
    skips the blocks that were cached at the last lookup, so create a new `Keys` for
    each transfer. Threads can share it.
    """

    __slots__ = ("_count", "_handles", "_keys", "_routes")

    def __init__(self, keys: Sequence[bytes]) -> None:
        self._keys = _checked(keys, KEYS_MAX)
        self._count = len(self._keys)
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
        prefix._keys = self._keys
        prefix._routes = self._routes
        prefix._handles = self._handles
        prefix._count = len(positions)
        return prefix


def with_handles(keys: Sequence[bytes], handles: Handles) -> Keys:
    """`Keys` that use and add to `handles`. All `Keys` that share those must be prefixes of one chain."""
    chain = Keys(keys)
    chain._handles = handles
    return chain


class RecentChains:
    """The last long lists of keys that a client was given. A call about the same chain then sends only the keys that are new."""

    def __init__(self) -> None:
        self._chains: deque[tuple[bytes, Keys]] = deque(maxlen=_RECENT_CHAINS_MAX)

    def keys(self, namespace: bytes, keys: Sequence[bytes]) -> Keys:
        if not isinstance(keys, list) or len(keys) < _KEPT_KEYS_MIN:
            return Keys(keys)
        try:
            chain = self._continue(namespace, keys) or Keys(keys)
        except ValueError:  # Keys that are arrays cannot be compared.
            return Keys(keys)
        self._chains.appendleft((namespace, chain))
        return chain

    def _continue(self, namespace: bytes, keys: list[bytes]) -> Keys | None:
        for options, earlier in self._chains.copy():
            # The last key is always sent. The call thus gets its own handle, and counts as a use of its own blocks.
            common = min(len(earlier), len(keys) - 1)
            if options != namespace or earlier._keys[common - 1] != keys[common - 1]:
                continue
            joined = earlier._keys[:common]
            joined += _checked(keys[common:], KEYS_MAX - common)
            if joined == keys:
                handles = earlier._handles.get(namespace, {}).copy().items()
                chain = with_handles((), {namespace: {node: Handle(it.number, min(it.keys, common)) for node, it in handles}})
                chain._keys = joined
                chain._count = len(joined)
                return chain
        return None


class Part(NamedTuple):
    """The arguments of `Namespace.in_parts` and `part`."""

    parts: int = 1
    number: int = 0
    join: int | None = None
    via: str | None = None


class Chain:
    """The options and keys of one call."""

    def __init__(
        self, options: bytes, keys: Sequence[bytes], namespace: tuple[object, bytes] = (None, b""), recent: RecentChains | None = None
    ) -> None:
        """`options` is a JSON object without its closing brace. `namespace` is the client, and the options that name the blocks."""
        self.options = options
        self._keys = keys if isinstance(keys, Keys) else (recent or RecentChains()).keys(namespace[1], keys)
        self._is_continued = namespace[1] in self._keys._handles
        self.count = self._keys._count
        # A call about a prefix locates the whole chain, for the calls that follow.
        self.total = len(self._keys._keys)
        self.is_reused = self._keys is keys
        self.needs_handle = self.is_reused or self.total >= _KEPT_KEYS_MIN
        self.may_use_handles = True
        # The attachment that a LOAD or STORE moves in place of each block, and the parts of each buffer that a LOAD fills.
        self.attachment: str | None = None
        self.segments: Sequence[tuple[int, int]] = ()
        # More options, for the nodes that take them.
        self.user: str | None = None
        self.prompt: dict[str, object] = {}
        self.tails: Tails | None = None
        self.part = Part()
        # Called with a transport, and the number of blocks that it has loaded.
        self.on_load: Callable[[str, int], None] | None = None
        handles = self._keys._handles.setdefault(namespace[1], {})
        self.route = self._keys._routes.setdefault(namespace, Route(handles))

    def outgrows(self, handle: Handle) -> bool:
        """Whether a new handle is worth a request of its own."""
        unsent = self.count - handle.keys
        return unsent > 0 if self.is_reused else self._is_continued and unsent >= 2 * _KEPT_KEYS_MIN

    def encode_keys(self, start: int, end: int, tails: Sequence[str] = ()) -> bytes:
        keys = self._keys._keys[start:end]
        keys += map(str.encode, tails)
        return struct.pack(f"<I{len(keys)}H", len(keys), *map(len, keys)) + b"".join(keys)
