"""The scheduler's lookups, which run on background threads."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from time import monotonic
from typing import NamedTuple

from ..client import Namespace
from ..errors import UltraKVError
from ..keys import Checkpoints, Keys, Tails
from ._breaker import OUTAGES
from ._catalog import Catalog
from ._components import Components
from ._costs import Costs
from ._disk import DiskTime, in_memory, read_seconds
from ._health import Health
from ._names import Division, Name, Scope
from ._stats import Counters

# Together, as many as the client keeps idle connections to a node.
_THREADS = 12
_BACKGROUND_THREADS = 4
_PROBE_BYTES = 16 << 20
PING = Name("vllm/ping", None, 1)

OpenCache = Callable[[Name, Scope], Namespace]


class Query(NamedTuple):
    keys: Keys
    adapter: int
    scope: Scope
    division: Division | None
    # The divisions to search if that one lacks blocks.
    others: tuple[Division, ...] = ()
    # The model under which the nodes count the result.
    count_as: str | None = None
    prefetch: bool = False
    tails: Tails | None = None
    # The one lookup of a request that counts as a use of its checkpoint.
    is_turn: bool = False
    # Whether its result decides on a load, which needs the time of the disks.
    is_for_load: bool = False


class Hit(NamedTuple):
    # Every window and state is complete at this position, in blocks. A tail adds a fraction.
    end: float
    # The blocks that all chains have.
    cached: int
    division: Division | None
    # `None` if all that it needs is in memory.
    disk: DiskTime | None = None


class Lookup:
    """The requests of one query, which are usually just one."""

    def __init__(self, query: Query, timeout: float) -> None:
        self.query = query
        self.began = monotonic()
        self.ended = self.began
        self.deadline = self.began + timeout
        # A result for each chain of each division. `None` is a failure, or has not arrived.
        self.matches: dict[Division | None, list[Checkpoints | None]] = {}
        self._running = 0
        self._idle = threading.Condition()

    def add_requests(self, count: int) -> None:
        with self._idle:
            self._running += count

    def end_request(self) -> None:
        with self._idle:
            self._running -= 1
            self.ended = monotonic()
            self._idle.notify_all()

    def is_done(self, wait_seconds: float = 0.0) -> bool:
        if self._running and wait_seconds > 0:
            with self._idle:
                self._idle.wait_for(lambda: not self._running, wait_seconds)
        return not self._running or monotonic() >= self.deadline

    def complete(self, division: Division | None) -> list[Checkpoints]:
        """The results of all chains of a division, or none if one is lacking."""
        matches = self.matches.get(division, [])
        return [match for match in matches if match] if all(matches) else []

    def cached(self, division: Division | None) -> int:
        return min((match.blocks for match in self.complete(division)), default=0)


class Lookups:
    def __init__(
        self,
        components: Components,
        catalog: Catalog,
        open_cache: OpenCache,
        timeout: float,
        costs: Costs,
        health: Health,
        counters: Counters,
    ) -> None:
        self._components = components
        self._catalog = catalog
        self._open = open_cache
        self._timeout = timeout
        self._costs = costs
        self._health = health
        self._counters = counters
        self._pool = ThreadPoolExecutor(_THREADS, "ultrakv-lookup")
        # For the lookups that no request waits for.
        self._background = ThreadPoolExecutor(_BACKGROUND_THREADS, "ultrakv-prefetch")

    def start(self, query: Query, *, is_awaited: bool) -> Lookup:
        lookup = Lookup(query, self._timeout)
        chains = self._catalog.chains(query.adapter, query.division)
        lookup.matches[query.division] = [None] * len(chains)
        lookup.add_requests(len(chains))
        pool = self._pool if is_awaited else self._background
        for at, name in enumerate(chains):
            pool.submit(self._match_chain, lookup, at, name)
        return lookup

    def _match_chain(self, lookup: Lookup, at: int, name: Name) -> None:
        query = lookup.query
        began = monotonic()
        match = None
        try:
            # With less time, a healthy node could time out.
            if lookup.deadline - began > self._timeout / 2 and not self._health.down.is_open():
                match = self._match(lookup, name, None if at else query.count_as)
                self._costs.looked_up(monotonic() - began)
                lookup.matches[query.division][at] = match
            if at == 0 and match and not _is_whole(match, len(query.keys)):
                lookup.add_requests(len(query.others))
                for division in query.others:
                    self._pool.submit(self._search, lookup, division)
        except UltraKVError as error:
            self._counters.warn("A lookup in UltraKV failed: %s", error)
            if error.code in OUTAGES:
                self.note_outage(str(error))
        finally:
            seconds = monotonic() - began
            self._counters.add(lookups=1, lookup_seconds=seconds, lookup_failures=match is None)
            lookup.end_request()

    def _match(self, lookup: Lookup, name: Name, count_as: str | None = None) -> Checkpoints:
        query = lookup.query
        attachments = self._components.attachment_names(name.variants)
        tails = query.tails
        if tails:
            tails = tails._replace(attachments=self._components.tail_names(name.variants))
        return self._open(name, query.scope).find_checkpoints(
            query.keys,
            attachments,
            spans=self._components.spans(attachments.values()) if query.is_turn else (),
            tails=tails if tails and tails.attachments else None,
            disk=query.is_for_load,
            prefetch=query.prefetch,
            count_as=count_as,
            timeout=max(lookup.deadline - monotonic(), self._timeout / 2),
        )

    def _search(self, lookup: Lookup, division: Division) -> None:
        """Looks in another division. Its first block shows whether the other keys are needed."""
        query = lookup.query
        try:
            chains = self._catalog.chains(query.adapter, division)
            if not chains or monotonic() > lookup.deadline:
                return
            first = self._open(chains[0], Scope(query.scope.cache_salt))
            # The lookup in the own division reports faults.
            with contextlib.suppress(UltraKVError):
                if first.match([query.keys[0]], timeout=self._timeout).blocks:
                    lookup.matches[division] = [self._match(lookup, name) for name in chains]
        finally:
            lookup.end_request()

    def longest_hit(self, lookup: Lookup, local: int, last: int, *, with_disk: bool = True) -> Hit:
        """The hit that ends latest, from block `local` to `last`. The own division wins a tie."""
        hits = []
        for division in list(lookup.matches):
            matches = lookup.complete(division)
            if not with_disk:
                matches = [in_memory(match, local) for match in matches]
            hits.append(self._hit(lookup, division, matches, local, last))
        return max(hits, key=lambda hit: hit.end)

    def _hit(
        self,
        lookup: Lookup,
        division: Division | None,
        matches: list[Checkpoints],
        local: int,
        last: int,
    ) -> Hit:
        components = self._components
        blocks = min((match.blocks for match in matches), default=0)
        cached = min(blocks - components.dropped, last)
        attached = [pair for match in matches for pair in match.attached.items()]

        def is_complete(name: str, flags: bytes, end: int) -> bool:
            needed = self._needed(name, local, end)
            return flags.find(0, needed.start, needed.stop) < 0

        tails = lookup.query.tails
        number = _last_tail(tails, matches, cached)
        tail = components.tail_position(tails, number) if tails and number >= 0 else 0
        for end in range(cached, int(max(local, tail)), -1):
            if all(is_complete(name, flags, end) for name, flags in attached):
                return Hit(end, cached, division, self._disk_time(lookup, matches, local, end))
        if tail <= local:
            return Hit(local, cached, division)
        disk = self._disk_time(lookup, matches, local, int(tail), tail=number)
        return Hit(tail, cached, division, disk)

    def _needed(self, name: str, local: int, end: int) -> range:
        """The blocks whose attachments of this name a load from `local` to `end` needs."""
        first = self._components.first_needed(self._components.attachment_of(name), end)
        return range(max(local, first), end)

    def _disk_time(
        self,
        lookup: Lookup,
        matches: list[Checkpoints],
        local: int,
        end: int,
        tail: int | None = None,
    ) -> DiskTime | None:
        """That of the blocks `local` to `end`, with their checkpoint or the tail of this number."""
        seconds = 0.0
        for match in matches:
            if not match.disk.runs:
                continue
            if tail is None:
                checkpoint = [
                    *(self._needed(name, local, end) for name in match.attached),
                    range(0),
                ]
            else:
                checkpoint = [*(range(0) for _ in match.attached), range(tail, tail + 1)]
            seconds += read_seconds(match, [range(local, end), *checkpoint])
        if not seconds:
            return None
        return DiskTime(lookup.ended + max(it.disk.wait_seconds for it in matches), seconds)

    def note_outage(self, cause: str) -> None:
        ping = self._open(PING, Scope())
        self._health.down.trip(cause, lambda: bool(ping.match([b"ping"], timeout=self._timeout)))

    def note_late_load(self, query: Query, start: int) -> None:
        """Pauses loads until the last blocks of this one can be read as quickly as computed."""
        chains = self._catalog.chains(query.adapter, query.division)
        blocks = len(query.keys) - start

        def probe() -> bool:
            if not chains:
                return True
            size = chains[0].part_bytes
            cache = self._open(chains[0], Scope(query.scope.cache_salt))
            end = cache.match(query.keys, timeout=self._timeout).blocks
            count = min(end, blocks, max(1, _PROBE_BYTES // size))
            share = count * size / self._components.hit_bytes(start, start + blocks)
            prefill = share * self._costs.prefill_seconds(start, start + blocks)
            seconds = self._costs.round_trips() + max(prefill, self._timeout / 20)
            buffers = [bytearray(size) for _ in range(count)]
            return cache.load(query.keys, buffers, end - count, timeout=seconds) == count

        tokens = blocks * self._components.block_tokens
        self._health.slow.trip(f"a load of {tokens} tokens ran out of time", probe)

    def close(self) -> None:
        self._background.shutdown(cancel_futures=True)
        self._pool.shutdown(cancel_futures=True)


def _last_tail(tails: Tails | None, matches: list[Checkpoints], cached: int) -> int:
    """The number of the last tail that all chains have, or -1."""
    flags = [match.tails for match in matches if match.attached]
    if tails is None or not flags:
        return -1
    number = max(0, cached + 1 - tails.after) * tails.each
    while (number := flags[0].rfind(1, 0, number)) >= 0:
        if all(others[number : number + 1] == b"\1" for others in flags):
            break
    return number


def _is_whole(match: Checkpoints, blocks: int) -> bool:
    has_last = all(flags[-1:] == b"\1" for flags in match.attached.values())
    return match.blocks == blocks and (has_last or match.tails[-1:] == b"\1")
