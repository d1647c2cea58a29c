"""Makes vLLM's own cache the first tier.

A finished request's chain is *held*: the engine still has its pages, and *marks* it at the node,
so that a full node evicts it first. Shortly before vLLM would drop those pages, the chain is
*released*: the mark ends, and the node responds with what it still has. The rest is saved *late*.

    add -> mark_saved -> _look_ahead -> _release -> _save_released -> _save -> _return_pages

The *window* is the coldest part of vLLM's queue of free pages, which the next steps will take.
"""

from __future__ import annotations

import bisect
import logging
import math
import weakref
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, wait
from dataclasses import dataclass
from time import monotonic
from typing import NamedTuple

from ..client import Held
from ._catalog import Catalog
from ._components import Components
from ._costs import Costs
from ._events import Events
from ._marks import Marks
from ._messages import Run, Save
from ._names import Name, Scope
from ._order import EvictionOrder, Place
from ._requests import Prompt, RequestState
from ._saves import Saves
from ._stats import Counters
from ._types import Adapter, PagePool
from ._vllm_config import VllmConfig

logger = logging.getLogger("vllm.ultrakv")

# Chains are released this many full steps before vLLM would drop them, but within this share of
# its cache. The queue is read again when a step's pages have been taken.
_WINDOW_STEPS = 4
_WINDOW_SHARE = 1 / 4
# Several late saves together keep at most this share of the pages from vLLM.
_SAVING_SHARE = 1 / 2
# The chains of many requests can share one long head, and each has its own keys: about 110 MB.
_BLOCKS_MAX = 1 << 20
# For events a chain keeps its tokens too, which take this many times the memory.
_EVENTS_WEIGHT = 8
# An engine that stops saves for half of vLLM's `--shutdown-timeout`, within these limits.
_STOP_SECONDS_MIN = 2.0
_STOP_SECONDS_MAX = 10.0
_NO_TIME_TO_STOP = (
    "UltraKV is full, so some prompts are only in this engine's cache. "
    "Start vLLM with --shutdown-timeout 20 to have them saved when it stops"
)

# Starts a save, and returns its number. The callback gets the blocks that are cached after it.
StartSave = Callable[[Prompt, Save, Callable[[int], None]], int]


@dataclass(eq=False)
class _Chain:
    """A finished request's blocks. It owns those of its pages that no later request has used."""

    names: list[Name]
    keys: list[bytes]
    pages: list[int]
    # vLLM makes a new object whenever it caches a page, so an identical one proves the contents.
    hashes: list[bytes | None]
    # The blocks before this one are not released yet.
    end: int
    # The blocks after these are the response.
    prompt_blocks: int
    adapter: Adapter | None
    scope: Scope
    since: int
    # Only if events are on.
    state: RequestState | None
    is_marked: bool = False


class _Unmarked(NamedTuple):
    """A chain that is marked once its last save has ended."""

    chain: _Chain
    last_save: int | None
    # The blocks that the request found in the engine's own cache.
    local_blocks: int


class _Release(NamedTuple):
    """The blocks of a chain from `start` to `end`, whose release has been sent."""

    chain: _Chain
    start: int
    end: int
    response: Future[Held | None]

    def overlaps(self, blocks: range) -> bool:
        """Whether blocks to save, which never pass `end`, include any of the released ones."""
        return bool(blocks) and blocks.stop > self.start


class _LateSave(NamedTuple):
    pages: set[int]
    deadline: float


