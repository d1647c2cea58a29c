"""One worker's shard of the K/V cache: its names in the cluster, and the loading and saving of a request's runs. All of it blocks."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from time import monotonic
from typing import Any

from .._checkpoint import digest_of
from ..client import Namespace
from ._copier import Copier, Job
from ._messages import Name, Run
from ._pages import Pages
from ._parts import Part, Parts
from ._stats import Counters
from ._weights import Identity

logger = logging.getLogger("vllm.ultrakv")


@dataclass
class Shard:
    parts: Parts
    # By group, as their own bytes and with a layout where one is known. A pipeline stage may have no layer of a group.
    groups: dict[int, Pages]
    declared: dict[int, Pages]
    # A digest of what determines a page's bytes, besides the weights and the tokens.
    settings: str
    wants_layout: Callable[[], bool]
    open: Callable[[Name], Namespace]
    copier: Copier
    counters: Counters

    def select_device(self) -> None:
        next(iter(self.groups.values())).select_device()

    def fence(self) -> Any:
        return next(iter(self.groups.values())).fence()

    def names(self, weights: Identity) -> tuple[Name, ...]:
        """The name of each chain, or none while the weights are unknown."""
        digests = [checkpoint.digest() for checkpoint in weights.checkpoints]
        if not digests or not all(digests):
            return ()
        digest = digest_of([self.settings, digests, weights.settings])
        memories = map(self._memory, self.parts.chains)
        return tuple(Name(f"vllm/{digest}/{number}", memory.layout if memory else None) for number, memory in enumerate(memories))

    def _memory(self, part: Part) -> Pages | None:
        if part.group is None:
            return None
        return (self.declared if part.attachment is None and self.wants_layout() else self.groups).get(part.group)

    def _cache(self, names: tuple[Name, ...], number: int) -> Namespace:
        attachment = self.parts.all[number].attachment
        return self.open(names[0]).attachment(attachment) if attachment else self.open(names[number])

    def load(self, job: Job, runs: list[Run], weights: Identity) -> list[int]:
        """Returns the pages that were not filled."""
        began, loaded, size = monotonic(), 0, 0
        runs = [run for run in runs if self.parts.all[run.part].group in self.groups]
        try:
            names, wanted = self.names(weights), 0
            for number, start, pages in runs:
                if names and loaded == wanted and (memory := self._memory(self.parts.all[number])):
                    wanted += len(pages)
                    for count in self.copier.load(job, self._cache(names, number), memory, start, pages):
                        loaded, size = loaded + count, size + count * memory.block_bytes
        except Exception as error:  # vLLM recomputes, whatever went wrong.
            logger.warning("A load from UltraKV failed: %s", error)
        missing = [page for run in runs for page in run.pages][loaded:]
        self.counters.add(loads=1, load_bytes=size, load_seconds=monotonic() - began, load_failures=bool(missing))
        return missing

    def save(self, job: Job, runs: list[Run], weights: Identity) -> int:
        """Stores what the cluster lacks, and returns how many blocks of the chain it has now."""
        began, blocks = monotonic(), 0
        try:
            if not (names := self.names(weights)):
                return 0
            blocks = self._save(job, runs, names)
        except Exception as error:  # It only costs a later miss.
            logger.warning("A save to UltraKV failed: %s", error)
            self.counters.add(save_failures=1)
        self.counters.add(saves=1, save_seconds=monotonic() - began)
        return blocks

    def _save(self, job: Job, runs: list[Run], names: tuple[Name, ...]) -> int:
        blocks, attached = len(job.keys), {}
        for number, start, pages in runs:
            part, cache = self.parts.all[number], self._cache(names, number)
            if part.attachment is None:
                wanted = self.parts.attachments if number == 0 and len(runs) > len(names) else ()
                found = cache.match(job.keys, wanted, timeout=job.time_left())
                attached.update(found.attached)
                first, end = found.blocks, blocks
            else:
                first, end = attached[part.attachment].ljust(len(job.keys) + 1, b"\0").index(0, start), min(start + len(pages), blocks)
            if first >= end:
                continue
            if memory := self._memory(part):
                stored = self.copier.store(job, cache, memory, first, pages[first - start : end - start])
                self.counters.add(save_bytes=stored * memory.block_bytes)
            else:
                stored = cache.store(job.keys[:end], [b"\0"] * (end - first), first, ttl=job.ttl, timeout=job.time_left())
            if part.attachment is None:
                blocks = first + stored
        return blocks
