"""One worker's shard of the K/V cache: its names in the cluster, and the loading and saving of a
request's runs. Those methods block.
"""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

import contextlib
import logging
import math
from collections.abc import Iterator
from time import monotonic
from typing import Any

from vllm.distributed import get_dcp_group, get_pp_group, get_tp_group

from .._checkpoint import digest_of
from ..client import Client
from ..errors import UltraKVError
from ._access import staging_reason
from ._components import Component, Components
from ._config import Options, packing_of, page_attributes, with_layout
from ._copier import Copier
from ._heads import Rank, divide
from ._jobs import Job
from ._lookups import OpenCache
from ._messages import Load, Run, Save, Transfer
from ._names import Division, Format, Naming, Site, chains_by_range, parts_within
from ._pages import Pages, pages_of
from ._release import orders_loads
from ._staging import Range, Stored
from ._types import GpuEvent, KVCacheConfig
from ._vllm_config import VllmConfig
from ._weights import Identity

logger = logging.getLogger("vllm.ultrakv")

# A worker checks this often whether it still reaches the same nodes.
_SITE_SECONDS = 1.0
# What nodes are taken to support until one has responded.
_PARTS_MAX = 16


class Shard:
    def __init__(
        self,
        config: VllmConfig,
        cache_config: KVCacheConfig,
        tensors: dict[str, Any],
        models: list[Any],
        components: Components,
        options: Options,
        client: Client,
        open_cache: OpenCache,
        load_threads: int,
    ) -> None:
        self._components = components
        self._options = options
        self._client = client
        self._open = open_cache
        tensor = get_tp_group()
        rank = Rank(tensor.rank_in_group, tensor.world_size)
        self.rank: int = get_pp_group().rank_in_group * rank.ranks + rank.number
        # A pipeline stage may have no layer of a group.
        cached = {number: it for number, it in enumerate(components.groups) if it.kind and it.specs}
        heads = divide(config, components.groups, tensors, models, rank)
        self._heads = heads
        self.is_writer = heads.writes(None)
        # The pages of each group as their own bytes, and with a layout where one is known.
        self.groups = {
            number: pages_of(
                tensors, group.specs, cache_config.num_blocks, has_heads=heads.is_portable
            )
            for number, group in cached.items()
        }
        for number, pages in self.groups.items():
            pages.packing = packing_of(config, cached[number])
        full = [pages for number, pages in self.groups.items() if cached[number].kind == "full"]
        self._saves_tails = all(pages.packing for pages in full)
        self._parallel = config.parallel_config
        self._declared = {
            number: with_layout(config, pages, cached[number])
            for number, pages in self.groups.items()
        }
        self._settings = {ranges: self._digests(config, ranges) for ranges in heads.readable()}
        self._wants_layout = options.declare_layout
        self._formats: tuple[Format, ...] = ()
        # vLLM frees the pages of a window or a state while their request runs.
        self.fences_loads = (
            not orders_loads() or len(components.groups) > 1 or bool(components.attachments)
        )
        self.copier = Copier(
            client,
            list(self.groups.values()),
            load_threads + any(map(heads.writes, cached)),
            options.timeout,
            staging_reason(config, options),
        )
        self.site = Site(None, None, _PARTS_MAX)
        self.node: str | None = None
        self._site_until = -math.inf
        sizes = [it.block_bytes for it in self.groups.values()]
        settings = self._settings[heads.distinct][heads.position]
        logger.info(
            "UltraKV stores %s in blocks of %s bytes, with the settings %s",
            heads,
            sizes,
            settings[:16],
        )

    def _digests(self, config: VllmConfig, ranges: int) -> tuple[str, ...]:
        """The `Format.settings` of so many ranges."""
        parallel = config.parallel_config
        pipeline = get_pp_group()
        stage = [pipeline.rank_in_group, pipeline.world_size, parallel.decode_context_parallel_size]
        if parallel.decode_context_parallel_size > 1:
            stage.append(parallel.cp_kv_cache_interleave_size)
        attributes = page_attributes(config, self.groups, self._heads.share(ranges))
        if max(self._heads.variants) > 1:
            attributes.append(self._heads.variants)
        revision = self._options.revision
        return tuple(digest_of([attributes, at, ranges, stage, revision]) for at in range(ranges))

    def select_device(self) -> None:
        next(iter(self.groups.values())).select_device()

    def fence(self) -> GpuEvent | None:
        return next(iter(self.groups.values())).fence()

    def find_site(self) -> None:
        """Updates `site` and `node`. They stay as they are while no node responds."""
        if monotonic() < self._site_until:
            return
        with contextlib.suppress(UltraKVError):
            node = self._client.nearest_node(timeout=self._options.lookup_timeout)
            self.site = Site(
                node.id if node.is_local else None, self.copier.mapped_by(), node.parts_max
            )
            self.node = node.id
        self._site_until = monotonic() + _SITE_SECONDS

    def naming(self, weights: Identity) -> Naming | None:
        """`None` while the weights are unknown."""
        digest = weights.digest()
        if digest is None:
            return None
        if not self._formats:
            self._formats = tuple(map(self._format, self._settings))
        return Naming(digest, self._heads, self._formats)

    def _format(self, ranges: int) -> Format:
        share = self._heads.share(ranges)
        chains = map(self._pages, self._components.chains)
        shapes = tuple(pages.shape(share) if pages else (None, 1) for pages in chains)
        return Format(self._settings[ranges], shapes)

    def _pages(self, component: Component) -> Pages | None:
        if component.group is None:
            return None
        if self._wants_layout is None:
            self._wants_layout = self._client.has_codecs(timeout=self._options.lookup_timeout)
        is_declared = component.attachment is None and self._wants_layout
        return (self._declared if is_declared else self.groups).get(component.group)

    def own_runs(self, runs: list[Run]) -> list[Run]:
        return [run for run in runs if self._components.all[run.component].group in self.groups]

    def _division(self, transfer: Transfer) -> Division:
        """Until the scheduler knows better, all ranks are taken to be on one machine."""
        if transfer.division:
            return transfer.division
        if self._heads.distinct == 1:
            return Division(None, 1)
        self.find_site()
        return Division(None, parts_within(self._heads.distinct, self.site.parts_max))

    def _attachment(self, run: Run) -> str | None:
        component = self._components.of(run)
        if component.attachment is None or component.group is None:
            return None
        return component.name(self._heads.variant(component.group))

    def _ranges(self, transfer: Transfer, naming: Naming, run: Run) -> list[Range]:
        """The stored ranges that have this worker's heads."""
        division = self._division(transfer)
        attachment = self._attachment(run)
        ranges = []
        for number, chains in chains_by_range(naming, division).items():
            name = chains[0 if attachment else run.component]
            cache = self._open(name, transfer.scope)
            if isinstance(transfer, Save):
                cache = cache.part(number % name.parts, join=transfer.join, via=transfer.via)
            else:
                cache = cache.part(number % name.parts)
            if attachment:
                cache = cache.attachment(attachment)
            ranges.append(
                Range(cache, self._heads.span(number, division.ranges or self._heads.distinct))
            )
        return ranges

    def _move(self, job: Job, ranges: list[Range], run: Run, *, load: bool) -> Iterator[int]:
        pages = self._pages(self._components.of(run))
        assert pages is not None
        own = self._heads.span(self._heads.position, self._heads.distinct)
        stored = Stored(pages, own, ranges, None if load else self._tail_slots(run, pages))
        for count in self.copier.move(job, stored, run.start, run.pages, load=load):
            job.moved_bytes += count * pages.block_bytes
            yield count

    def _tail_slots(self, run: Run, pages: Pages) -> int | None:
        """The slots that a tail's tokens have in this worker's page, unless they fill it."""
        group = self._components.all[run.component].group
        if run.tokens is None or group is None:
            return None
        ranks = self._components.groups[group].page_tokens // pages.slots
        if ranks == 1:
            return run.tokens
        # With decode context parallelism, the ranks take so many tokens in turn.
        each = self._parallel.cp_kv_cache_interleave_size
        rounds, rest = divmod(run.tokens, ranks * each)
        before = int(get_dcp_group().rank_in_group) * each
        return rounds * each + min(max(rest - before, 0), each)

    def load(self, job: Job, load: Load, naming: Naming) -> None:
        """Fills the pages in order, up to the first miss, and counts them in `job.loaded`."""
        for run in self.own_runs(load.runs):
            end = job.loaded + len(run.pages)
            for count in self._move(job, self._ranges(load, naming, run), run, load=True):
                job.loaded += count
            if job.loaded < end:
                return

    def _own_attachments(self, save: Save) -> list[Run]:
        attachments = save.runs[len(self._components.chains) :]
        runs = [run for run in attachments if self._saves_tails or not run.tail]
        return [it for it in runs if self._heads.writes(self._components.all[it.component].group)]

    def refuses_tail(self, save: Save) -> bool:
        return not self._saves_tails and any(run.tail for run in save.runs)

    def writes(self, save: Save) -> bool:
        return self.is_writer or bool(self._own_attachments(save))

    def save(self, job: Job, save: Save, naming: Naming) -> int:
        """Stores what the cluster lacks. Returns how many blocks of the chains it has now.

        That is 0 if the blocks before the save's own are gone.
        """
        chains = save.runs[: len(self._components.chains)]
        attachments = self._own_attachments(save)
        own_names = {self._attachment(run) or "" for run in attachments}
        # The block before the first shows whether the chain still reaches that far.
        checked = max(min(run.start for run in save.runs) - 1, 0)
        blocks = save.blocks
        attached: list[dict[str, bytes]] = []
        for run in chains:
            ranges = self._ranges(save, naming, run)
            names = own_names if run is chains[0] else ()
            found = [
                it.cache.match(job.keys, names, start=checked, timeout=job.time_left())
                for it in ranges
            ]
            attached += [match.attached for match in found if names]
            first = min(match.blocks for match in found)
            if first < run.start:
                return 0
            if first < blocks:
                blocks = first + self._store(job, ranges, run, range(first, blocks))
        for run in attachments:
            name = self._attachment(run) or ""
            first = min(
                it[name].ljust(save.blocks + 1, b"\0").index(0, run.start) for it in attached
            )
            if missing := range(first, min(run.start + len(run.pages), blocks)):
                self._store(job, self._ranges(save, naming, run), run, missing)
        return blocks

    def _store(self, job: Job, ranges: list[Range], run: Run, blocks: range) -> int:
        """Stores some blocks of a run, and returns how many of them can be read now."""
        if self._components.all[run.component].group in self.groups:
            pages = run.pages[blocks.start - run.start : blocks.stop - run.start]
            part = run._replace(start=blocks.start, pages=pages)
            return sum(self._move(job, ranges, part, load=False))
        keys = job.keys[: blocks.stop]
        placeholders = [b"\0"] * len(blocks)
        return min(
            it.cache.store(keys, placeholders, blocks.start, ttl=job.ttl, timeout=job.time_left())
            for it in ranges
        )
