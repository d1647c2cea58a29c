"""The scheduler's lookups, under the names that the workers report. A stale name costs only a miss: workers load under their own."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from time import monotonic

from ..client import Namespace
from ..errors import UltraKVError
from ..keys import Keys, Match
from ._health import OUTAGES, Health
from ._messages import Chains, Name, Names, Scope, scoped
from ._parts import Parts
from ._stats import Counters

# As many as the client keeps idle connections to a node.
_THREADS, _BACKGROUND_THREADS = 12, 4
_ADAPTERS_MAX = 4096
_PROBE_BYTES = 16 << 20
_PING = Name("vllm/ping", None, 1)


@dataclass
class Lookup:
    """One request for each chain of each range of heads. A result of `None` is a failure."""

    began: float
    deadline: float
    futures: list[Future[Match | None]] = field(default_factory=list)
    ended: float = 0.0

    def matches(self, seconds: float = 0.0) -> list[Match] | None:
        """`None` if it is still running after `seconds`, and an empty list if it has failed."""
        if wait(self.futures, seconds).not_done:
            return None if monotonic() < self.deadline else []
        matches = [match for future in self.futures if (match := future.result())]
        return matches if len(matches) == len(self.futures) else []


class Lookups:
    def __init__(
        self, parts: Parts, open_cache: Callable[[Name], Namespace], workers: int, timeout: float, health: Health, counters: Counters
    ) -> None:
        self._parts, self._open, self._workers, self._timeout = parts, open_cache, workers, timeout
        self._health, self._counters = health, counters
        self._pool = ThreadPoolExecutor(_THREADS, "ultrakv-lookup")
        # For the lookups that no request waits for.
        self._background = ThreadPoolExecutor(_BACKGROUND_THREADS, "ultrakv-prefetch")
        # By adapter and rank.
        self._names: dict[int, dict[int, Names]] = {}

    def learn(self, names: Names) -> None:
        self._names[names.adapter] = self._names.pop(names.adapter, {}) | {names.rank: names}
        if len(self._names) > _ADAPTERS_MAX:
            del self._names[next(iter(self._names))]

    def forget(self) -> None:
        self._names.clear()

    def has_names(self, adapter: int, step: int) -> bool:
        """Whether all workers have reported the names requested in `step`, or earlier ones."""
        return sum(bool(names.chains) or names.step >= step for names in self._names.get(adapter, {}).values()) >= self._workers

    def ranges(self, adapter: int, scope: Scope) -> Chains:
        """The chains of each distinct range of heads, or none if a worker cannot cache."""
        reports = [names.chains for names in self._names.get(adapter, {}).values()]
        return scoped(dict.fromkeys(chains for ranges in reports for chains in ranges), scope) if all(reports) else ()

    def _new(self) -> Lookup:
        return Lookup(now := monotonic(), now + self._timeout, ended=now)

    def start(self, keys: list[bytes], adapter: int, scope: Scope, count_as: str | None = None, *, prefetch: bool = False) -> Lookup:
        lookup, pool = self._new(), self._background if prefetch else self._pool
        for chains in self.ranges(adapter, scope):
            for name in chains:
                attachments = list(self._parts.attachments) if name is chains[0] else []
                lookup.futures.append(pool.submit(self._match, lookup, name, keys, attachments, count_as, prefetch))
                count_as = None
        return lookup

    def count(self, keys: list[bytes], adapter: int, scope: Scope, count_as: str) -> None:
        """Adds a prompt to the nodes' statistics."""
        for chains in self.ranges(adapter, scope)[:1]:
            self._background.submit(self._match, self._new(), chains[0], keys, [], count_as, False)

    def _match(
        self, lookup: Lookup, name: Name, keys: list[bytes], attachments: list[str], count_as: str | None, prefetch: bool
    ) -> Match | None:
        began, match = monotonic(), None
        try:
            # With less time, a healthy node could time out.
            if (left := lookup.deadline - began) > self._timeout / 2 and not self._health.down.is_open():
                match = self._open(name).match(keys, attachments, prefetch=prefetch, count_as=count_as, timeout=left)
                self._health.looked_up(monotonic() - began)
        except UltraKVError as error:
            self._counters.warn("A lookup in UltraKV failed: %s", error)
            if error.code in OUTAGES:
                self.note_outage(str(error))
        lookup.ended = monotonic()
        self._counters.add(lookups=1, lookup_seconds=lookup.ended - began, lookup_failures=match is None)
        return match

    def note_outage(self, cause: str) -> None:
        self._health.down.trip(cause, lambda: bool(self._open(_PING).match([b"ping"], timeout=self._timeout)))

    def load_probe(self, keys: list[bytes], adapter: int, scope: Scope, tokens: int) -> Callable[[], bool]:
        """A test of whether a load of `tokens` would be quick enough now. It reads the last blocks of one of its chains."""
        ranges = next((names.chains for names in self._names.get(adapter, {}).values()), ())

        def probe() -> bool:
            if not ranges:
                return True
            name, chain = ranges[0][0]._replace(scope=Scope(scope.cache_salt)), Keys(keys)
            cache = self._open(name)
            end = cache.match(chain, timeout=self._timeout).blocks
            count = min(end, max(1, _PROBE_BYTES // name.block_bytes), tokens // self._parts.block_tokens)
            share = count * self._parts.block_tokens / tokens / (len(ranges) * len(ranges[0]))
            seconds = self._health.round_trips() + max(share * self._health.fair_seconds(tokens), self._timeout / 20)
            return cache.load(chain, [bytearray(name.block_bytes) for _ in range(count)], end - count, timeout=seconds) == count

        return probe

    def longest_hit(self, matches: list[Match], local: int, cached: int) -> int:
        """The most blocks, from `local` to `cached`, at whose end every window and state is complete."""
        parts = self._parts
        flags = [(parts.attachments[name], found) for match in matches for name, found in match.attached.items()]
        for end in range(cached, local, -1):
            if all(found.find(0, max(local, parts.first_needed(part, end)), end) < 0 for part, found in flags):
                return end
        return local

    def close(self) -> None:
        for pool in (self._pool, self._background):
            pool.shutdown(cancel_futures=True)
