"""The public client: checks the arguments of each call, and passes it to the router."""

from __future__ import annotations

import contextlib
import copy
import hashlib
import json
import math
import os
import ssl
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import asdict
from time import monotonic
from typing import Any, Literal, NamedTuple

from . import _memory
from ._cluster import Cluster, parse_urls
from ._connection import LOAD, STORE, VERSION, Hello
from ._router import Router
from .errors import RequestError, UnavailableError
from .gpu import GpuPages, GpuTensor, open_gpu
from .keys import Chain, Checkpoints, Keys, Match, Part, RecentChains, Tails
from .layout import Layout

Segments = Sequence[tuple[int, int]]

_CALL_THREADS = 8
_PENDING_CALLS_MAX = 4096

_clients: weakref.WeakSet[Client] = weakref.WeakSet()


def _reset_after_fork() -> None:
    for client in list(_clients):
        client._cluster.reset_after_fork()
        client._create_pools()


os.register_at_fork(after_in_child=_reset_after_fork)


def _seconds(name: str, value: float) -> float:
    if not 0 < value < math.inf:
        raise RequestError("option_invalid", f"{name} must be a positive number")
    return value


def _milliseconds(name: str, seconds: float | None) -> bytes:
    """A duration as a member to append to the JSON options."""
    if seconds is None:
        return b""
    return b',"%s_ms":%d' % (name.encode(), math.ceil(_seconds(name, seconds) * 1000))


class NearestNode(NamedTuple):
    """The node that a client sends its lookups to."""

    id: str
    # Whether the client reaches it on its Unix socket.
    is_local: bool
    # The limit of `Namespace.in_parts`.
    parts_max: int


class Kept(NamedTuple):
    """The result of `Namespace.keep_prefix`."""

    id: str
    blocks: int
    # The code of what kept the other blocks out, if there are any.
    limit: str | None


class Held(NamedTuple):
    """The result of `Namespace.hold`."""

    # The chain's node has the blocks before `cached`, and takes a late save of those up to `wanted`.
    cached: int
    wanted: int
    # Whether it is evicting held blocks.
    is_full: bool


