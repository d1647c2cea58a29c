"""The public client: routes the blocks of a chain to the nodes that hold them."""

from __future__ import annotations

import contextlib
import json
import logging
import math
import os
import ssl
import threading
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import asdict
from time import monotonic
from typing import Any, Literal
from urllib.parse import urlsplit

from . import _memory
from ._cluster import Cluster
from ._connection import HELD, LOAD, STORE, Chain, Connection, Location, Member
from ._memory import Block
from .errors import RequestError, UnavailableError
from .gpu import GpuPages, GpuTensor
from .layout import Layout

logger = logging.getLogger("ultrakv")

_CALL_THREADS = 8
_TRANSFER_THREADS = 32
_PENDING_CALLS_MAX = 4096
# A node gets `response_timeout` again for each so many keys that it locates.
_KEYS_PER_TIMEOUT = 8192
# A node serves a connection on one core, so a large transfer through shared memory uses several.
# A store keeps two cores busy for each, because the client hashes while the node copies.
_LOAD_STRIPES_MAX = min(os.cpu_count() or 1, 4)
_STORE_STRIPES_MAX = min((os.cpu_count() or 1) // 2, 4)
_STRIPE_BYTES_MIN = 8 << 20
# Nodes place and order a chain's blocks in runs of this length. Stripes keep them whole.
_RUN_BLOCKS = 16

_clients: weakref.WeakSet[Client] = weakref.WeakSet()


def _reset_after_fork() -> None:
    for client in list(_clients):
        client._cluster.reset_after_fork()
        client._create_pools()


os.register_at_fork(after_in_child=_reset_after_fork)


def _parse_urls(urls: Sequence[str]) -> tuple[list[tuple[str, int]], bool]:
    """The addresses, and whether they use TLS."""
    hint = "use URLs such as http://127.0.0.1:7800, all with the same scheme"
    invalid = RequestError("url_invalid", "the node URLs are not valid", hint)
    try:
        parsed = [urlsplit(url) for url in urls]
        schemes = {parts.scheme for parts in parsed}
        default_port = 443 if schemes == {"https"} else 80
        seeds = [(parts.hostname or "", parts.port or default_port) for parts in parsed]
    except ValueError:
        raise invalid from None
    if schemes not in ({"http"}, {"https"}) or not all(host for host, _ in seeds):
        raise invalid
    return seeds, schemes == {"https"}


def _seconds(name: str, value: float) -> float:
    if not 0 < value < math.inf:
        raise RequestError("option_invalid", f"{name} must be a positive number")
    return value


def _milliseconds(name: str, seconds: float | None) -> bytes:
    """A duration as a member to append to the JSON options."""
    if seconds is None:
        return b""
    return b',"%s_ms":%d' % (name.encode(), math.ceil(_seconds(name, seconds) * 1000))


def _stripes(blocks: list[Block], count: int) -> list[list[Block]]:
    """Splits the blocks for one node into at most `count` consecutive parts."""
    count = min(count, len(blocks) * len(blocks[0].view) // _STRIPE_BYTES_MIN)
    if count < 2 or _memory.find_regions([blocks[0].view])[0][0] is None:
        return [blocks]
    stripes: list[list[Block]] = [[]]
    for block in blocks:
        if len(stripes[-1]) * count >= len(blocks) and block.position % _RUN_BLOCKS == 0:
            stripes.append([])
        stripes[-1].append(block)
    return stripes


class Client:
    """A client of one cluster. It connects on first use, and is thread- and fork-safe.

    Args:
        url: The HTTP URL of any node, or several. Other nodes are discovered.
        token: The bearer token, if the nodes require one.
        transport: ``auto`` uses the Unix socket for nodes on this machine and TCP
            for the others. ``local`` and ``tcp`` use only one of them.
        service: The service to act for, if the token has several.
        timeout: The default limit of a whole call, in seconds.
        response_timeout: Seconds that a node may take to accept a connection or to
            locate blocks, before another node is tried.
        ca: A PEM file of the authorities to trust for ``https`` URLs.
        ssl_context: Used instead of ``ca``, for example for a client certificate.
            The client sets its ALPN protocols.
    """

    def __init__(
        self,
        url: str | Sequence[str],
        token: str | None = None,
        transport: Literal["auto", "local", "tcp"] = "auto",
        *,
        service: str | None = None,
        timeout: float = 30.0,
        response_timeout: float = 2.0,
        ca: str | os.PathLike[str] | None = None,
        ssl_context: ssl.SSLContext | None = None,
    ) -> None:
        if transport not in ("auto", "local", "tcp"):
            raise RequestError("option_invalid", "transport is auto, local or tcp")
        seeds, is_tls = _parse_urls([url] if isinstance(url, str) else url)
        if is_tls:
            ssl_context = ssl_context or ssl.create_default_context(cafile=ca)
            ssl_context.set_alpn_protocols(["ultrakv/1"])
        elif ca or ssl_context:
            raise RequestError("option_invalid", "ca and ssl_context need an https URL")
        hello = {"version": 1, "token": token, "service": service}
        self._cluster = Cluster(
            seeds,
            json.dumps({k: v for k, v in hello.items() if v is not None}).encode(),
            ssl_context,
            transport,
            _seconds("response_timeout", response_timeout),
        )
        self._timeout = _seconds("timeout", timeout)
        self._may_share = transport != "tcp"
        self._located_at = -math.inf
        self._closed = False
        self._create_pools()
        weakref.finalize(self, self._cluster.close).atexit = False
        _clients.add(self)

    def _create_pools(self) -> None:
        # Two pools, because calls wait for transfers.
        self._calls = ThreadPoolExecutor(_CALL_THREADS, "ultrakv-call")
        self._transfers = ThreadPoolExecutor(_TRANSFER_THREADS, "ultrakv-transfer")
        self._pending = threading.Semaphore(_PENDING_CALLS_MAX)

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Waits for non-blocking calls, then closes the connections."""
        self._closed = True
        self._calls.shutdown()
        self._transfers.shutdown()
        self._cluster.close()

    def namespace(
        self, model: str, layout: Layout | Mapping[str, Any] | None = None, salt: str | None = None, *, tokens: int | None = None
    ) -> Namespace:
        """The blocks of one model. Different arguments never share blocks.

        Args:
            model: Identifies everything that determines a block's bytes.
            layout: The shape of a block. Without it, blocks are opaque.
            salt: Separates users of one service.
            tokens: Tokens in an opaque block. It only informs eviction and budgets,
                and does not separate blocks.
        """
        if layout is not None and not isinstance(layout, Layout):
            try:
                layout = Layout(**layout)
            except TypeError as error:
                raise RequestError("layout_invalid", str(error)) from None
        if not isinstance(model, str) or not isinstance(salt, str | None):
            raise RequestError("option_invalid", "model and salt must be strings")
        if tokens is not None and not isinstance(tokens, int):
            raise RequestError("option_invalid", "tokens must be an int")
        options = {"model": model, "layout": None if layout is None else asdict(layout), "salt": salt, "tokens": tokens}
        text = json.dumps({k: v for k, v in options.items() if v is not None})
        return Namespace(self, text.encode()[:-1])

    def buffer(self, nbytes: int) -> memoryview:
        """Zeroed memory that nodes on this machine read and fill directly.

        Slices and NumPy or torch views of it work too. It is freed with its last
        view. Allocation is slow, so reuse it.

        If a load into it times out, the node might still write later. Before the
        load returns, the client therefore replaces the affected pages with a private
        copy. They are safe to reuse, but travel on the socket from then on; see
        `is_shared`.
        """
        return _memory.allocate(nbytes)

    def is_shared(self, buffer: Any) -> bool:
        """Whether all of `buffer` is memory that local nodes can access directly."""
        (block,) = _memory.blocks_of([buffer], 0, writable=False)
        return _memory.find_regions([block.view])[0][0] is not None

    def gpu_pages(self, device: int, tensors: Sequence[GpuTensor], page_count: int) -> GpuPages:
        """Exports K/V pages in GPU memory, for `Namespace.load_pages` and `store_pages`.

        A block is one page of every tensor, in order. The CUDA context of GPU number
        `device` must be current on this thread. Raises `UnavailableError` with the
        code ``gpu_ipc_unavailable`` if the memory cannot be exported.
        """
        return GpuPages(self._cluster, device, tensors, page_count)

    def _deadline(self, timeout: float | None) -> float:
        if self._closed:
            raise RequestError("client_closed", "the client is closed")
        seconds = self._timeout if timeout is None else _seconds("timeout", timeout)
        return monotonic() + seconds

    def _submit(self, call: Callable[..., int], *arguments: Any) -> Future[int]:
        pending = self._pending
        if not pending.acquire(blocking=False):
            detail = f"{_PENDING_CALLS_MAX} non-blocking calls are pending"
            raise UnavailableError("client_busy", detail, "wait for earlier futures")
        future = self._calls.submit(call, *arguments)
        future.add_done_callback(lambda _: pending.release())
        return future

    def _locate_limit(self, chain: Chain) -> float:
        return self._cluster.response_timeout * (1 + chain.count / _KEYS_PER_TIMEOUT)

    def _locate(self, chain: Chain, deadline: float) -> Location:
        limit = self._locate_limit(chain)
        location = self._cluster.run(None, lambda c: c.locate(chain), deadline, limit)
        self._located_at = monotonic()
        return location

    def _holders(self, chain: Chain, start: int, deadline: float) -> list[Member]:
        """The holder of each block from `start` up to the first missing one."""
        try:
            location = self._locate(chain, deadline)
        except UnavailableError as error:
            logger.debug("treated as a miss: %s", error)
            return []
        responses = {location.node: location}
        holders: list[Member] = []
        for position in range(start, chain.count):
            # The directory lags, so only the node named for a block can deny it.
            asked: tuple[str, ...] = ()
            while not location.placements[position] & HELD:
                asked += (location.node,)
                named = location.member(position)
                if named.id in asked:
                    return holders
                response = responses.get(named.id) or self._cluster.run_on(
                    self._cluster.node(named, deadline), lambda connection: connection.locate(chain), deadline, self._locate_limit(chain)
                )
                if response is None:
                    return holders
                asked += (named.id,)
                location = responses[named.id] = response
            holders.append(location.members[location.placements[position] ^ HELD])
        return holders

    def _transfer(
        self,
        request: Callable[[Connection, Chain, list[Block], bytearray], None],
        chain: Chain,
        groups: Mapping[Member | None, list[Block]],
        done: bytearray,
        deadline: float,
    ) -> None:
        """Runs the requests of all nodes in parallel, and waits for all of them."""

        def run(member: Member | None, blocks: list[Block]) -> None:
            def resume(connection: Connection) -> None:
                if left := [block for block in blocks if not done[block.position]]:
                    request(connection, chain, left, done)

            node = None if member is None else self._cluster.node(member, deadline)
            self._cluster.run(node, resume, deadline)

        if not groups:
            return
        stripes_max = _STORE_STRIPES_MAX if request is Connection.store else _LOAD_STRIPES_MAX
        count = stripes_max // len(groups) if self._may_share else 1
        first, *others = [(member, stripe) for member, blocks in groups.items() for stripe in _stripes(blocks, count)]
        futures = []
        try:
            for group in others:
                futures.append(self._transfers.submit(run, *group))
            run(*first)
        finally:
            if futures:
                wait(futures)
        for future in futures:
            future.result()

    def _lookup(self, chain: Chain, deadline: float) -> int:
        return len(self._holders(chain, 0, deadline)) if chain.count else 0

    def _load(self, chain: Chain, blocks: list[Block], deadline: float) -> int:
        if not blocks:
            return 0
        groups: dict[Member | None, list[Block]] = {}
        if self._cluster.is_single_node and monotonic() < self._located_at + 1:
            groups[None] = blocks
        else:
            holders = self._holders(chain, blocks[0].position, deadline)
            for holder, block in zip(holders, blocks, strict=False):
                groups.setdefault(holder, []).append(block)
        done = bytearray(chain.count + 1)
        try:
            self._transfer(Connection.load, chain, groups, done, deadline)
        except UnavailableError as error:
            logger.debug("treated as a miss: %s", error)
        return done.index(0, blocks[0].position) - blocks[0].position

    def _store(self, chain: Chain, blocks: list[Block], deadline: float) -> int:
        if not blocks:
            return 0
        location = self._locate(chain, deadline)
        groups: dict[Member | None, list[Block]] = {}
        done = bytearray(chain.count + 1)
        for block in blocks:
            placement = location.placements[block.position]
            if placement & HELD:
                done[block.position] = True
            else:
                groups.setdefault(location.members[placement], []).append(block)
        self._transfer(Connection.store, chain, groups, done, deadline)
        return done.index(0, blocks[0].position) - blocks[0].position


class Namespace:
    """The blocks of one model; see `Client.namespace`.

    `keys` always names a chain from block 0. A block's identity is its key and all
    keys before it. Wrong calls raise `RequestError`, and refused credentials raise
    `AuthenticationError`. The `_async` methods return at once; leave their buffers
    alone until the future is done.
    """

    def __init__(self, client: Client, options: bytes) -> None:
        self._client = client
        self._options = options

    def lookup(self, keys: Sequence[bytes], *, timeout: float | None = None) -> int:
        """The length of the cached prefix. An unavailable cache is a miss."""
        deadline = self._client._deadline(timeout)
        return self._client._lookup(Chain(self._options, keys), deadline)

    def lookup_async(self, keys: Sequence[bytes], *, timeout: float | None = None) -> Future[int]:
        deadline = self._client._deadline(timeout)
        chain = Chain(self._options, keys)
        return self._client._submit(self._client._lookup, chain, deadline)

    def load(self, keys: Sequence[bytes], buffers: Iterable[Any], start: int = 0, *, timeout: float | None = None) -> int:
        """Fills the buffers with the blocks of `keys[start:]`, up to the first miss.

        Returns how many it filled. The contents of the other buffers are undefined.
        An unavailable cache is a miss.
        """
        return self._client._load(*self._load_call(keys, buffers, start, timeout))

    def load_async(self, keys: Sequence[bytes], buffers: Iterable[Any], start: int = 0, *, timeout: float | None = None) -> Future[int]:
        call = self._load_call(keys, buffers, start, timeout)
        return self._client._submit(self._client._load, *call)

    def store(
        self,
        keys: Sequence[bytes],
        buffers: Iterable[Any],
        start: int = 0,
        *,
        ttl: float | None = None,
        next_use: float | None = None,
        timeout: float | None = None,
    ) -> int:
        """Stores the buffers as the blocks of `keys[start:]`, skipping cached ones.

        Returns how many of them, from the first on, can be read now; a full cache
        may decline some. Raises `UnavailableError` if no node completes the request.
        The blocks expire after `ttl` seconds; for `next_use`, see `expect`.
        """
        call = self._store_call(keys, buffers, start, ttl, next_use, timeout)
        return self._client._store(*call)

    def store_async(
        self,
        keys: Sequence[bytes],
        buffers: Iterable[Any],
        start: int = 0,
        *,
        ttl: float | None = None,
        next_use: float | None = None,
        timeout: float | None = None,
    ) -> Future[int]:
        call = self._store_call(keys, buffers, start, ttl, next_use, timeout)
        return self._client._submit(self._client._store, *call)

    def load_pages(
        self, keys: Sequence[bytes], gpu: GpuPages, pages: Sequence[int], start: int = 0, *, timeout: float | None = None
    ) -> int:
        """As `load`, into GPU pages on which no work of the engine is pending.

        It raises `UnavailableError` instead of reporting a miss, so that the caller can
        copy through host memory. After a timeout it waits until the node has stopped writing.
        """
        deadline = self._client._deadline(timeout)
        if not 0 <= start <= _length(keys) - len(pages):
            raise _count_error(keys, pages, start)
        return gpu._transfer(LOAD, Chain(self._options, keys[: start + len(pages)]), start, pages, deadline)

    def store_pages(
        self,
        keys: Sequence[bytes],
        gpu: GpuPages,
        pages: Sequence[int],
        start: int = 0,
        *,
        ttl: float | None = None,
        timeout: float | None = None,
    ) -> int:
        """As `store`, from GPU pages that the engine has finished writing."""
        deadline = self._client._deadline(timeout)
        if not 0 <= start == _length(keys) - len(pages):
            raise _count_error(keys, pages, start)
        return gpu._transfer(STORE, Chain(self._options + _milliseconds("ttl", ttl), keys), start, pages, deadline)

    def expect(self, keys: Sequence[bytes], next_use: float, *, timeout: float | None = None) -> None:
        """Hints to eviction that the chain will be used in `next_use` seconds."""
        client = self._client
        deadline = client._deadline(timeout)
        chain = Chain(self._options, keys)
        hinted = Chain(self._options + _milliseconds("next_use", next_use), keys)
        for holder in set(client._holders(chain, 0, deadline) if chain.count else ()):
            node = client._cluster.node(holder, deadline)
            with contextlib.suppress(UnavailableError):
                client._cluster.run(node, lambda c: c.expect(hinted), deadline)

    def _load_call(
        self, keys: Sequence[bytes], buffers: Iterable[Any], start: int, timeout: float | None
    ) -> tuple[Chain, list[Block], float]:
        deadline = self._client._deadline(timeout)
        blocks = _memory.blocks_of(buffers, start, writable=True)
        if not 0 <= start <= _length(keys) - len(blocks):
            raise _count_error(keys, blocks, start)
        return Chain(self._options, keys[: start + len(blocks)]), blocks, deadline

    def _store_call(
        self, keys: Sequence[bytes], buffers: Iterable[Any], start: int, ttl: float | None, next_use: float | None, timeout: float | None
    ) -> tuple[Chain, list[Block], float]:
        deadline = self._client._deadline(timeout)
        blocks = _memory.blocks_of(buffers, start, writable=False)
        if not 0 <= start == _length(keys) - len(blocks):
            raise _count_error(keys, blocks, start)
        hints = _milliseconds("ttl", ttl) + _milliseconds("next_use", next_use)
        return Chain(self._options + hints, keys), blocks, deadline


def _length(keys: Sequence[bytes]) -> int:
    try:
        return len(keys)
    except TypeError:
        raise RequestError("key_invalid", "keys must be a sequence of bytes") from None


def _count_error(keys: Sequence[bytes], blocks: Sequence[object], start: int) -> RequestError:
    detail = f"{len(blocks)} buffers do not match {len(keys)} keys with start={start}"
    return RequestError("buffer_count", detail, "pass a buffer for each of keys[start:]")
