"""One worker's shard of the K/V cache: its names in the cluster, and the loading and saving of a request's runs. All of it blocks."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from .._checkpoint import digest_of
from ..client import Namespace
from ._copier import Copier, Job, side_by_side
from ._messages import Chains, Name, Run
from ._pages import Pages
from ._parts import Part, Parts
from ._weights import Identity


@dataclass
class Shard:
    parts: Parts
    # By group and range of heads, as their own bytes and with a layout where one is known. A pipeline stage may have no layer of a group.
    groups: dict[int, list[Pages]]
    declared: dict[int, list[Pages]]
    # For each range, a digest of what determines its bytes, besides the weights and the tokens.
    settings: list[str]
    wants_layout: Callable[[], bool]
    open: Callable[[Name], Namespace]
    copier: Copier

    def select_device(self) -> None:
        next(iter(self.groups.values()))[0].select_device()

    def fence(self) -> Any:
        return next(iter(self.groups.values()))[0].fence()

    def names(self, weights: Identity) -> Chains:
        """There are none while the weights are unknown."""
        if (digest := weights.digest()) is None:
            return ()
        shapes = [(ranges[0].layout, ranges[0].block_bytes) if ranges else (None, 1) for ranges in map(self._memory, self.parts.chains)]
        digests = [digest_of([settings, digest]) for settings in self.settings]
        return tuple(tuple(Name(f"vllm/{digest}/{number}", *shape) for number, shape in enumerate(shapes)) for digest in digests)

    def _memory(self, part: Part) -> list[Pages]:
        if part.group is None:
            return []
        return (self.declared if part.attachment is None and self.wants_layout() else self.groups).get(part.group, [])

    def _caches(self, names: Chains, number: int) -> list[Namespace]:
        attachment = self.parts.all[number].attachment
        return [self.open(chains[0]).attachment(attachment) if attachment else self.open(chains[number]) for chains in names]

    def _move(self, job: Job, names: Chains, run: Run, *, load: bool) -> Iterator[int]:
        memory = self._memory(self.parts.all[run.part])
        for count in self.copier.move(job, list(zip(self._caches(names, run.part), memory, strict=True)), run.start, run.pages, load=load):
            job.moved_bytes += count * len(memory) * memory[0].block_bytes
            yield count

    def own_runs(self, runs: list[Run]) -> list[Run]:
        return [run for run in runs if self.parts.all[run.part].group in self.groups]

    def load(self, job: Job, runs: list[Run], names: Chains) -> Iterator[int]:
        """Fills the pages in order, up to the first miss. Yields counts as it goes."""
        for run in runs if names else ():
            left = len(run.pages)
            for count in self._move(job, names, run, load=True):
                left -= count
                yield count
            if left:
                return

    def save(self, job: Job, runs: list[Run], names: Chains) -> int:
        """Stores what the cluster lacks, and returns how many blocks of the chain it has now."""
        blocks, attached = len(job.keys), []
        for number, start, pages in runs:
            part, caches = self.parts.all[number], self._caches(names, number)
            if part.attachment is None:
                wanted = self.parts.attachments if number == 0 and len(runs) > len(self.parts.chains) else ()
                matches = [functools.partial(cache.match, job.keys, wanted, timeout=job.time_left()) for cache in caches]
                found = side_by_side(self.copier.storing, matches)
                attached += [match.attached for match in found if wanted]
                first, end = min(match.blocks for match in found), blocks
            else:
                first = min(flags[part.attachment].ljust(len(job.keys) + 1, b"\0").index(0, start) for flags in attached)
                end = min(start + len(pages), blocks)
            if first >= end:
                continue
            if self._memory(part):
                stored = sum(self._move(job, names, Run(number, first, pages[first - start : end - start]), load=False))
            else:
                placeholders = [b"\0"] * (end - first)
                stored = min(cache.store(job.keys[:end], placeholders, first, ttl=job.ttl, timeout=job.time_left()) for cache in caches)
            if part.attachment is None:
                blocks = first + stored
        return blocks
