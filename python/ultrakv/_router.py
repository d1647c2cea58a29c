"""Locates the blocks of a chain, and sends its loads and stores to the nodes that hold them."""

from __future__ import annotations

import logging
import math
import operator
import os
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from time import monotonic
from typing import Any, TypeVar

from . import _memory
from ._batches import batches_of, first_undone, stripes_of
from ._cluster import Cluster, Node
from ._connection import Batch, Connection
from .errors import RequestError, UnavailableError
from .keys import Chain, Checkpoints, DiskPart, Location, Member

logger = logging.getLogger("ultrakv")
T = TypeVar("T")

_TRANSFER_THREADS = 32
# The time limit of a LOCATE grows by `response_timeout` for each multiple of this many keys.
_KEYS_PER_TIMEOUT = 8192
# A node serves a connection on one core, so a large load into a `Client.buffer` uses several.
_LOAD_STRIPES_MAX = min(os.cpu_count() or 1, 4)
# Sending this much costs about as much as checking whether it is cached. Each store of only new blocks doubles it, up to the limit,
# since a client that looks its chains up first gains nothing from the check.
_UNLOCATED_BYTES_MIN = 128 << 10
_UNLOCATED_BYTES_MAX = 8 << 20


class Router:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._located_at = -math.inf
        self._unlocated_bytes = _UNLOCATED_BYTES_MIN

    def create_pool(self) -> None:
        """Before the first call, and again after a fork."""
        self._transfers = ThreadPoolExecutor(_TRANSFER_THREADS, "ultrakv-transfer")

    def close(self) -> None:
        self._transfers.shutdown()

    def _run(self, node: Node | None, chain: Chain, request: Callable[[Connection], T], deadline: float, limit: float | None = None) -> T:
        """As `Cluster.run`. If the node no longer has the chain's handle, the request is repeated with the keys."""

        def attempt(connection: Connection) -> T:
            try:
                return request(connection)
            except BaseException:
                # After a refused STORE, a reset of the connection can overtake the error.
                chain.route.handles.pop(connection.node, None)
                raise

        try:
            return self._cluster.run(node, attempt, deadline, limit)
        except RequestError as error:
            if error.code != "handle_invalid":
                raise
        chain.may_use_handles = False
        return self._cluster.run(node, attempt, deadline, limit)

    def _locate(self, chain: Chain, start: int, deadline: float, query: Mapping[str, Any] | None = None) -> Location:
        cluster = self._cluster
        limit = cluster.response_timeout * (1 + chain.total / _KEYS_PER_TIMEOUT)
        # A node places new chains near the client only if the request arrives on its Unix socket.
        node = cluster.local_node(deadline) or cluster.known_node(chain.part.via)
        location = self._run(node, chain, lambda c: c.locate(chain, start, query), deadline, limit)
        self._located_at = monotonic()
        chain.route.location = location
        return location

    def _location(self, chain: Chain, start: int, end: int, deadline: float) -> Location:
        """The remembered location, if it begins by `start` and has the blocks up to `end` as cached; or else a new one."""
        if not chain.is_reused:
            return self._locate(chain, start, deadline)
        with chain.route.learning(deadline):
            location = chain.route.location
            if location is not None and location.start <= start and end <= location.end:
                return location
            return self._locate(chain, start, deadline)

    def _has_no_choice(self, chain: Chain) -> bool:
        """Whether a transfer can do without LOCATE."""
        return not chain.is_reused and self._knows_only_node()

    def _knows_only_node(self) -> bool:
        """One LOCATE each second is enough to notice other nodes."""
        return self._cluster.is_single_node and monotonic() < self._located_at + 1

    def _transfer(self, request: Callable[[Connection, Chain, Batch], None], chain: Chain, batches: list[Batch], deadline: float) -> None:
        """Runs the batches in parallel, and waits for all of them. If a batch's node fails, another one gets the rest."""

        def run(batch: Batch) -> None:
            def resume(connection: Connection) -> None:
                if batch.done < len(batch.views):
                    request(connection, chain, batch)

            node = None if batch.member is None else self._cluster.node(batch.member, deadline)
            self._run(node, chain, resume, deadline)

        futures = []
        try:
            for batch in batches[1:]:
                futures.append(self._transfers.submit(run, batch))
            if batches:
                run(batches[0])
        finally:
            if futures:
                wait(futures)
        for future in futures:
            future.result()

    def match(self, chain: Chain, names: list[str], prefetch: bool, count_as: str | None, deadline: float, start: int = 0) -> Checkpoints:
        # Without a handle to fill, the node hashes the keys only up to the first missing block.
        chain.needs_handle = chain.is_reused
        cluster = self._cluster
        locations = []
        query = {"attachments": names, "prefetch": prefetch}
        if chain.count:
            # Only a node on this machine gains by fetching from the holder.
            is_near = prefetch and cluster.local_node(deadline) is not None
            found = self._locate(chain, start, deadline, query | {"prefetch": is_near, "count_as": count_as})
            locations.append(found)
            holder = found.members[found.end - start - 1]
            # The holder knows its latest attachments before the directory does, and has the disk to read from.
            must_prefetch = prefetch and not is_near
            needs_holder = must_prefetch if holder.id == found.source else bool(names) or prefetch
            holders = [holder] if found.end > start and needs_holder else []
            if "disk" in chain.prompt:
                holders += [it for it in self._other_disks(found) if it not in holders]
            for member in holders:
                node = cluster.node(member, deadline)
                locations.append(self._run(node, chain, lambda c: c.locate(chain, start, query), deadline, cluster.response_timeout))
        blocks = min(locations[0].end, chain.count) if locations else 0
        attached = dict.fromkeys(names, bytes(blocks))
        tails = bytes(len(chain.tails.keys) if chain.tails else 0)
        for location in locations:
            count = location.end - start
            if cached_tails := location.attached[len(names) * count :]:
                tails = bytes(map(operator.or_, tails, cached_tails))
            for at, name in enumerate(names):
                flags = (bytes(start) + location.attached[at * count : (at + 1) * count]).ljust(blocks, b"\0")
                attached[name] = bytes(map(operator.or_, attached[name], flags))
        # One node may have responded twice.
        disks = {location.source: location.disk for location in locations}.values()
        disk = DiskPart(max((it.wait_seconds for it in disks), default=0.0), tuple(run for it in disks for run in it.runs))
        return Checkpoints(blocks, attached, tails, disk)

    def _other_disks(self, location: Location) -> list[Member]:
        """The holders, besides the node that responded, that may have a disk tier."""
        holders = dict.fromkeys(location.members[: location.end - location.start])
        others = [(it, self._cluster.known_node(it.id)) for it in holders if it.id != location.source]
        return [member for member, node in others if node is None or node.may_have_disk]

    def hold(self, located: Chain, chain: Chain, deadline: float) -> Any:
        """Goes to the node that has the end of the chain, or should get it."""
        node = None
        if not self._knows_only_node():
            located.needs_handle = False
            node = self._cluster.node(self._locate(located, 0, deadline).members[-1], deadline)
        return self._cluster.run(node, lambda connection: connection.hold(chain), deadline)

    def lookup(self, chain: Chain, count_as: str | None, deadline: float) -> int:
        try:
            return self.match(chain, [], False, count_as, deadline).blocks
        except UnavailableError as error:
            logger.debug("treated as a miss: %s", error)
            return 0

    def load(self, chain: Chain, start: int, views: list[memoryview], deadline: float) -> int:
        if not views:
            return 0
        batches = []
        end = start
        try:
            if self._has_no_choice(chain):
                batches = [Batch(None, range(start, chain.count), views)]
                end = chain.count
            else:
                location = self._location(chain, start, chain.count, deadline)
                end = min(location.end, chain.count)
                batches = batches_of(location, start, views[: end - start])
            batches = [stripe for batch in batches for stripe in stripes_of(batch, _LOAD_STRIPES_MAX // len(batches))]
            self._transfer(Connection.load, chain, batches, deadline)
        except UnavailableError as error:
            logger.debug("treated as a miss: %s", error)
        loaded = first_undone(batches, end)
        if loaded < end:
            # A block was not where it was located, so the next call must locate again.
            chain.route.location = None
        return loaded - start

    def _may_store_unlocated(self, chain: Chain, views: list[memoryview], deadline: float) -> bool:
        """Whether sending all blocks is cheaper than first asking which are cached."""
        # The writers of all parts must start at the same block.
        if not self._has_no_choice(chain) or chain.part.parts > 1:
            return False
        if sum(map(len, views)) <= self._unlocated_bytes:
            return True
        # Blocks in shared memory do not travel on the socket.
        return self._cluster.local_node(deadline) is not None and _memory.is_shared(views[0])

    def store(self, chain: Chain, start: int, views: list[memoryview], deadline: float) -> int:
        if not views:
            return 0
        first = start
        if self._may_store_unlocated(chain, views, deadline):
            batches = [Batch(None, range(start, chain.count), views)]
        else:
            location = self._location(chain, start, 0, deadline)
            # One batch, so that no block precedes its parent.
            first = start if chain.attachment else max(start, location.end)
            batches = batches_of(location, first, views[first - start :])
        self._transfer(Connection.store, chain, batches, deadline)
        had_cached = first > start or any(batch.had_cached for batch in batches)
        self._unlocated_bytes = _UNLOCATED_BYTES_MIN if had_cached else min(2 * self._unlocated_bytes, _UNLOCATED_BYTES_MAX)
        return first_undone(batches, chain.count) - start