class Holds:
    def __init__(
        self,
        config: VllmConfig,
        pool: PagePool,
        components: Components,
        catalog: Catalog,
        marks: Marks,
        saves: Saves,
        start_save: StartSave,
        costs: Costs,
        events: Events,
        counters: Counters,
    ) -> None:
        self._pool = pool
        self._catalog = catalog
        self._marks = marks
        self._saves = saves
        self._start_save = start_save
        self._costs = costs
        self._events = events
        self._counters = counters
        self._order = EvictionOrder(pool)
        self._size = components.block_tokens
        steps = _WINDOW_STEPS * config.scheduler_config.max_num_batched_tokens / self._size
        self._window = math.ceil(min(steps, _WINDOW_SHARE * len(pool.blocks)))
        self._step_pages = self._window // _WINDOW_STEPS
        shutdown_timeout = getattr(config, "shutdown_timeout", 0)
        self._must_warn = not shutdown_timeout
        stop_seconds = max(shutdown_timeout / 2, _STOP_SECONDS_MIN)
        self._stop_seconds = min(stop_seconds, _STOP_SECONDS_MAX)

        # By page. A page keeps its release until the node has responded to that.
        self._owners: dict[int, _Chain | _Release] = {}
        # The blocks of all live chains, weighted by their memory.
        self._blocks = 0
        self._unmarked: deque[_Unmarked] = deque()
        self._releases: deque[_Release] = deque()
        # By the save's number.
        self._saving: dict[int, _LateSave] = {}
        # The late saves whose pages a request is waiting for.
        self._in_the_way: set[int] = set()
        # The free pages before this step, and those that vLLM took since the window was read.
        self._free_pages = 0
        self._taken_pages = 0
        # Whether the window must be read again, however few pages were taken.
        self._is_window_stale = True
        # The last step that filled a held page.
        self.filled_step = -1
        # The end of the time in which an engine that stops may save. Each new chain renews it.
        self._stop_at = math.inf

    # A request runs, and finishes.

    def can_hold(self, state: RequestState) -> bool:
        """Other engines wait for a prefill's blocks, and a late save would renew a time to live."""
        is_plain = not (state.is_prefill or state.scope.will_keep or state.ttl)
        # For events, the chain would keep the request's pictures in memory.
        is_small = not (self._events.is_on and state.request.mm_features)
        return is_plain and is_small and self._blocks < _BLOCKS_MAX and self._is_on()

    def _is_on(self) -> bool:
        return self._marks.is_on() and self._costs.carries_late_saves()

    def _is_stopping(self) -> bool:
        return self._stop_at < math.inf

    def saves_head_late(self, state: RequestState) -> bool:
        """Whether a head that the nodes lack can wait. A full node would evict it again at once."""
        return self._marks.is_full() and not self._is_stopping() and self.can_hold(state)

    def add(self, state: RequestState, pages: list[int]) -> None:
        """Takes a finished request, with the pages of its computed blocks."""
        names = self._catalog.chains(state.adapter)
        blocks = self._pool.blocks
        hashes = [blocks[page].block_hash for page in pages]
        # vLLM may not have cached the last of them.
        cached = len(hashes) if all(hashes) else hashes.index(None)
        if not names or not cached:
            return
        if self._is_stopping():
            self._stop_at = monotonic() + self._stop_seconds
        self.filled_step = max(self.filled_step, state.filled_step)
        request = state.request
        chain = _Chain(
            names,
            state.prompt().keys,
            pages[:cached],
            hashes[:cached],
            end=len(pages),
            prompt_blocks=request.num_prompt_tokens // self._size,
            adapter=request.lora_request,
            scope=Scope(state.scope.cache_salt, began=state.began),
            since=state.since,
            state=state if self._events.is_on else None,
        )
        weight = len(pages) * (_EVENTS_WEIGHT if chain.state else 1)
        self._blocks += weight
        weakref.finalize(chain, self._drop_blocks, weight)
        self._owners.update(dict.fromkeys(chain.pages, chain))
        self._unmarked.append(_Unmarked(chain, state.last_save, state.local))
        self.mark_saved()
        if self._must_warn and self._marks.is_full():
            self._must_warn = False
            logger.warning(_NO_TIME_TO_STOP)
        if self._pool.get_num_free_blocks() < self._window:
            self._is_window_stale = True

    def _drop_blocks(self, count: int) -> None:
        self._blocks -= count

    def mark_saved(self) -> None:
        """A mark must follow the chain's saves, whose parents it would have evicted."""
        while self._unmarked:
            chain, last_save, local_blocks = self._unmarked[0]
            if last_save is not None and self._saves.is_running(last_save):
                return
            self._unmarked.popleft()
            is_whole = chain.end >= len(chain.pages)
            if is_whole and self._marks.is_needed() and not self._marks.is_busy():
                chain.is_marked = True
                scope = chain.scope._replace(local_blocks=local_blocks)
                self._marks.send(chain.names, scope, chain.keys[: chain.end], chain.end)

    # vLLM takes pages.

    def note_free_pages(self) -> None:
        self._free_pages = self._pool.get_num_free_blocks()

    def end_step(self) -> None:
        if not self._owners and not self._releases and not self._saving:
            return
        now = monotonic()
        if any(save.deadline < now for save in self._saving.values()):
            self._marks.pause("a late save ran out of time")
        if not self._is_on() or now > self._stop_at:
            self.forget()
            return
        self._taken_pages += max(self._free_pages - self._pool.get_num_free_blocks(), 0)
        if self._is_stopping():
            self._release_hottest()
        elif self._is_window_stale or self._taken_pages > self._step_pages:
            self._look_ahead(0)
        self._save_released()
        self.note_free_pages()

    def are_saved(self, pages: int, wait_seconds: float) -> bool:
        """Whether a load can take so many pages without losing any that only this engine has."""
        if not self._owners or not self._is_on():
            return True
        self._look_ahead(pages)
        if not self._marks.is_full():
            return True
        if self._releases:
            wait([release.response for release in self._releases], wait_seconds)
        self._save_released()
        return self._owners.keys().isdisjoint(self._order.coldest(pages))

    def _look_ahead(self, pages: int) -> None:
        """Releases the chains of the window, which follows these coldest pages."""
        self._taken_pages = 0
        self._is_window_stale = False
        # The pages that are being saved will return to the cold end.
        count = max(pages + self._window - self._saving_pages(), 0)
        self._release_all(self._order.coldest(count))

    def _release_hottest(self) -> None:
        """Releases all chains. The time may run out, so the most recently used go first."""
        pages = self._order.coldest(len(self._pool.blocks))
        # Running requests have the remaining pages, and the stop does not wait for those.
        if self._owners.keys().isdisjoint(pages) and not self._releases and not self._saves:
            self._owners.clear()
        self._release_all(pages[::-1])

    def _release_all(self, pages: list[int]) -> None:
        for page in pages:
            owner = self._owners.get(page)
            if not isinstance(owner, _Chain):
                continue
            if self._marks.is_busy(len(self._releases)):
                self._is_window_stale = True
                return
            self._release(owner, page)

    def _release(self, chain: _Chain, cold_page: int) -> None:
        """Releases the end of a chain, from its first page that no other request needs."""

        def is_unneeded(page: int) -> bool:
            owner = self._owners.get(page)
            has_later_owner = isinstance(owner, _Chain) and owner is not chain
            return not has_later_owner and not self._pool.blocks[page].ref_cnt

        # Other requests share only a head, so all the needed pages precede the unneeded ones.
        cold_block = chain.pages.index(cold_page)
        start = bisect.bisect_left(chain.pages, True, hi=cold_block, key=is_unneeded)
        end = chain.end
        chain.end = start
        pages = [page for page in chain.pages[start:end] if self._owners.get(page) is chain]
        if chain.is_marked or self._marks.is_needed() or self._is_stopping():
            response = self._marks.send(chain.names, chain.scope, chain.keys[:end], start)
            release = _Release(chain, start, end, response)
            self._releases.append(release)
            self._owners.update(dict.fromkeys(pages, release))
        else:
            # The nodes evict nothing, so they have the whole chain.
            for page in pages:
                del self._owners[page]

    # The nodes have responded.

    def _saving_pages(self) -> int:
        return sum(len(save.pages) for save in self._saving.values())

    def _spare_pages(self) -> int:
        """The pages that a late save may take. A step's stay free, so that computing goes on."""
        return max(self._pool.get_num_free_blocks() - self._step_pages, 0)

    def _save_released(self) -> None:
        while self._releases and self._releases[0].response.done():
            release = self._releases[0]
            blocks = self._blocks_to_save(release)
            if self._must_wait(release.chain.pages[blocks.start : blocks.stop]):
                return
            self._releases.popleft()
            for page in release.chain.pages[release.start : release.end]:
                if self._owners.get(page) is release:
                    del self._owners[page]
            if not release.overlaps(blocks):
                continue
            blocks = blocks[: self._spare_pages()]
            if release.overlaps(blocks) and not self._saves.is_full():
                self._save(release, blocks)
            else:
                self._marks.count_save(is_lost=True)

    def _must_wait(self, pages: list[int]) -> bool:
        """Whether a save of these pages must wait for a running one."""
        if not self._saving:
            return False
        share = _SAVING_SHARE * len(self._pool.blocks) - self._saving_pages()
        if len(pages) > min(self._spare_pages(), max(share, 0)):
            return True
        # A page can return to its place only if one save has it.
        return not all(save.pages.isdisjoint(pages) for save in self._saving.values())

    def _blocks_to_save(self, release: _Release) -> range:
        """The blocks that the node lacks and wants, up to the first that vLLM has overwritten."""
        chain = release.chain
        held = release.response.result()
        if held is None:
            return range(0)
        # The next turn has left this response out. It is not worth a head that stays held.
        if held.cached < release.start and release.start >= chain.prompt_blocks - 1:
            return range(0)
        end = min(held.wanted, release.end, len(chain.pages))
        for block in range(held.cached, end):
            if self._pool.blocks[chain.pages[block]].block_hash is not chain.hashes[block]:
                return range(held.cached, block)
        return range(held.cached, max(end, held.cached))

    def _save(self, release: _Release, blocks: range) -> None:
        chain = release.chain
        # A head that stays held has another place in the queue than the released pages.
        cut = max(release.start, blocks.start)
        runs = (chain.pages[cut : blocks.stop], chain.pages[blocks.start : cut])
        places = [place for place in map(self._order.note_place, runs) if place]
        owners = [self._owners.get(place.pages[0]) for place in places]
        pages = chain.pages[blocks.start : blocks.stop]
        prompt = Prompt()
        prompt.keys = chain.keys[: blocks.stop]
        save = Save(
            prompt.number,
            blocks.stop,
            [Run(0, blocks.start, pages)],
            chain.adapter,
            chain.scope._replace(is_late=True),
            self._catalog.own,
            since=chain.since,
            ttl=None,
            via=self._catalog.via,
        )

        def on_stored(cached: int) -> None:
            del self._saving[number]
            self._in_the_way.discard(number)
            self._marks.count_save(is_lost=cached < blocks.stop)
            self._return_pages(places, owners)
            self._counters.add(late_save_tokens=max(cached - blocks.start, 0) * self._size)
            if chain.state:
                self._events.announce(chain.state, chain.keys, cached)

        number = self._start_save(prompt, save, on_stored)
        # It may wait for those before it.
        seconds = self._costs.save_limit(0, self._saving_pages() + len(blocks))
        self._saving[number] = _LateSave(set(pages), monotonic() + seconds)

    def _return_pages(self, places: list[Place], owners: list[_Chain | _Release | None]) -> None:
        for place, owner in zip(places, owners, strict=True):
            present_owner = self._owners.get(place.pages[0])
            if isinstance(present_owner, _Chain) and present_owner is not owner:
                # A request has used them meanwhile, so the hot end is right.
                self._order.drop_place(place)
            else:
                self._order.restore(place)
        self._is_window_stale = True

    # Holding ends.

    def is_saving(self) -> bool:
        return bool(self._saving)

    def note_lack(self, pages: int) -> None:
        """A request needs so many free pages. It must not wait for those of late saves."""
        if pages <= self._pool.get_num_free_blocks() + self._saving_pages():
            self._in_the_way.update(self._saving)

    def saves_to_give_up(self) -> list[int]:
        """The numbers of the late saves that must end now."""
        if not self._saving:
            return []
        must_all_end = not self._is_on() or monotonic() > self._stop_at
        return list(self._saving if must_all_end else self._in_the_way)

    def forget(self) -> None:
        """Makes all chains ordinary ones."""
        self._owners.clear()
        self._unmarked.clear()
        self._releases.clear()
        self._marks.end()

    def stop(self) -> None:
        """Begins to save what only this engine has, unless that has begun."""
        self._stop_at = min(self._stop_at, monotonic() + self._stop_seconds)

    def has_work(self) -> bool:
        return bool(self._releases or (self._is_stopping() and self._owners))
