"""The stored format of an item, and the calls that move it.

An item is one chain: a header, and then its rows in pieces. `docs/reference/formats.md` has the
layout.
"""

from __future__ import annotations

import contextlib
import struct
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from ..._options import EngineOptions
from ...client import Namespace
from ...errors import UltraKVError
from ...keys import Keys
from .._names import Scope

VERSION = 1
# Nodes recognize the blocks of encoders by this prefix, and count them apart from prompts.
MODEL_PREFIX = f"vllm-encoder/{VERSION}/"
PIECE_ROWS = 64
ELEMENT_BYTES = {"float32": 4, "float16": 2, "bfloat16": 2}
_HEADER = struct.Struct("<4sI16sII")
_MAGIC = b"UKVE"
# The name under which nodes without counters for encoders count the lookups.
_COUNT_AS = "vllm-encoder"


class Shape(NamedTuple):
    dtype: str
    rows: int
    columns: int

    @property
    def row_bytes(self) -> int:
        return self.columns * ELEMENT_BYTES[self.dtype]

    @property
    def nbytes(self) -> int:
        return self.rows * self.row_bytes

    def header(self) -> bytes:
        return _HEADER.pack(_MAGIC, VERSION, self.dtype.encode(), self.rows, self.columns)


class Item(NamedTuple):
    shape: Shape
    # vLLM sends an array to its workers with fewer copies than it makes of bytes.
    data: NDArray[np.uint8]


class Key(NamedTuple):
    """All that determines an item's numbers."""

    # A digest of the weights, the adapter and the engine's settings.
    encoder: str
    # A digest of the encoder's input.
    media: str
    rows: int
    piece_rows: int

    def piece_ends(self) -> list[int]:
        return [*range(self.piece_rows, self.rows, self.piece_rows), self.rows]

    def chain(self) -> list[bytes]:
        head = f"{self.media}/{self.rows}".encode()
        return [head, *(b"%d" % end for end in self.piece_ends())]


def _pieces(key: Key, item: Item) -> list[memoryview]:
    cuts = [end * item.shape.row_bytes for end in key.piece_ends()[:-1]]
    return [piece.data for piece in np.split(item.data, cuts)]


class StoredItem:
    """One item of one user in the cluster. Each transfer needs a new one."""

    def __init__(self, cache: Namespace, key: Key) -> None:
        self._cache = cache
        self._key = key
        self._keys = Keys(key.chain())

    def is_cached(self, timeout: float) -> bool:
        """Raises `UnavailableError`."""
        match = self._cache.match(self._keys, prefetch=True, count_as=_COUNT_AS, timeout=timeout)
        return match.blocks == len(self._keys)

    def load_shape(self, timeout: float) -> Shape | None:
        """`None` if the header did not arrive, or does not describe this item."""
        header = bytearray(_HEADER.size)
        if not self._cache.load(self._keys, [header], timeout=timeout):
            return None
        _, _, name, _, columns = _HEADER.unpack(header)
        shape = Shape(name.rstrip(b"\0").decode(errors="replace"), self._key.rows, columns)
        is_valid = shape.dtype in ELEMENT_BYTES and columns > 0 and shape.header() == header
        return shape if is_valid else None

    def load(self, shape: Shape, timeout: float) -> Item | None:
        # Zeroed, so that a block that is too short cannot expose this process's memory.
        item = Item(shape, np.zeros(shape.nbytes, np.uint8))
        pieces = _pieces(self._key, item)
        loaded = self._cache.load(self._keys, pieces, 1, timeout=timeout)
        return item if loaded == len(pieces) else None

    def save(self, item: Item, ttl: float | None, timeout: float) -> bool:
        """Whether all of it can be read now. Raises `UltraKVError`."""
        blocks = [item.shape.header(), *_pieces(self._key, item)]
        return self._cache.store(self._keys, blocks, ttl=ttl, timeout=timeout) == len(blocks)

    def report_skip(self, timeout: float) -> None:
        """Has the node count an item that the engine has no memory for. It does not wait."""
        with contextlib.suppress(UltraKVError):
            skipped = self._cache.for_request(is_too_slow=True)
            skipped.lookup_async(self._keys[:1], timeout=timeout)


class Store:
    def __init__(self, options: EngineOptions) -> None:
        self._options = options
        self._client = options.client()

    def open(self, key: Key, scope: Scope) -> StoredItem:
        model = MODEL_PREFIX + key.encoder
        cache = self._client.namespace(model, salt=self._options.salt, tokens=PIECE_ROWS)
        cache = cache.for_user(scope.cache_salt)
        cache = cache.for_request(traceparent=scope.traceparent, began=scope.began_wall_time())
        return StoredItem(cache, key)

    def ping(self) -> bool:
        """A breaker's probe. Raises `UnavailableError`."""
        cache = self._client.namespace(MODEL_PREFIX + "ping")
        cache.match([b"ping"], timeout=self._options.lookup_timeout)
        return True

    def close(self) -> None:
        self._client.close()
