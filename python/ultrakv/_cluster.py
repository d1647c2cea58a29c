"""The nodes of a cluster: discovery, connection pools and failover."""

from __future__ import annotations

import contextlib
import functools
import ipaddress
import logging
import socket
import ssl
import struct
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from time import monotonic
from typing import TypeVar
from urllib.parse import urlsplit

from . import _local
from ._connection import CLOSED, Connection, Hello, NodeTooOldError
from ._stream import ProtocolError
from .errors import AuthenticationError, RequestError, UltraKVError, UnavailableError
from .keys import Member

logger = logging.getLogger("ultrakv")
T = TypeVar("T")

_IDLE_CONNECTIONS_MAX = 16
# A node that is down is probed until no call has needed it for this long.
_PROBE_SECONDS = 10.0
# How long a call waits for a probe when every node has timed out.
_RECOVERY_SECONDS = 0.05
# The exceptions that a failed connection or a malformed response raises.
FAILURES = (OSError, ValueError, LookupError, TypeError, struct.error)


@functools.lru_cache(1024)
def _parse_address(address: str) -> tuple[str, int] | None:
    try:
        parts = urlsplit(f"//{address}")
        host = parts.hostname
        port = parts.port
    except ValueError:
        return None
    return (host, port) if host and port and host not in ("0.0.0.0", "::") else None


class Node:
    """An address, its idle connections, and whether it responds."""

    def __init__(self, host: str, port: int, node_id: str | None = None) -> None:
        self.address = (host, port)
        self.id = node_id
        # An address from a URL, which is trusted to lead to any node.
        self.is_seed = node_id is None
        # Whether its Unix socket is reachable; `None` until that is known.
        self.is_local: bool | None = None
        # True until a connection shows otherwise.
        self.may_have_disk = True
        self.idle: list[Connection] = []
        self.reset()

    def reset(self) -> None:
        self.close_idle()
        # Reentrant, because the garbage collector can close a client at any point.
        self.lock = threading.RLock()
        self.failure: UnavailableError | None = None
        self.probing = False
        self.needed_at = 0.0

    def close_idle(self) -> None:
        idle = self.idle
        self.idle = []
        for connection in idle:
            connection.close()

    def take(self, hello: bytes) -> Connection | None:
        with self.lock:
            # A connection that stays idle must not keep freed memory mapped. The last one is taken, and unregisters it.
            for stale in [other for other in self.idle if other.hello != hello or (other is not self.idle[-1] and other.freed_regions())]:
                self.idle.remove(stale)
                stale.close()
            return self.idle.pop() if self.idle else None


