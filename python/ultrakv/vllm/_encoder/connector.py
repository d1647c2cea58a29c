"""Adapts the scheduler's and the worker's halves to vLLM's interface for encoder caches."""

# mypy: disable-error-code="import-not-found, misc"
from __future__ import annotations

from typing import Any

import torch
from vllm.distributed.ec_transfer.ec_connector.base import ECConnectorBase, ECConnectorRole
from vllm.v1.worker.worker_base import WorkerBase

from .. import _hooks, _release
from .._breaker import outage_breaker
from .._stats import Counters
from .._vllm_config import VllmConfig
from .collector import Collector, lacks_reports
from .config import buffer_bytes, check_supported, media_config, parse_options
from .fetches import Fetches
from .messages import Report, Step
from .names import Names
from .scheduler import Scheduler
from .stats import SKIPS, Metrics, Stats
from .types import Request, SchedulerOutput, WorkerOutput
from .worker import Worker


class UltraKVEncoderConnector(ECConnectorBase):
    """Shares the outputs of vLLM's multimodal encoder through an UltraKV cluster.

    vLLM creates one instance in the scheduler and one in each worker.
    """

    _scheduler: Scheduler
    _fetches: Fetches
    _collector: Collector
    _worker: Worker

    @_release.refusing()
    def __init__(self, vllm_config: VllmConfig, role: ECConnectorRole) -> None:
        super().__init__(vllm_config, role)
        check_supported(vllm_config)
        self._options = parse_options(vllm_config)
        self._counters = Counters(SKIPS)
        self._lacks_reports = lacks_reports(vllm_config)
        if role is ECConnectorRole.SCHEDULER:
            self._start_scheduler(vllm_config)

    def _start_scheduler(self, config: VllmConfig) -> None:
        core = _hooks.caller("core", lambda it: isinstance(it, _release.engine_core()))
        engine = _hooks.caller("scheduler", lambda it: hasattr(it, "ec_connector"))
        names = Names(config, core, engine)
        # The workers now begin to identify their weights.
        names.get(None)
        names.end_step()
        self._fetches = Fetches(
            self._options,
            buffer_bytes(config),
            outage_breaker(engine, self._options),
            self._counters,
            prunes_video=bool(media_config(config).video_pruning_rate),
        )
        self._scheduler = Scheduler(config, engine, names, self._fetches, self._counters)
        self._collector = Collector(config, core.model_executor)

    def shutdown(self) -> None:
        for half in ("_fetches", "_worker"):
            if hasattr(self, half):
                getattr(self, half).close()

    def get_ec_connector_stats(self) -> Stats | None:
        if self.role is not ECConnectorRole.SCHEDULER:
            return None
        for reported in self._collector.poll():
            self._read(reported)
        counts = self._counters.take()
        return Stats(counts) if counts else None

    @classmethod
    def build_ec_connector_stats(cls, data: dict[str, float] | None = None) -> Stats:
        return Stats(data or {})

    @classmethod
    def build_prom_metrics(cls, *arguments: Any, **options: Any) -> Metrics:
        return Metrics(*arguments, **options)

    # The worker's methods.

    @_release.refusing()
    def start_worker_services(self) -> None:
        # vLLM calls this again whenever it loads the model.
        if not hasattr(self, "_worker"):
            worker = _hooks.caller("worker", lambda it: isinstance(it, WorkerBase))
            self._worker = Worker(worker, self._options, self._counters)

    def start_load_caches(self, encoder_cache: dict[str, torch.Tensor], **kwargs: object) -> None:
        self._worker.begin(self._get_connector_metadata(), encoder_cache)

    def start_save_caches(self, encoder_cache: dict[str, torch.Tensor], **kwargs: object) -> None:
        """An instance that only encodes gets no other call, and loads what another has encoded."""
        if not self.is_consumer:
            self.start_load_caches(encoder_cache)

    def save_caches(
        self, encoder_cache: dict[str, torch.Tensor], mm_hash: str, **kwargs: object
    ) -> None:
        self._worker.encoded(mm_hash)

    def get_finished(self, finished_req_ids: set[str]) -> tuple[None, None]:
        self._worker.end()
        return None, None

    def build_connector_worker_meta(self) -> Report | None:
        counts = None if self._lacks_reports else self._counters.take()
        return Report(counts) if counts else None

    # The scheduler's methods.

    def ensure_cache_available(self, request: Request, num_computed_tokens: int) -> bool:
        return self._scheduler.is_ready(request, num_computed_tokens)

    def has_cache_item(self, identifier: str) -> bool:
        return self._scheduler.promise(identifier)

    def update_state_after_alloc(self, request: Request, index: int) -> None:
        self._scheduler.allocated(request, index)

    def take_unavailable_requests(self) -> set[str]:
        return self._scheduler.take_refused()

    def build_connector_meta(self, scheduler_output: SchedulerOutput) -> Step:
        step = self._scheduler.build_step(scheduler_output)
        if self._lacks_reports and step.saves:
            self._collector.note_saves()
        return step

    def update_connector_output(self, connector_output: WorkerOutput) -> None:
        if report := connector_output.ec_connector_worker_meta:
            self._read(report.counts)

    def _read(self, counts: dict[str, float]) -> None:
        self._counters.add(**counts)
        if "encoder_handovers_skipped" in counts:
            self._fetches.note_slowness("a save ran out of time")

    def request_finished(self, request: Request) -> tuple[bool, None]:
        """Offers a proxy no metadata to send in place of the media, which a miss would need."""
        self._scheduler.forget(request)
        return False, None
