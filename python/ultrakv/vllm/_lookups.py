"""The scheduler's lookups, under the names that the workers report. A stale name costs only a miss: workers load under their own."""

from __future__ import annotations

import logging
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass
from time import monotonic

from ..client import Namespace
from ..errors import UltraKVError
from ..keys import Match
from ._messages import Name, Names
from ._parts import Parts
from ._stats import Counters

logger = logging.getLogger("vllm.ultrakv")

_THREADS = 8
_ADAPTERS_MAX = 4096


@dataclass
class Lookup:
    """One request for each chain of each shard. A result of `None` is a failure."""

    futures: list[Future[Match | None]]
    deadline: float

    def matches(self, seconds: float) -> list[Match] | None:
        """`None` if it is still running after `seconds`, and an empty list if it has failed."""
        if wait(self.futures, seconds).not_done:
            return None if monotonic() < self.deadline else []
        matches = [match for future in self.futures if (match := future.result())]
        return matches if len(matches) == len(self.futures) else []


class Lookups:
    def __init__(self, parts: Parts, open_cache: Callable[[Name], Namespace], workers: int, timeout: float, counters: Counters) -> None:
        self._parts, self._open, self._workers, self._timeout, self._counters = parts, open_cache, workers, timeout, counters
        self._pool = ThreadPoolExecutor(_THREADS, "ultrakv-lookup")
        # By adapter and rank.
        self._names: dict[int, dict[int, Names]] = {}

    def learn(self, names: Names) -> None:
        self._names[names.adapter] = self._names.pop(names.adapter, {}) | {names.rank: names}
        if len(self._names) > _ADAPTERS_MAX:
            del self._names[next(iter(self._names))]

    def forget(self) -> None:
        self._names.clear()

    def start(self, keys: list[bytes], adapter: int, names_step: int, count_as: str | None) -> Lookup | None:
        """`None` until the workers have reported the names requested in `names_step`. A lookup that is not counted is a prefetch."""
        reports = self._names.get(adapter, {}).values()
        if sum(bool(names.chains) or names.step >= names_step for names in reports) < self._workers:
            return None
        lookup, is_prefetch = Lookup([], monotonic() + self._timeout), count_as is None
        if all(names.chains for names in reports):
            for chains in {names.chains for names in reports}:
                for name in chains:
                    attachments = list(self._parts.attachments) if name is chains[0] else []
                    lookup.futures.append(self._pool.submit(self._match, name, keys, attachments, is_prefetch, count_as, lookup.deadline))
                    count_as = None
        return lookup

    def _match(
        self, name: Name, keys: list[bytes], attachments: list[str], is_prefetch: bool, count_as: str | None, deadline: float
    ) -> Match | None:
        began, match = monotonic(), None
        try:
            if began < deadline:
                match = self._open(name).match(keys, attachments, prefetch=is_prefetch, count_as=count_as, timeout=deadline - began)
        except UltraKVError as error:
            logger.warning("A lookup in UltraKV failed: %s", error)
        self._counters.add(lookups=1, lookup_seconds=monotonic() - began, lookup_failures=match is None)
        return match

    def longest_hit(self, matches: list[Match], local: int, cached: int) -> int:
        """The most blocks, from `local` to `cached`, at whose end every window and state is complete."""
        parts = self._parts
        flags = [(parts.attachments[name], found) for match in matches for name, found in match.attached.items()]
        for end in range(cached, local, -1):
            if all(found.find(0, max(local, parts.first_needed(part, end)), end) < 0 for part, found in flags):
                return end
        return local

    def close(self) -> None:
        self._pool.shutdown(cancel_futures=True)
