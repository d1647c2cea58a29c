"""The worker's half of the connector: runs the scheduler's loads and saves on background threads,
and reports their ends.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import math
from collections import deque
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from time import monotonic
from typing import Any, Generic, NamedTuple, TypeVar

from ..errors import UltraKVError
from ..keys import Handles, with_handles
from ._breaker import OUTAGES
from ._config import Options
from ._jobs import Job, LinkMeter
from ._messages import Load, Names, NewKeys, Report, Save, Step, Transfer
from ._names import Naming
from ._shard import Shard
from ._stats import Counters
from ._types import GpuEvent
from ._weights import UNKNOWN, Identity, Weights

logger = logging.getLogger("vllm.ultrakv")

LOAD_THREADS = 2
# Saves of different prompts run side by side, because each spends round trips waiting. All ranks
# begin them in the same order, so the oldest always has all its parts.
_SAVE_THREADS = 4
# An idle engine polls in a tight loop, which would take the GIL from the transfers.
_IDLE_WAIT_SECONDS = 0.005
# A load that has not ended this long after its deadline is given up.
_GRACE_SECONDS = 0.25

T = TypeVar("T", bound=Transfer)


@dataclass
class _Prompt:
    keys: list[bytes] = field(default_factory=list)
    handles: Handles = field(default_factory=dict)

    def extend(self, new: NewKeys) -> None:
        self.keys += new.keys
        for namespace, handles in new.handles.items():
            self.handles.setdefault(namespace, {}).update(handles)


@dataclass
class _Task(Generic[T]):
    future: Future[Any]
    job: Job
    transfer: T
    prompt: _Prompt
    is_given_up: bool = False
    # A transfer by CUDA IPC cannot be cancelled. When it is given up, these pages stay reserved
    # until the node has finished with them.
    held: list[int] = field(default_factory=list)


@dataclass
class _Lane:
    """Threads for loads. Those from disk have their own, so that they delay none from memory."""

    pool: ThreadPoolExecutor
    # When one of its loads last ran out of time. Its threads set this too.
    late_at: float = -math.inf


class LoadResult(NamedTuple):
    # The pages that were not filled.
    missing: list[int]
    is_late: bool = False
    # A node may yet write to some pages, so the request needs others.
    is_stalled: bool = False


class Worker:
    def __init__(
        self, shard: Shard, weights: Weights, options: Options, counters: Counters
    ) -> None:
        self._shard = shard
        self._weights = weights
        self._options = options
        self._counters = counters
        self._memory_lane = _Lane(
            ThreadPoolExecutor(LOAD_THREADS, "ultrakv-load", shard.select_device)
        )
        self._disk_lane = _Lane(
            ThreadPoolExecutor(LOAD_THREADS, "ultrakv-load-disk", shard.select_device)
        )
        self._saver = ThreadPoolExecutor(_SAVE_THREADS, "ultrakv-save", shard.select_device)
        self._namer = ThreadPoolExecutor(1, "ultrakv-name", shard.select_device)
        self._prompts: dict[int, _Prompt] = {}
        self._loads: dict[str, _Task[Load]] = {}
        self._saves: dict[int, _Task[Save]] = {}
        # For each save that the scheduler has not started yet, what starts it.
        self._waiting: dict[int, Callable[[], _Task[Save]]] = {}
        self._stalled_loads: list[_Task[Load]] = []
        self._stalled_saves: list[_Task[Save]] = []
        self._load_meter = LinkMeter()
        self._save_meter = LinkMeter()
        # By adapter, with the latest step that requested them.
        self._names: dict[int, tuple[int, Future[Naming | None]]] = {}
        self._ended_prompts: list[int] = []
        self._may_wait = False
        self._report = Report()
        self._warned_since = 0
        self._discarded_before = 0
        # Other threads set this: the last error of a request to which no node responded.
        self._outages: deque[str] = deque(maxlen=1)

    # On the model's thread.

    def begin(self, step: Step) -> None:
        self._may_wait = step.may_wait
        for number in self._ended_prompts:
            self._prompts.pop(number, None)
        self._ended_prompts = step.ended
        for new in step.keys:
            self._prompts.setdefault(new.prompt, _Prompt()).extend(new)
        self.start_saves(step.started)
        if step.is_reset:
            # So that a prompt that is sent again finds its blocks.
            wait([save.future for save in self._saves.values()], self._options.patience)
            self._weights.may_have_changed = True
        for number in step.given_up:
            self._give_up_save(number)
        # An engine that sleeps can have empty steps, in which its weights are not mapped.
        if step.loads or not step.is_idle:
            self._weights.verify()
        for request_id, load in step.loads.items():
            self._start_load(request_id, load)
        for number, adapter in step.adapters.items():
            _, naming = self._names.get(number, (0, None))
            naming = naming or self._namer.submit(self._name, self._weights.identity(adapter))
            self._names[number] = (step.number, naming)

    def _lane(self, load: Load) -> _Lane:
        return self._disk_lane if load.reads_disk else self._memory_lane

    def _start_load(self, request_id: str, load: Load) -> None:
        now = monotonic()
        fence = self._shard.fence() if self._shard.fences_loads else None
        # This deadline is for its wait in the queue.
        job = Job(fence, now, now + max(self._options.timeout, load.seconds))
        lane = self._lane(load)
        stalled = [it for it in self._stalled_loads if self._lane(it.transfer) is lane]
        if sum(it.future.running() for it in stalled) >= LOAD_THREADS:
            # No thread is free to run it, so it fails at once.
            job.deadline = 0
        prompt = self._prompts[load.prompt]
        weights = self._weights.identity(load.adapter)
        future = lane.pool.submit(self._load, job, load, prompt, weights)
        self._loads[request_id] = _Task(future, job, load, prompt)

    def end(self, step: Step) -> None:
        """Takes the step's saves, once the model's work is in its stream."""
        for _ in filter(self._shard.refuses_tail, step.saves.values()):
            self._counters.skip("saves_skipped_tail")
        own = {number: save for number, save in step.saves.items() if self._shard.writes(save)}
        for number in step.saves.keys() - own.keys():
            self._report_save(number, step.saves[number].blocks)
        fence = self._shard.fence() if own else None
        for number, save in own.items():
            self._waiting[number] = functools.partial(
                self._start_save, save, self._prompts[save.prompt], self._weights_of(save), fence
            )
        self.start_saves(step.started)
        self._weights.step = step.number + 1

    def start_saves(self, numbers: list[int]) -> None:
        for number in numbers:
            if start := self._waiting.pop(number, None):
                self._saves[number] = start()

    def _start_save(
        self, save: Save, prompt: _Prompt, weights: Identity, fence: GpuEvent | None
    ) -> _Task[Save]:
        now = monotonic()
        job = Job(fence, now, now + self._options.timeout, save.ttl)
        earlier = [it.future for it in self._saves.values() if _adds_to(it, prompt, save)]
        future = self._saver.submit(self._save, job, save, prompt, weights, earlier)
        return _Task(future, job, save, prompt)

    def _report_save(self, number: int, blocks: int) -> None:
        self._report.saves.append((number, self._shard.rank, blocks))

    def _give_up_save(self, number: int) -> None:
        """Also reports an unknown one: a failed step may have lost the save, or its report."""
        save = self._saves.get(number)
        if save and save.future.done():
            return
        if save:
            self._give_up(self._saves.pop(number), self._stalled_saves)
            self._counters.skip("saves_given_up")
        self._waiting.pop(number, None)
        self._report_save(number, 0)

    def _weights_of(self, save: Save) -> Identity:
        """The weights that computed a save's pages."""
        weights = self._weights.identity(save.adapter)
        if weights.is_known() and max(save.since, self._warned_since) < weights.since:
            self._warned_since = weights.since
            logger.warning(
                "UltraKV saves no pages that depend on earlier weights; "
                "reset vLLM's prefix cache after an update"
            )
        return UNKNOWN if save.since < max(weights.since, self._discarded_before) else weights

    def on_unmap(self, unmap: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        self._end_saves()
        return unmap(*arguments, **options)

    def release_pages(self) -> None:
        """vLLM is about to release the pages' physical memory. It has no loads then."""
        self._end_saves()
        self._shard.copier.unmap()

    def restore_pages(self) -> None:
        self._shard.copier.remap()

    def _end_saves(self) -> None:
        """Gives the saves a moment to finish, and abandons the rest, before the pages go."""
        self._discarded_before = self._weights.step
        for number in list(self._waiting):
            self._give_up_save(number)
            self._counters.skip("saves_given_up")
        saves = [*self._saves.values(), *self._stalled_saves]
        wait([save.future for save in saves], self._options.lookup_timeout)
        for save in saves:
            save.job.is_abandoned = True
        wait([save.future for save in saves])

    def pending(self) -> list[Future[Any]]:
        loads = [task.future for task in self._loads.values()]
        saves = [task.future for task in self._saves.values()]
        return loads + saves + [naming for _, naming in self._names.values()]

    def finished_loads(self) -> dict[str, LoadResult]:
        """vLLM also polls this between steps. Only the first call of a step may wait."""
        if self._may_wait and not self._report.saves:
            wait(self.pending(), _IDLE_WAIT_SECONDS, FIRST_COMPLETED)
        self._may_wait = False
        ended = {}
        for request_id, load in self._loads.items():
            if load.is_given_up:
                missing = self._pages(load.transfer)[load.job.loaded :]
                ended[request_id] = LoadResult(missing, is_late=True, is_stalled=bool(load.held))
            elif load.future.done():
                ended[request_id] = load.future.result()
        for request_id, result in ended.items():
            load = self._loads.pop(request_id)
            if result.is_late and load.transfer.reads_disk:
                self._report.late_disk_loads.append(request_id)
            elif result.is_late:
                self._report.late_loads.append(request_id)
        return ended

    def report(self) -> Report:
        report = self._report
        self._release_ended(self._stalled_loads)
        self._release_ended(self._stalled_saves)
        self._give_up_late_loads()
        for number in [number for number, save in self._saves.items() if save.future.done()]:
            save = self._saves.pop(number)
            self._report_save(number, save.future.result())
        shard = self._shard
        for adapter, (step, naming) in list(self._names.items()):
            if naming.done():
                del self._names[adapter]
                names = Names(
                    shard.rank,
                    adapter,
                    step,
                    naming.result(),
                    shard.is_writer,
                    shard.site,
                    shard.node,
                )
                report.names.append(names)
        while self._outages:
            report.outages.append(self._outages.pop())
        report.load_samples = self._load_meter.take()
        report.save_samples = self._save_meter.take()
        self._report = Report()
        return report

    def _release_ended(self, stalled: list[_Task[T]]) -> None:
        for task in [task for task in stalled if task.future.done()]:
            stalled.remove(task)
            self._report.released += task.held

    def _give_up_late_loads(self) -> None:
        """The scheduler reserves their pages no later than it learns that they have failed."""
        for load in self._loads.values():
            if not load.is_given_up and not load.future.done() and self._is_late(load):
                self._give_up(load, self._stalled_loads)
                self._lane(load.transfer).late_at = monotonic()
                if load.future.cancelled():
                    self._counters.add(loads=1, load_failures=1)
                elif load.held:
                    self._counters.warn(
                        "A load from UltraKV has stalled; %d pages stay reserved until it ends",
                        len(load.held),
                    )

    def _is_late(self, load: _Task[Load]) -> bool:
        """Whether a load is behind the pace that its time limit sets, or waits behind such a
        one.
        """
        job = load.job
        if job.began is None:
            return job.created < self._lane(load.transfer).late_at or monotonic() > job.deadline
        pages = sum(len(run.pages) for run in self._shard.own_runs(load.transfer.runs))
        allowed = max(self._options.patience, job.awaited / max(1, pages) * load.transfer.seconds)
        return monotonic() > min(job.began + allowed, job.deadline + _GRACE_SECONDS)

    def _give_up(self, task: _Task[T], stalled: list[_Task[T]]) -> None:
        task.job.is_abandoned = True
        task.is_given_up = True
        if not task.future.cancel():
            task.held = task.job.using
            stalled.append(task)
            self._report.held += task.held

    def _pages(self, load: Load) -> list[int]:
        return [page for run in self._shard.own_runs(load.runs) for page in run.pages]

    def close(self) -> None:
        self._namer.shutdown(cancel_futures=True)
        for lane in (self._memory_lane, self._disk_lane):
            lane.pool.shutdown(wait=not self._stalled_loads, cancel_futures=True)
        self._saver.shutdown()
        self._shard.copier.close()

    # On the background threads.

    def _name(self, weights: Identity) -> Naming | None:
        try:
            naming = self._shard.naming(weights)
        except UltraKVError as error:
            self._counters.warn("A lookup in UltraKV failed: %s", error)
            self._counters.add(lookups=1, lookup_failures=1)
            if error.code in OUTAGES:
                self._outages.append(str(error))
            return None
        self._shard.find_site()
        return naming

    def _load(self, job: Job, load: Load, prompt: _Prompt, weights: Identity) -> LoadResult:
        job.wait_for_model()
        began = monotonic()
        lane = self._lane(load)
        # A load from disk does not show the link's rate.
        timing = contextlib.nullcontext() if load.reads_disk else self._load_meter.timing(job)
        try:
            # Loads that wait behind a late one would be late too.
            if job.created > lane.late_at:
                job.deadline = began + load.seconds
                job.began = began
                job.keys = with_handles(prompt.keys[: load.blocks], prompt.handles)
                if naming := self._shard.naming(weights):
                    with timing:
                        self._shard.load(job, load, naming)
        except Exception as error:  # vLLM recomputes, whatever went wrong.
            self._counters.warn("A load from UltraKV failed: %s", error)
        missing = self._pages(load)[job.loaded :]
        seconds = monotonic() - began
        self._counters.add(
            loads=1, load_bytes=job.moved_bytes, load_seconds=seconds, load_failures=bool(missing)
        )
        # A node ends a slow request a little before its deadline.
        is_late = bool(missing) and seconds >= 0.8 * load.seconds and not job.is_abandoned
        if is_late:
            lane.late_at = monotonic()
        return LoadResult(missing, is_late)

    def _save(
        self, job: Job, save: Save, prompt: _Prompt, weights: Identity, earlier: list[Future[Any]]
    ) -> int:
        """Returns how many blocks of the chain the cluster is known to have."""
        if earlier:
            wait(earlier, max(job.deadline - monotonic(), 0))
        if job.deadline - monotonic() < self._options.timeout / 2:
            self._counters.skip("saves_skipped_backlog")
            return 0
        job.wait_for_model()
        began = monotonic()
        blocks = 0
        try:
            naming = self._shard.naming(weights)
            if not naming:
                self._counters.skip("saves_skipped_weights")
                return 0
            job.keys = with_handles(prompt.keys[: save.blocks], prompt.handles)
            with self._save_meter.timing(job):
                blocks = self._shard.save(job, save, naming)
            if blocks < save.blocks and not job.is_abandoned:
                self._counters.skip("saves_incomplete")
        except Exception as error:  # It only costs a later miss.
            if not job.is_abandoned:
                self._counters.warn("A save to UltraKV failed: %s", error)
                self._counters.add(save_failures=1)
            code = getattr(error, "code", None)
            is_silent = code == "timeout" and monotonic() > began + self._options.patience
            if not job.moved_bytes and (code == "unreachable" or is_silent):
                self._outages.append(str(error))
        self._counters.add(saves=1, save_bytes=job.moved_bytes, save_seconds=monotonic() - began)
        return blocks


def _adds_to(earlier: _Task[Save], prompt: _Prompt, save: Save) -> bool:
    """Whether an earlier save may add blocks to this one's chain."""
    at = min(earlier.transfer.runs[0].start, earlier.transfer.blocks - 1)
    return at < save.blocks and prompt.keys[at] == earlier.prompt.keys[at]
