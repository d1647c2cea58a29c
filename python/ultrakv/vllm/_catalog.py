"""The names that the workers have reported, from which the scheduler derives the chains to use.

A stale name costs only a miss, because workers load and save under their own.
"""

from __future__ import annotations

import itertools
import math
from time import monotonic

from ._messages import Names
from ._names import Division, Name, Site, chains_by_range, parts_within

_ADAPTERS_MAX = 4096
# Most fleets have one parallel size, so only a sample of the lookups searches all other
# divisions: a burst, and then one in each interval.
_SEARCH_BURST = 4
_SEARCH_INTERVAL_SECONDS = 1.0
# A division that had the longest hit is searched by every lookup for this long.
_USEFUL_SECONDS = 600.0


class Catalog:
    def __init__(self, workers: int) -> None:
        self._workers = workers
        # By adapter and rank.
        self._names: dict[int, dict[int, Names]] = {}
        # The division in which the engine stores, once all workers have reported.
        self.own: Division | None = None
        # The node at which workers without a local one agree where to store.
        self.via: str | None = None
        # How each worker reaches the cluster, once all have reported.
        self.sites: list[Site] = []
        self._others: list[Division] = []
        self._useful_until: dict[Division, float] = {}
        self._search_at = -math.inf

    def learn(self, names: Names) -> None:
        by_rank = self._names.pop(names.adapter, {})
        before = by_rank.get(names.rank)
        # A new dict, because other threads read the old one.
        by_rank = by_rank | {names.rank: names}
        self._names[names.adapter] = by_rank
        if len(self._names) > _ADAPTERS_MAX:
            del self._names[next(iter(self._names))]
        is_changed = before is None or before._replace(step=names.step) != names
        if is_changed and sum(bool(it.naming) for it in by_rank.values()) == self._workers:
            self._choose_divisions(sorted(by_rank.values()))

    def _choose_divisions(self, reports: list[Names]) -> None:
        writers = [(it.site, it.naming.formats) for it in reports if it.naming and it.is_writer]
        together = math.gcd(*(len(list(ranks)) for _, ranks in itertools.groupby(writers)))
        parts_max = min(report.site.parts_max for report in reports)
        all_heads = [report.naming.heads for report in reports if report.naming]
        self.via = reports[0].node
        self.sites = [report.site for report in reports]
        self.own = Division(None, parts_within(together, parts_max))
        divisions = {
            Division(ranges, parts)
            for ranges in set.intersection(*(set(it.readable()) for it in all_heads))
            for parts in range(1, parts_max + 1)
            if ranges % parts == 0
        }
        self._others = sorted(divisions - {Division(all_heads[0].distinct, self.own.parts)})

    def forget(self) -> None:
        self._names.clear()

    def has_names(self, adapter: int, step: int) -> bool:
        """Whether all workers have reported the names requested in `step`, or earlier ones."""
        reports = self._names.get(adapter, {}).values()
        return sum(bool(names.naming) or names.step >= step for names in reports) >= self._workers

    def chains(self, adapter: int, division: Division | None = None) -> list[Name]:
        """The chains that a hit needs, or none if a worker cannot cache."""
        division = division or self.own
        namings = [names.naming for names in self._names.get(adapter, {}).values() if names.naming]
        if division is None or len(namings) < self._workers:
            return []
        ranges = (names for it in namings for names in chains_by_range(it, division).values())
        return list(dict.fromkeys(itertools.chain.from_iterable(ranges)))

    def divisions_to_search(self) -> list[Division]:
        """The other divisions in which the next lookup searches, if the own lacks blocks."""
        now = monotonic()
        if now < self._search_at:
            return [it for it in self._others if now < self._useful_until.get(it, -math.inf)]
        earliest = now - _SEARCH_BURST * _SEARCH_INTERVAL_SECONDS
        self._search_at = max(self._search_at, earliest) + _SEARCH_INTERVAL_SECONDS
        return self._others

    def found_in(self, division: Division) -> None:
        self._useful_until[division] = monotonic() + _USEFUL_SECONDS
