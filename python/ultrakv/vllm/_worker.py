"""The worker's half of the connector: runs the scheduler's loads and saves on background threads, and reports their ends."""

from __future__ import annotations

import logging
import math
from collections import deque
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass
from time import monotonic
from typing import Any

from ..errors import UltraKVError
from ..keys import Keys
from ._config import Options
from ._copier import Job
from ._health import OUTAGES
from ._messages import Chains, Names, Report, Step, Transfer, scoped
from ._shard import Shard
from ._stats import Counters
from ._weights import Identity, Weights

logger = logging.getLogger("vllm.ultrakv")

LOAD_THREADS = 2
# Saves of different prompts run side by side, because each spends round trips waiting.
_SAVE_THREADS = 4
# An idle engine polls in a tight loop, which would take the GIL from the transfers.
_IDLE_WAIT_SECONDS = 0.005
# A load that has not ended this long after its deadline is given up.
_GRACE_SECONDS = 0.25


@dataclass
class _Task:
    """A transfer by CUDA IPC cannot be cancelled, and ends only when the node does. If it is given up, its pages stay reserved."""

    future: Future[Any]
    job: Job
    transfer: Transfer
    # Set when it is given up.
    held: list[int] | None = None


class Worker:
    def __init__(self, shard: Shard, weights: Weights, options: Options, counters: Counters, rank: int, *, is_writer: bool) -> None:
        self._shard, self._weights, self._options, self._counters = shard, weights, options, counters
        self._rank, self._is_writer = rank, is_writer
        self._loader = ThreadPoolExecutor(LOAD_THREADS, "ultrakv-load", shard.select_device)
        self._saver = ThreadPoolExecutor(_SAVE_THREADS, "ultrakv-save", shard.select_device)
        self._namer = ThreadPoolExecutor(1, "ultrakv-name", shard.select_device)
        self._loads: dict[str, _Task] = {}
        self._saves: dict[int, _Task] = {}
        self._stalled_loads: list[_Task] = []
        self._stalled_saves: list[_Task] = []
        # By adapter, with the latest step that requested them.
        self._names: dict[int, tuple[int, Future[Chains]]] = {}
        self._step, self._report = Step(), Report()
        self._warned_since = self._discarded_before = 0
        # Other threads set these: the last error of a request to which no node responded, and when a load last ran out of time.
        self._outages: deque[str] = deque(maxlen=1)
        self._late_at = -math.inf
        # A hand-over has run out of time, and none has been stored in time since.
        self._is_behind = False

    def begin(self, step: Step) -> None:
        self._step = step
        if step.is_reset:
            # So that a prompt that is sent again finds its blocks.
            wait([save.future for save in self._saves.values()], self._options.patience)
            self._weights.may_have_changed = True
        for number in step.given_up:
            if (save := self._saves.get(number)) and not save.future.done():
                self._give_up(self._saves.pop(number), self._stalled_saves)
                self._report.saves.append((number, 0))
                self._counters.skip("saves_given_up")
        # An engine that sleeps can have empty steps, in which its weights are not mapped.
        if step.loads or not step.is_idle:
            self._weights.verify()
        for number, adapter in step.adapters.items():
            pending = self._names.get(number)
            self._names[number] = step.number, pending[1] if pending else self._namer.submit(self._name, self._weights.identity(adapter))
        for request_id, load in step.loads.items():
            job, weights = self._job(load), self._weights.identity(load.adapter)
            if sum(stalled.future.running() for stalled in self._stalled_loads) >= LOAD_THREADS:
                job.deadline = 0
            self._loads[request_id] = _Task(self._loader.submit(self._load, job, load, weights), job, load)

    def _job(self, transfer: Transfer) -> Job:
        return Job(Keys(transfer.keys), self._shard.fence(), monotonic() + self._options.timeout, transfer.ttl)

    def _name(self, weights: Identity) -> Chains:
        try:
            return self._shard.names(weights)
        except UltraKVError as error:
            self._counters.warn("A lookup in UltraKV failed: %s", error)
            self._counters.add(lookups=1, lookup_failures=1)
            if error.code in OUTAGES:
                self._outages.append(str(error))
            return ()

    def _pages(self, load: Transfer) -> list[int]:
        return [page for run in self._shard.own_runs(load.runs) for page in run.pages]

    def _load(self, job: Job, load: Transfer, weights: Identity) -> tuple[list[int], float | None]:
        """The pages that were not filled, and the seconds for the report."""
        job.wait_for_model()
        began, runs = monotonic(), self._shard.own_runs(load.runs)
        try:
            # Loads that wait behind a late one would be late too.
            if job.created > self._late_at:
                job.began, job.deadline = began, min(job.deadline, began + load.seconds)
                for count in self._shard.load(job, runs, scoped(self._shard.names(weights), load.scope)):
                    job.loaded += count
        except Exception as error:  # vLLM recomputes, whatever went wrong.
            self._counters.warn("A load from UltraKV failed: %s", error)
        missing, seconds = self._pages(load)[job.loaded :], monotonic() - began
        self._counters.add(loads=1, load_bytes=job.moved_bytes, load_seconds=seconds, load_failures=bool(missing))
        if not missing:
            return missing, seconds
        # A node ends a slow request a little before its deadline.
        if seconds < 0.8 * load.seconds or job.is_abandoned:
            return missing, None
        self._late_at = monotonic()
        return missing, math.inf

    def _save(self, job: Job, save: Transfer, weights: Identity, earlier: list[Future[Any]]) -> int:
        wait(earlier, max(job.deadline - monotonic(), 0))
        began, blocks = monotonic(), 0
        if job.deadline - began < self._options.timeout / 2:
            self._counters.skip("saves_skipped_backlog")
            return 0
        try:
            if not (names := self._shard.names(weights)):
                return 0
            blocks = self._shard.save(job, save.runs, scoped(names, save.scope))
        except Exception as error:  # It only costs a later miss.
            if not job.is_abandoned:
                self._counters.warn("A save to UltraKV failed: %s", error)
                self._counters.add(save_failures=1)
            code, has_waited = getattr(error, "code", None), monotonic() > began + self._options.patience
            if not job.moved_bytes and (code == "unreachable" or (code == "timeout" and has_waited)):
                self._outages.append(str(error))
        if job.moved_bytes and blocks == len(save.keys) and monotonic() < job.created + save.seconds:
            self._is_behind = False
        self._counters.add(saves=1, save_bytes=job.moved_bytes, save_seconds=monotonic() - began)
        return blocks

    def start_saves(self, step: Step) -> None:
        for number, save in step.saves.items():
            if not self._is_writer:
                self._report.saves.append((number, len(save.keys)))
                continue
            job, weights = self._job(save), self._weights.identity(save.adapter)
            if weights.is_known() and max(save.since, self._warned_since) < weights.since:
                self._warned_since = weights.since
                logger.warning("UltraKV saves no pages that depend on earlier weights; reset vLLM's prefix cache after an update")
            if save.since < max(weights.since, self._discarded_before):
                weights = Identity((), 0)
            earlier = [task.future for task in self._saves.values() if save.follows(task.transfer)]
            self._saves[number] = _Task(self._saver.submit(self._save, job, save, weights, earlier), job, save)
        self._weights.step = step.number + 1
        if handovers := [self._saves[number] for number, save in step.saves.items() if save.seconds and self._is_writer]:
            self._hand_over(handovers)

    def _hand_over(self, saves: list[_Task]) -> None:
        if not self._is_behind:
            saves[-1].job.wait_for_model()
            began, moved_bytes, pending = monotonic(), -1, {save.future for save in saves}
            deadline = began + max(save.transfer.seconds for save in saves)
            # A long prompt may take longer than a fault may, but only while bytes move.
            while pending and moved_bytes < (moved_bytes := sum(save.job.moved_bytes for save in self._saves.values())):
                pending = wait(pending, max(min(self._options.patience, deadline - monotonic()), 0)).not_done
            self._is_behind = bool(pending)
            self._report.handovers.append(monotonic() - began)
        if self._is_behind:
            self._counters.skip("handovers_skipped")

    def discard_pages(self) -> None:
        """Gives the saves a moment to finish, and abandons the rest. Afterwards none reads a page that exists now."""
        saves, self._discarded_before = [*self._saves.values(), *self._stalled_saves], self._weights.step
        wait([save.future for save in saves], self._options.lookup_timeout)
        for save in saves:
            save.job.is_abandoned = True
        wait([save.future for save in saves])

    def pending(self) -> list[Future[Any]]:
        return [*(task.future for task in (*self._loads.values(), *self._saves.values())), *(naming for _, naming in self._names.values())]

    def finished_loads(self) -> dict[str, list[int] | None]:
        """The pages that were not filled, for each request whose load has ended. `None` if some may yet be written, so it needs others."""
        if self._step.is_idle and not self._report.saves and (pending := self.pending()):
            wait(pending, _IDLE_WAIT_SECONDS, FIRST_COMPLETED)
        ended: dict[str, list[int] | None] = {}
        for name, load in list(self._loads.items()):
            if load.held is not None or load.future.done():
                del self._loads[name]
                if load.held is None:
                    ended[name], seconds = load.future.result()
                else:
                    ended[name], seconds = None if load.held else self._pages(load.transfer)[load.job.loaded :], math.inf
                if seconds is not None:
                    self._report.loads.append((name, seconds))
        return ended

    def _give_up(self, task: _Task, stalled: list[_Task]) -> None:
        task.job.is_abandoned, task.held = True, []
        if not task.future.cancel():
            task.held = task.job.using
            stalled.append(task)
            self._report.held += task.held

    def _is_late(self, load: _Task) -> bool:
        """Whether a load has fallen behind the pace that its time limit sets, or waits behind one that has."""
        job, patience = load.job, self._options.patience
        if job.began == math.inf:
            return job.created < self._late_at or monotonic() > job.deadline
        share = job.awaited / max(1, sum(len(run.pages) for run in self._shard.own_runs(load.transfer.runs)))
        return monotonic() > min(job.began + max(patience, share * load.transfer.seconds), job.deadline + _GRACE_SECONDS)

    def report(self) -> Report:
        report = self._report
        for stalled in (self._stalled_loads, self._stalled_saves):
            for task in [task for task in stalled if task.future.done()]:
                stalled.remove(task)
                report.released += task.held or ()
        # The scheduler reserves the pages before it learns, in the next step, that their load has failed.
        for load in self._loads.values():
            if load.held is None and not load.future.done() and self._is_late(load):
                self._give_up(load, self._stalled_loads)
                self._late_at = monotonic()
                if load.future.cancelled():
                    self._counters.add(loads=1, load_failures=1)
                elif load.held:
                    self._counters.warn("A load from UltraKV has stalled; %d pages stay reserved until it ends", len(load.held))
        for number in [number for number, save in self._saves.items() if save.future.done()]:
            report.saves.append((number, self._saves.pop(number).future.result()))
        for adapter, (step, naming) in list(self._names.items()):
            if naming.done():
                del self._names[adapter]
                report.names.append(Names(self._rank, adapter, step, naming.result()))
        while self._outages:
            report.outages.append(self._outages.pop())
        report.step, self._report = self._step.number, Report()
        return report

    def close(self) -> None:
        self._namer.shutdown(cancel_futures=True)
        self._loader.shutdown(wait=not self._stalled_loads, cancel_futures=True)
        self._saver.shutdown()
        self._shard.copier.close()
