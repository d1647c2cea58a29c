"""The worker's half of the connector: runs the scheduler's loads and saves on background threads, and reports their ends."""

from __future__ import annotations

import logging
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass
from time import monotonic
from typing import Any

from ..errors import UltraKVError
from ..keys import Keys
from ._config import Options
from ._copier import Job
from ._messages import Name, Names, Report, Step, Transfer
from ._shard import Shard
from ._weights import Identity, Weights

logger = logging.getLogger("vllm.ultrakv")

LOAD_THREADS = 2
# An idle engine polls in a tight loop, which would take the GIL from the transfers.
_IDLE_WAIT_SECONDS = 0.005
# A load that has not ended this long after its timeout is given up.
_GRACE_SECONDS = 1.0


@dataclass
class _Load:
    """A load by CUDA IPC cannot be cancelled, and ends only when the node does. So a late one fails, and its pages stay reserved."""

    missing: Future[list[int]]
    job: Job
    give_up_at: float
    # Set when it is given up.
    held: list[int] | None = None


class Worker:
    def __init__(self, shard: Shard, weights: Weights, options: Options, rank: int, *, is_writer: bool) -> None:
        self._shard, self._weights, self._options = shard, weights, options
        self._rank, self._is_writer = rank, is_writer
        self._loader = ThreadPoolExecutor(LOAD_THREADS, "ultrakv-load", shard.select_device)
        self._saver = ThreadPoolExecutor(1, "ultrakv-save", shard.select_device)
        self._namer = ThreadPoolExecutor(1, "ultrakv-name", shard.select_device)
        self._loads: dict[str, _Load] = {}
        self._given_up: list[_Load] = []
        self._saves: dict[int, tuple[Job, Future[int]]] = {}
        # By adapter, with the latest step that requested them.
        self._names: dict[int, tuple[int, Future[tuple[Name, ...]]]] = {}
        self._step = Step()
        self._warned_since = self._discarded_before = 0

    def begin(self, step: Step) -> None:
        self._step = step
        if step.is_reset:
            # So that a prompt that is sent again finds its blocks.
            wait([saving for _, saving in self._saves.values()], self._options.lookup_timeout)
            self._weights.may_have_changed = True
        # An engine that sleeps can have empty steps, in which its weights are not mapped.
        if step.loads or not step.is_idle:
            self._weights.verify()
        for number, adapter in step.adapters.items():
            pending = self._names.get(number)
            self._names[number] = step.number, pending[1] if pending else self._namer.submit(self._name, self._weights.identity(adapter))
        for request_id, load in step.loads.items():
            job, weights = self._job(load), self._weights.identity(load.adapter)
            has_thread = sum(stalled.missing.running() for stalled in self._given_up) < LOAD_THREADS
            missing = self._loader.submit(self._shard.load, job, load.runs, weights)
            self._loads[request_id] = _Load(missing, job, job.deadline + _GRACE_SECONDS if has_thread else 0)

    def _name(self, weights: Identity) -> tuple[Name, ...]:
        try:
            return self._shard.names(weights)
        except UltraKVError as error:
            logger.warning("A lookup in UltraKV failed: %s", error)
            self._shard.counters.add(lookups=1, lookup_failures=1)
            return ()

    def _job(self, transfer: Transfer) -> Job:
        return Job(Keys(transfer.keys), self._shard.fence(), monotonic() + self._options.timeout, transfer.ttl)

    def start_saves(self, step: Step) -> None:
        for number, save in step.saves.items():
            job, weights = self._job(save), self._weights.identity(save.adapter)
            if weights.checkpoints and max(save.since, self._warned_since) < weights.since:
                self._warned_since = weights.since
                logger.warning("UltraKV saves no pages that depend on earlier weights; reset vLLM's prefix cache after an update")
            if save.since < max(weights.since, self._discarded_before):
                weights = Identity((), 0)
            saving = self._saver.submit(self._shard.save, job, save.runs, weights) if self._is_writer else self._saver.submit(len, job.keys)
            self._saves[number] = job, saving
        self._weights.step = step.number + 1
        if handovers := [self._saves[number][1] for number, save in step.saves.items() if save.is_handover]:
            wait(handovers, self._options.timeout)

    def discard_pages(self) -> None:
        """Gives the saves a moment to finish, and abandons the rest. Afterwards none reads a page that exists now."""
        saves, self._discarded_before = [saving for _, saving in self._saves.values()], self._weights.step
        wait(saves, self._options.lookup_timeout)
        for job, _ in self._saves.values():
            job.deadline = 0
        wait(saves)

    def pending(self) -> list[Future[Any]]:
        loads = [load.missing for load in self._loads.values()]
        return [*loads, *(saving for _, saving in self._saves.values()), *(naming for _, naming in self._names.values())]

    def finished_loads(self) -> dict[str, list[int] | None]:
        """The pages that were not filled, for each request whose load has ended. `None` if it was given up, and needs other pages."""
        if self._step.is_idle and (pending := self.pending()):
            wait(pending, _IDLE_WAIT_SECONDS, FIRST_COMPLETED)
        ended = {name: self._loads.pop(name) for name, load in list(self._loads.items()) if load.held is not None or load.missing.done()}
        return {name: load.missing.result() if load.held is None else None for name, load in ended.items()}

    def _give_up_late_loads(self) -> tuple[list[int], list[int]]:
        """Returns the pages to reserve and those to release. The scheduler reserves them before it learns that their load has failed."""
        ended: list[_Load] = []
        running: list[_Load] = []
        held: list[int] = []
        for load in self._given_up:
            (ended if load.missing.done() else running).append(load)
        for load in self._loads.values():
            if load.held is None and not load.missing.done() and monotonic() > load.give_up_at:
                load.job.deadline = 0
                load.held = load.job.writing
                if load.missing.cancel():
                    self._shard.counters.add(loads=1, load_failures=1)
                else:
                    logger.warning("A load from UltraKV has stalled; %d pages stay reserved until it ends", len(load.held))
                running.append(load)
                held += load.held
        self._given_up = running
        return held, [page for load in ended for page in load.held or ()]

    def report(self) -> Report:
        saves = [(number, self._saves.pop(number)[1].result()) for number, (_, saving) in list(self._saves.items()) if saving.done()]
        names = [Names(self._rank, adapter, step, naming.result()) for adapter, (step, naming) in self._names.items() if naming.done()]
        for done in names:
            del self._names[done.adapter]
        return Report(saves, names, *self._give_up_late_loads())

    def close(self) -> None:
        self._namer.shutdown(cancel_futures=True)
        self._loader.shutdown(wait=not self._given_up, cancel_futures=True)
        self._saver.shutdown()
        self._shard.copier.close()