class Client:
    """A client of one cluster. It connects on first use, and is thread- and fork-safe.

    Args:
        url: The HTTP URL of any node, or several. Other nodes are discovered.
        token: The bearer token, if the nodes require one.
        transport: ``auto`` uses the Unix socket for nodes on this machine and TCP
            for the others. ``local`` and ``tcp`` use only one of them.
        token_file: A file with the token, used instead of ``token``. It is read again when it changes.
        service: The service to act for, if the token has several.
        timeout: The default limit of a whole call, in seconds.
        response_timeout: Seconds that a node may take to accept a connection or to
            locate blocks, before another node is tried.
        ca: A PEM file of the authorities to trust for ``https`` URLs.
        ssl_context: Used instead of ``ca``, for example for a client certificate.
            The client sets its ALPN protocols.
        engine: The name by which ``ultrakv doctor`` calls this client if its token is refused.
    """

    def __init__(
        self,
        url: str | Sequence[str],
        token: str | None = None,
        transport: Literal["auto", "local", "tcp"] = "auto",
        *,
        token_file: str | os.PathLike[str] | None = None,
        service: str | None = None,
        timeout: float = 30.0,
        response_timeout: float = 2.0,
        ca: str | os.PathLike[str] | None = None,
        ssl_context: ssl.SSLContext | None = None,
        engine: str | None = None,
    ) -> None:
        if transport not in ("auto", "local", "tcp"):
            raise RequestError("option_invalid", "transport is auto, local or tcp")
        seeds, is_tls = parse_urls([url] if isinstance(url, str) else url)
        if is_tls:
            ssl_context = ssl_context or ssl.create_default_context(cafile=ca)
            ssl_context.set_alpn_protocols(["ultrakv/1"])
        elif ca or ssl_context:
            raise RequestError("option_invalid", "ca and ssl_context need an https URL")
        # A node that knows only version 1 must respond, so that it can be named as too old.
        hello = Hello({"version": 1, "version_max": VERSION, "service": service, "engine": engine}, token, token_file)
        self._cluster = Cluster(seeds, hello, ssl_context, transport, _seconds("response_timeout", response_timeout))
        self._timeout = _seconds("timeout", timeout)
        self._router = Router(self._cluster)
        self._recent_chains = RecentChains()
        self._on_load: Callable[[str, int], None] | None = None
        self._closed = False
        self._create_pools()
        weakref.finalize(self, self._cluster.close).atexit = False
        _clients.add(self)

    def _create_pools(self) -> None:
        # Two pools, because calls wait for transfers.
        self._calls = ThreadPoolExecutor(_CALL_THREADS, "ultrakv-call")
        self._router.create_pool()
        self._pending = threading.Semaphore(_PENDING_CALLS_MAX)

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Waits for non-blocking calls, then closes the connections."""
        self._closed = True
        self._calls.shutdown()
        self._router.close()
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
        # Without the closing brace, so that each request can append its own options.
        return Namespace(self, text.encode()[:-1], model)

    def has_codecs(self, *, timeout: float | None = None) -> bool:
        """Whether the service compresses or quantizes blocks, so that declaring a `Layout` pays. Raises `UnavailableError`."""
        return self._cluster.run(None, lambda connection: connection.has_codecs, self._deadline(timeout))

    def nearest_node(self, *, timeout: float | None = None) -> NearestNode:
        """The node on this machine, or else the first that responds. Raises `UnavailableError`."""
        deadline = self._deadline(timeout)
        local = self._cluster.local_node(deadline)
        return self._cluster.run(local, lambda c: NearestNode(c.node, c.is_local, c.parts_max), deadline)

    def end_holds(self) -> None:
        """Ends the marks of all `Namespace.hold` calls so far, as closing the client does."""
        self._cluster.close_holding()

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
        return _memory.is_shared(*_memory.views_of([buffer], 0, writable=False))

    def gpu_pages(self, device: int, tensors: Sequence[GpuTensor], page_count: int) -> GpuPages:
        """Exports K/V pages in GPU memory, for `Namespace.load_pages` and `store_pages`.

        A block is one page of every tensor, in order. The CUDA context of GPU number
        `device` must be current on this thread. Raises `UnavailableError` with the
        code ``gpu_ipc_unavailable`` if the memory cannot be exported.

        All tensors are from `cuMemAlloc`, or all from `cuMemCreate` with the handle type
        ``POSIX_FILE_DESCRIPTOR``. Each must lie within one allocation.
        """
        return GpuPages(self._cluster, device, tensors, page_count)

    def _open_gpu(self, device: int) -> int | None:
        return open_gpu(self._cluster, device, self._deadline(None))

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


class Namespace:
    """The blocks of one model; see `Client.namespace`.

    `keys` always names a chain from block 0. A block's identity is its key and all
    keys before it. Use `Keys` to move one chain in several calls. Wrong calls raise
    `RequestError`, and refused credentials raise `AuthenticationError`. The `_async`
    methods return at once; leave their buffers alone until the future is done.
    """

    def __init__(self, client: Client, options: bytes, model: str = "") -> None:
        self._client = client
        self._options = options
        self._model = model
        self._attachment: str | None = None
        self._part = Part()
        self._user: str | None = None
        self._prompt: dict[str, object] = {}

    def for_user(self, cache_salt: str | None) -> Namespace:
        """The blocks of one user, which no other shares and which can be erased by `cache_salt`. `None` returns this namespace."""
        if cache_salt is None or cache_salt == "":
            return self
        if not isinstance(cache_salt, str):
            raise RequestError("option_invalid", "cache_salt must be a string")
        # The salt separates users even on nodes that cannot erase them.
        options = json.loads(self._options + b"}")
        view = copy.copy(self)
        options["salt"] = hashlib.sha256(json.dumps([options.get("salt"), cache_salt]).encode()).hexdigest()
        view._options = json.dumps(options).encode()[:-1]
        view._user = cache_salt
        return view

    def for_request(
        self,
        *,
        traceparent: str | None = None,
        will_keep: bool = False,
        began: float | None = None,
        ticket: str | None = None,
        is_too_slow: bool = False,
        local_blocks: int = 0,
        tail_tokens: int = 0,
        is_late: bool = False,
        is_reported: bool = False,
    ) -> Namespace:
        """A view of the same blocks, for the calls of one request.

        Args:
            traceparent: The W3C trace context under which nodes record the calls.
            will_keep: `keep` will follow, so a full cache must not decline the stores.
            began: The request's `time.time()`. Its stores are declined if its user was erased since, or the node has restarted.
            ticket: The ``ultrakv_ticket`` that the gateway sent with the request.
            is_too_slow: The engine will not load, so a counted lookup's hit is a miss.
            local_blocks: The leading blocks that the engine's own cache has, which are no miss. A lookup counts them as used.
            tail_tokens: The prompt's tokens after its last block, which are added to a miss.
            is_late: The request has ended. Its stores are declined if the blocks were deleted in any way since `began`.
            is_reported: The engine reports its tokens itself, so a counted lookup only has its miss explained.
        """
        prompt = {
            "traceparent": traceparent,
            "admit": will_keep,
            "ticket": ticket,
            "too_slow": is_too_slow,
            "late": is_late,
            "reported": is_reported,
            "began": began and monotonic() - (time.time() - began),
            "engine": {"local_blocks": local_blocks, "tail_tokens": tail_tokens} if local_blocks or tail_tokens else None,
        }
        view = copy.copy(self)
        view._prompt = {name: value for name, value in prompt.items() if value}
        return view

    def attachment(self, name: str) -> Namespace:
        """A view whose loads and stores move the blocks' attachments of this name, such as a recurrent state, and not the blocks.

        An attachment is opaque, is placed with its block, and is evicted before it.
        """
        if not isinstance(name, str) or not name:
            raise RequestError("option_invalid", "an attachment's name is a string that is not empty")
        view = copy.copy(self)
        view._attachment = name
        return view

    def in_parts(self, parts: int) -> Namespace:
        """The blocks that have so many parts, such as one for each rank. A block is cached once all its parts are.

        Different numbers never share blocks, and 1 returns this namespace. Loads and stores need `part`.
        """
        if not isinstance(parts, int) or parts < 1 or self._part.parts > 1:
            raise RequestError("option_invalid", "parts is a positive integer, and can be set only once")
        if parts == 1:
            return self
        view = copy.copy(self)
        view._options += b',"parts":%d' % parts
        view._part = Part(parts)
        return view

    def part(self, number: int, *, join: int | None = None, via: str | None = None) -> Namespace:
        """A view whose loads and stores move one part of each block.

        Args:
            number: The part, from 0.
            join: A new 64-bit number for each store. The writers of all parts pass the same
                one, with the same keys and `start`, and the node has them wait for each other.
            via: The id of the node that they all ask where to store, unless one is on their machine.
        """
        if not isinstance(number, int) or not 0 <= number < self._part.parts:
            raise RequestError("option_invalid", f"a part's number is 0 to {self._part.parts - 1}")
        if self._part.parts == 1:
            return self
        view = copy.copy(self)
        view._part = Part(self._part.parts, number, join, via)
        return view

    def _chain(self, keys: Sequence[bytes], hints: bytes = b"", **prompt: object) -> Chain:
        chain = Chain(self._options + hints, keys, (self._client, self._options), self._client._recent_chains)
        chain.attachment = self._attachment
        chain.part = self._part
        chain.user = self._user
        chain.on_load = self._client._on_load
        chain.prompt = self._prompt | prompt
        return chain

    def lookup(self, keys: Sequence[bytes], *, timeout: float | None = None) -> int:
        """The length of the cached prefix. An unavailable cache is a miss."""
        deadline = self._client._deadline(timeout)
        return self._client._router.lookup(self._chain(keys), self._model, deadline)

    def lookup_async(self, keys: Sequence[bytes], *, timeout: float | None = None) -> Future[int]:
        deadline = self._client._deadline(timeout)
        return self._client._submit(self._client._router.lookup, self._chain(keys), self._model, deadline)

    def match(
        self,
        keys: Sequence[bytes],
        attachments: Iterable[str] = (),
        *,
        start: int = 0,
        prefetch: bool = False,
        count_as: str | None = None,
        timeout: float | None = None,
    ) -> Match:
        """As `lookup`, and also finds the blocks' attachments of these names. Raises `UnavailableError`.

        With `prefetch`, nodes start to bring the prefix up from disk and to this machine.
        The node's statistics count the result only if `count_as` names a model.
        Blocks before `start` are taken to be cached, without attachments.
        """
        found = self.find_checkpoints(keys, attachments, start=start, prefetch=prefetch, count_as=count_as, timeout=timeout)
        return Match(found.blocks, found.attached)

    def find_checkpoints(
        self,
        keys: Sequence[bytes],
        attachments: Iterable[str],
        *,
        spans: Sequence[int] = (),
        tails: Tails | None = None,
        disk: bool = False,
        start: int = 0,
        prefetch: bool = False,
        count_as: str | None = None,
        timeout: float | None = None,
    ) -> Checkpoints:
        """As `match`, for a model whose turns resume from windows or states. It also finds `tails`.

        `spans` says, for each attachment, of how many last blocks a turn needs it. Pass it only before a turn is
        computed: the last checkpoint then counts as used, and earlier ones are evicted first, unless chains fork after them.
        With `disk`, the result says what of it is only on disk, and how long that would take to read.
        """
        if start and not 0 < start < _length(keys):
            raise RequestError("option_invalid", "start must be the index of a key")
        chain = self._chain(keys)
        if spans:
            chain.prompt["spans"] = list(spans)
        if disk:
            chain.prompt["disk"] = True
        if tails:
            chain.tails = tails
            chain.prompt["tails"] = {"count": len(tails.keys), "after": tails.after, "each": tails.each, "attachments": tails.attachments}
        deadline = self._client._deadline(timeout)
        return self._client._router.match(chain, list(attachments), prefetch, count_as, deadline, start)

    def load(
        self, keys: Sequence[bytes], buffers: Iterable[Any], start: int = 0, *, segments: Segments = (), timeout: float | None = None
    ) -> int:
        """Fills the buffers with the blocks of `keys[start:]`, up to the first miss.

        Returns how many it filled. The contents of the other buffers are undefined.
        An unavailable cache is a miss. With `segments`, a block goes to those
        ``(offset, length)`` parts of its buffer, in order; the rest is left alone.
        """
        return self._client._router.load(*self._load_call(keys, buffers, start, segments, timeout))

    def load_async(
        self, keys: Sequence[bytes], buffers: Iterable[Any], start: int = 0, *, segments: Segments = (), timeout: float | None = None
    ) -> Future[int]:
        call = self._load_call(keys, buffers, start, segments, timeout)
        return self._client._submit(self._client._router.load, *call)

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
        return self._client._router.store(*call)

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
        return self._client._submit(self._client._router.store, *call)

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
        return gpu._transfer(LOAD, self._chain(keys[: start + len(pages)]), start, pages, deadline)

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
        return gpu._transfer(STORE, self._chain(keys, _milliseconds("ttl", ttl)), start, pages, deadline)

    def expect(self, keys: Sequence[bytes], next_use: float, *, timeout: float | None = None) -> None:
        """Hints to eviction that the chain will be used in `next_use` seconds."""
        client = self._client
        deadline = client._deadline(timeout)
        hinted = self._chain(keys, _milliseconds("next_use", next_use))
        blocks = client._router.lookup(hinted, None, deadline)
        location = hinted.route.location
        for holder in set(location.members[:blocks] if location else ()):
            node = client._cluster.node(holder, deadline)
            with contextlib.suppress(UnavailableError):
                client._cluster.run(node, lambda c: c.expect(hinted), deadline)

    def hold(self, keys: Sequence[bytes], blocks: int, *, timeout: float | None = None) -> Held:
        """Says that the engine's own cache holds the first `blocks` of a chain, and is about to drop the others.

        A full node evicts held blocks first, so save what it lacks before you drop them, with `is_late`. The view needs `began`.
        Raises `UnavailableError`.
        """
        if not 0 <= blocks <= _length(keys) or not keys:
            raise RequestError("option_invalid", "blocks must be 0 to the number of keys, which is at least 1")
        deadline = self._client._deadline(timeout)
        keys = keys if isinstance(keys, Keys) else Keys(keys)
        # The lookup that finds the chain's node is no use.
        located = self.for_request()._chain(keys)
        chain = self._chain(keys, hold={"blocks": blocks})
        response = self._client._router.hold(located, chain, deadline)
        return Held(response["cached"], response["wanted"], response["full"])

    def keep(
        self,
        keys: Sequence[bytes],
        seconds: float,
        attachments: Iterable[str] = (),
        *,
        count_as: str | None = None,
        is_partial: bool = False,
        timeout: float | None = None,
    ) -> str:
        """Keeps a cached chain, and its last attachments of these names, for `seconds` after each load. Returns the prompt's id.

        A refusal raises an `UltraKVError` whose code begins with ``retention_``; the blocks before
        the refused one are kept. Operators see the prompt under the model `count_as`.
        `is_partial` tells a ticket's gateway that more chains follow.
        """
        prompt = {"keep_ms": math.ceil(_seconds("seconds", seconds) * 1000), "partial": is_partial}
        return self._keep(self._chain(keys, b"", **prompt), list(attachments), count_as, timeout).id

    def keep_prefix(
        self,
        keys: Sequence[bytes],
        seconds: float,
        attachments: Iterable[str] = (),
        *,
        reserve: tuple[int, int] | None = None,
        count_as: str | None = None,
        is_partial: bool = False,
        timeout: float | None = None,
    ) -> Kept:
        """As `keep`, but raises only if no block is kept.

        With `reserve`, the bytes of a block's part and of one attachment's window, the chain need not be
        stored yet. Its quota is then set aside for a minute, in which a call without `reserve` must follow.
        """
        prompt = {"keep_ms": math.ceil(_seconds("seconds", seconds) * 1000), "partial": is_partial, "prefix": True, "reserve": reserve}
        return self._keep(self._chain(keys, b"", **prompt), list(attachments), count_as, timeout)

    def release(self, keys: Sequence[bytes], *, count_as: str | None = None, timeout: float | None = None) -> None:
        """Undoes `keep` of the same keys, unless an operator has pinned the prompt. The blocks stay until they are evicted."""
        self._keep(self._chain(keys, keep_ms=0), [], count_as, timeout)

    def _keep(self, chain: Chain, attachments: list[str], count_as: str | None, timeout: float | None) -> Kept:
        cluster = self._client._cluster
        deadline = self._client._deadline(timeout)
        query = {"attachments": attachments, "count_as": count_as or self._model}
        response = cluster.run(cluster.local_node(deadline), lambda connection: connection.keep(chain, query), deadline)
        return Kept(response["id"], response.get("blocks", chain.count), response.get("limit"))

    def _load_call(
        self, keys: Sequence[bytes], buffers: Iterable[Any], start: int, segments: Segments, timeout: float | None
    ) -> tuple[Chain, int, list[memoryview], float]:
        deadline = self._client._deadline(timeout)
        views = _memory.views_of(buffers, start, writable=True)
        if not 0 <= start <= _length(keys) - len(views):
            raise _count_error(keys, views, start)
        chain = self._chain(keys[: start + len(views)])
        if segments and views:
            chain.segments = list(segments)
            shortest = min(map(len, views))
            if not all(0 <= offset < offset + length <= shortest for offset, length in segments):
                raise RequestError("buffer_invalid", "a segment is empty, or not inside every buffer")
        return chain, start, views, deadline

    def _store_call(
        self, keys: Sequence[bytes], buffers: Iterable[Any], start: int, ttl: float | None, next_use: float | None, timeout: float | None
    ) -> tuple[Chain, int, list[memoryview], float]:
        deadline = self._client._deadline(timeout)
        views = _memory.views_of(buffers, start, writable=False)
        if not 0 <= start == _length(keys) - len(views):
            raise _count_error(keys, views, start)
        hints = _milliseconds("ttl", ttl) + _milliseconds("next_use", next_use)
        return self._chain(keys, hints), start, views, deadline


def _length(keys: Sequence[bytes]) -> int:
    try:
        return len(keys)
    except TypeError:
        raise RequestError("key_invalid", "keys must be a sequence of bytes") from None


def _count_error(keys: Sequence[bytes], blocks: Sequence[object], start: int) -> RequestError:
    detail = f"{len(blocks)} buffers do not match {len(keys)} keys with start={start}"
    return RequestError("buffer_count", detail, "pass a buffer for each of keys[start:]")