class Cluster:
    """Runs requests on nodes. A node that fails is skipped until a probe succeeds."""

    def __init__(
        self, seeds: list[tuple[str, int]], hello: Hello, tls: ssl.SSLContext | None, transport: str, response_timeout: float
    ) -> None:
        self._seeds = [Node(*seed) for seed in seeds]
        self._peers: dict[str, Node] = {}
        self._connections: weakref.WeakSet[Connection] = weakref.WeakSet()
        self._connections_lock = threading.Lock()
        # The member that responded on a socket path that another advertised: each machine's node can have the same path.
        self._neighbour: str | None = None
        self._fallback = _local.Fallback()
        self.hello = hello
        self._tls = tls
        self._transport = transport
        self.response_timeout = response_timeout
        self._closed = threading.Event()
        self._recovered = threading.Event()

    def _nodes(self) -> list[Node]:
        return [*self._seeds, *self._peers.copy().values()]

    def _may_be_local(self, node: Node) -> bool:
        return (node.id is not None and node.id == self._neighbour) or _local.is_this_machine(node.address[0])

    @property
    def is_single_node(self) -> bool:
        return len(self._seeds) == 1 and not self._peers

    def close(self) -> None:
        self._closed.set()
        for node in self._nodes():
            with node.lock:
                node.close_idle()

    def close_holding(self) -> None:
        """Closes the connections that have marks. One that is in use closes when its request ends."""
        # A WeakSet cannot be read while another thread adds to it.
        with self._connections_lock:
            connections = list(self._connections)
        for connection in connections:
            connection.must_close = connection.has_marks
        for node in self._nodes():
            with node.lock:
                for connection in [idle for idle in node.idle if idle.must_close]:
                    node.idle.remove(connection)
                    connection.close()

    def reset_after_fork(self) -> None:
        """Drops the parent's connections, locks and probes."""
        self._closed = threading.Event()
        self._recovered = threading.Event()
        self._connections_lock = threading.Lock()
        self._fallback.reset_search()
        # Also those in use: a node must see them end when the parent dies.
        for connection in self._connections:
            connection.close()
        for node in self._nodes():
            node.reset()

    def local_node(self, deadline: float) -> Node | None:
        """A node that is up and on this machine, from the URLs if possible."""
        if self._transport == "tcp":
            return None
        if not any(seed.id for seed in self._seeds):
            self.run(None, lambda _: None, deadline)
        for node in self._nodes():
            if node.is_local is None and self._is_up(node):
                if self._may_be_local(node):
                    self.run_on(node, lambda _: None, deadline)
                else:
                    node.is_local = False
            if node.is_local and self._is_up(node):
                self._fallback.end()
                return node
        if self._transport == "auto":
            self._fallback.begin(self._search_local)
        return None

    def _search_local(self, reason: str) -> None:
        """Reports the fall-back, and looks for a node that has started on this machine since, perhaps at a new address."""
        for node in filter(self._is_up, self._nodes()):
            deadline = monotonic() + self.response_timeout
            with contextlib.suppress(UltraKVError, *FAILURES):
                tcp = Connection(self._dial(node, deadline), self.hello.with_fallback(reason), deadline)
                with contextlib.closing(tcp):
                    self._learn(tcp.members)
                    if local := self._connect_locally(tcp, deadline):
                        local.close()
                        self._note_neighbour(local.node)
                return

    def _note_neighbour(self, node_id: str) -> None:
        """Has the next call try this member on the Unix socket."""
        self._neighbour = node_id
        for node in self._nodes():
            if node.id == node_id and not node.is_local:
                with node.lock:
                    node.close_idle()
                    node.is_local = None

    def node(self, member: Member, deadline: float) -> Node | None:
        """The node to use for a member, or `None` if it has no usable address."""
        for seed in self._seeds:
            if seed.id is None and seed.failure is None:
                with contextlib.suppress(UnavailableError):
                    self._run(seed, lambda _: None, deadline, None)
            if seed.id == member.id:
                return seed
        return self._peer(member)

    def known_node(self, node_id: str | None) -> Node | None:
        return next((node for node in self._nodes() if node.id == node_id), None) if node_id else None

    def _peer(self, member: Member) -> Node | None:
        address = _parse_address(member.address)
        if address is None:
            return None
        peer = self._peers.get(member.id)
        if peer is None or peer.address != address:
            peer = Node(*address, member.id)
            self._peers[member.id] = peer
        return peer

    def _learn(self, members: list[Member]) -> None:
        listed = {member.id for member in members}
        for node_id, peer in self._peers.copy().items():
            if node_id not in listed and peer.failure is not None:
                self._peers.pop(node_id, None)
        for member in members:
            if all(seed.id != member.id for seed in self._seeds):
                self._peer(member)

    def _dial(self, node: Node, deadline: float) -> socket.socket:
        sock = socket.create_connection(node.address, max(deadline - monotonic(), 1e-3))
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self._tls is None:
            return sock
        try:
            sock.settimeout(max(deadline - monotonic(), 1e-3))
            return self._tls.wrap_socket(sock, server_hostname=node.address[0])
        except ssl.SSLCertVerificationError as error:
            if not node.is_seed:
                raise
            hint = "pass the node's certificate authority as `ca`"
            raise AuthenticationError("tls_untrusted", str(error), hint) from None

    def _connect_locally(self, tcp: Connection, deadline: float) -> Connection | None:
        """A connection to the Unix socket that a node advertises, where any node may respond."""
        if not tcp.local:
            return None
        try:
            host = tcp.stream.socket.getpeername()[0]
            is_own_host = host == tcp.stream.socket.getsockname()[0] or ipaddress.ip_address(host).is_loopback
            # A path can be on a volume that containers share.
            if not (is_own_host or tcp.local.startswith("/")):
                return None
            local = Connection(_local.connect(tcp.local, deadline, is_own_host=is_own_host), self.hello.body(), deadline)
        except (UltraKVError, *FAILURES) as error:
            self._fallback.record(tcp.local, error)
            return None
        self._fallback.record(tcp.local, None)
        return local

    def _upgrade(self, node: Node, tcp: Connection, deadline: float) -> Connection | None:
        """A connection to the node on its Unix socket, if it is on this machine."""
        local = self._connect_locally(tcp, deadline)
        if local is None or local.node == tcp.node:
            return local
        self._note_neighbour(local.node)
        # A URL stands for any member, and behind a load balancer each connection would lead to another.
        if node.is_seed and any(member.id == local.node for member in tcp.members):
            return local
        local.close()
        return None

    def _connect(self, node: Node, deadline: float) -> Connection:
        # TCP always comes first: the token goes only to a Unix socket that a live
        # node has just advertised, never to a process that took over a dead node's path.
        deadline = min(deadline, monotonic() + self.response_timeout)
        tcp = Connection(self._dial(node, deadline), self.hello.body(reread=True), deadline)
        if not node.is_seed and tcp.node != node.id:
            tcp.close()
            raise ProtocolError("the address leads to another node")
        local = None if self._transport == "tcp" else self._upgrade(node, tcp, deadline)
        if node.id != (local or tcp).node:
            with node.lock:
                node.id = (local or tcp).node
                node.close_idle()
        self._learn(tcp.members)
        node.is_local = local is not None
        node.may_have_disk = (local or tcp).has_disk
        with self._connections_lock:
            self._connections.add(local or tcp)
        if local is None and self._transport != "local":
            return tcp
        tcp.close()
        if local is not None:
            return local
        detail = "the node has no Unix socket on this machine"
        if monotonic() > deadline:
            raise TimeoutError("timed out")
        if node.is_seed:
            raise RequestError("local_unavailable", detail, 'use transport="auto"')
        raise ProtocolError(detail)

    def connect_to_gpu(self, gpu: str, deadline: float) -> Connection | None:
        """A new connection, on its Unix socket, to a node that uses this GPU."""
        tried: list[Node] = []
        # Each connection may reveal more nodes.
        while node := next((node for node in self._nodes() if node not in tried), None):
            tried.append(node)
            if not (node.is_seed or self._may_be_local(node)) or not self._is_up(node):
                continue
            try:
                connection = self._connect(node, deadline)
            except AuthenticationError:
                raise
            except UltraKVError:
                continue
            except FAILURES as error:
                self._mark_down(node, error)
                continue
            if gpu in connection.gpus:
                return connection
            connection.close()
        return None

    def may_miss_local_node(self) -> bool:
        """Whether all nodes are down, or one that may be on this machine."""
        nodes = self._nodes()
        down = [node for node in nodes if node.failure is not None]
        return len(down) == len(nodes) or any(map(self._may_be_local, down))

    def _use(self, node: Node, connection: Connection, request: Callable[[Connection], T], deadline: float, limit: float | None) -> T:
        if limit is not None:
            deadline = min(deadline, monotonic() + limit)
        connection.stream.deadline = deadline
        try:
            connection.unregister_freed()
            result = request(connection)
        except BaseException:
            connection.close()
            raise
        with node.lock:
            node.failure = None
            is_wanted = connection.node == node.id and not self._closed.is_set() and not connection.must_close
            # A TCP connection that was in use while the Unix socket was found must not outlast that.
            is_wanted = is_wanted and connection.is_local == node.is_local
            if is_wanted and len(node.idle) < _IDLE_CONNECTIONS_MAX:
                node.idle.append(connection)
            else:
                connection.close()
        return result

    def should_reconnect(self, idle: Connection, error: BaseException) -> bool:
        """Whether a request that failed on an idle connection may succeed on a new one."""
        # The node may have restarted or closed the connection, or its token may have been replaced.
        return isinstance(error, CLOSED) or (isinstance(error, AuthenticationError) and idle.hello != self.hello.body(reread=True))

    def _run(self, node: Node, request: Callable[[Connection], T], deadline: float, limit: float | None) -> T:
        if monotonic() >= deadline:
            raise UnavailableError("timeout", "the call's timeout has passed")
        try:
            idle = node.take(self.hello.body())
            if idle is not None:
                try:
                    return self._use(node, idle, request, deadline, limit)
                except Exception as error:
                    if not self.should_reconnect(idle, error):
                        raise
            connection = self._connect(node, deadline)
            return self._use(node, connection, request, deadline, limit)
        except UltraKVError as error:
            if node.is_seed or error.code != "address_refused":
                raise
            raise self._mark_down(node, error) from None
        except FAILURES as error:
            raise self._mark_down(node, error) from None

    def _mark_down(self, node: Node, error: Exception) -> UnavailableError:
        code = "timeout" if isinstance(error, TimeoutError) else "node_too_old" if isinstance(error, NodeTooOldError) else "unreachable"
        detail = f"node {node.address[0]}:{node.address[1]}: {error}"
        if node.failure is None:
            logger.warning("%s", detail)
        with node.lock:
            # Never raised: its traceback would keep the caller's buffers alive.
            node.failure = UnavailableError(code, detail)
            node.close_idle()
        if not node.probing:
            self._is_up(node)
        return UnavailableError(code, detail)

    def _is_up(self, node: Node) -> bool:
        """Whether to use the node. If not, it is probed in the background."""
        if node.failure is None:
            return True
        with node.lock:
            node.needed_at = monotonic()
            was_probing = node.probing
            node.probing = True
        if not was_probing:
            threading.Thread(target=self._probe, args=(node,), name="ultrakv-probe", daemon=True).start()
        return False

    def _probe(self, node: Node) -> None:
        pause = 0.05
        try:
            while monotonic() < node.needed_at + _PROBE_SECONDS:
                try:
                    self._run(node, lambda _: None, monotonic() + _PROBE_SECONDS, None)
                except UnavailableError:
                    if self._closed.wait(pause):
                        return
                    pause = min(2 * pause, 1.0)
                    continue
                except UltraKVError:  # It responds; the next call reports the error.
                    node.failure = None
                self._recovered.set()
                return
        finally:
            node.probing = False

    def _candidates(self, preferred: Node | None) -> Iterator[Node]:
        if preferred is not None and self._is_up(preferred):
            yield preferred
        self._recovered.clear()
        nodes = self._nodes()
        down = []
        for node in nodes:
            if not self._is_up(node):
                down.append(node)
            elif node is not preferred:
                yield node
        if len(down) < len(nodes):
            return
        # As a last resort, try the nodes whose failure took no time.
        for node in down:
            failure = node.failure
            if failure is None or failure.code != "timeout":
                yield node
        if any(node.failure and node.failure.code == "timeout" for node in down):
            self._recovered.wait(_RECOVERY_SECONDS)
            yield from (node for node in down if node.failure is None)

    def run_on(self, node: Node | None, request: Callable[[Connection], T], deadline: float, limit: float | None = None) -> T | None:
        """Runs a request on this node only; `None` if it is unavailable."""
        if node is not None and self._is_up(node):
            with contextlib.suppress(UnavailableError):
                return self._run(node, request, deadline, limit)
        return None

    def run(self, preferred: Node | None, request: Callable[[Connection], T], deadline: float, limit: float | None = None) -> T:
        """Runs a request on the preferred node, or else on any other.

        `limit` bounds each attempt, so that a silent node leaves time for the next.
        """
        problem = (self._seeds[0].failure or UnavailableError("unreachable", "")).args
        for node in self._candidates(preferred):
            try:
                return self._run(node, request, deadline, limit)
            except UnavailableError as error:
                # Rates and quotas hold for the whole cluster.
                if error.status in (429, 504, 507) or monotonic() >= deadline:
                    raise
                problem = error.args
        raise UnavailableError(*problem)


def parse_urls(urls: Sequence[str]) -> tuple[list[tuple[str, int]], bool]:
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
