"""Adapts the scheduler's and the worker's halves to vLLM's connector interface."""

# mypy: disable-error-code="import-not-found, misc"
from __future__ import annotations

import contextlib
import functools
from typing import Any

from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorTransferResults,
    SupportsHMA,
)
from vllm.v1.worker.worker_base import WorkerBase

from ..client import Namespace
from . import _access, _hooks, _release
from ._breaker import outage_breaker
from ._components import Components, OfferedState
from ._config import Options, preferred_layout
from ._description import other_connectors
from ._messages import Report, Step
from ._names import Name, Scope
from ._pages import shared_allocations
from ._scheduler import Scheduler
from ._shard import Shard
from ._siblings import siblings
from ._stats import SKIPS, Counters, Metrics, Stats
from ._types import Allocation, CacheManager, KVCacheConfig, Request, SchedulerOutput, WorkerOutput
from ._vllm_config import KVTransferConfig, VllmConfig
from ._weights import weights_of
from ._worker import LOAD_THREADS, Worker

_NAMESPACES_MAX = 1024
_MULTI_CONNECTOR = "vllm.distributed.kv_transfer.kv_connector.v1.multi_connector"

# `MultiConnector` finds the class of a child's statistics by its name alone.
with contextlib.suppress(ValueError):
    KVConnectorFactory.register_connector("UltraKVConnector", "ultrakv.vllm", "UltraKVConnector")


class UltraKVConnector(KVConnectorBase_V1, SupportsHMA):
    """Shares vLLM's K/V pages through an UltraKV cluster.

    vLLM creates one instance in the scheduler and one in each worker.
    """

    _scheduler: Scheduler
    _worker: Worker

    @_release.refusing()
    def __init__(self, vllm_config: VllmConfig, role: Any, kv_cache_config: KVCacheConfig) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        # By default vLLM fails a request whose load misses. Its scheduler reads this setting after
        # it has created the connector, from the outermost one: a `MultiConnector` gives its
        # children copies.
        for connector in _hooks.callers(lambda it: isinstance(it, KVConnectorBase_V1)):
            connector._vllm_config.kv_transfer_config.kv_load_failure_policy = "recompute"
            self._outer_config = connector._vllm_config
        self._options = Options.parse(vllm_config.kv_transfer_config.kv_connector_extra_config)
        _release.check_parallelism(vllm_config)
        self._components = Components(vllm_config, kv_cache_config)
        self._client = self._options.client()
        self._namespace = functools.lru_cache(_NAMESPACES_MAX)(self._new_namespace)
        self._counters = Counters(SKIPS)
        self._client._on_load = self._counters.add_loaded_blocks
        self._failed_pages: set[int] = set()

    @property
    def requires_kv_delivery(self) -> bool:
        return False

    @property
    def supports_transfer_polling(self) -> bool:
        return True

    @property
    def has_unordered_loads(self) -> bool:
        """Also as a producer, which loads for a prefill."""
        return True

    @classmethod
    def kv_cache_access(cls, kv_transfer_config: KVTransferConfig) -> Any:
        options = Options.parse(kv_transfer_config.kv_connector_extra_config)
        with _release.refusing():
            return _access.cache_access(options)

    @classmethod
    def supports_lookahead_block_hashes(cls, kv_transfer_config: KVTransferConfig) -> bool:
        return True

    @classmethod
    def only_restores_canonical_kv(cls, kv_transfer_config: KVTransferConfig) -> bool:
        """Only a model with states loads partly filled pages.

        Their other slots hold zeros, as in a page that vLLM has just allocated.
        """
        return True

    @classmethod
    def get_required_kvcache_layout(cls, vllm_config: VllmConfig) -> str | None:
        with _release.refusing():
            layout = preferred_layout(vllm_config, _release.specs_to_lay_out())
            # A `MultiConnector` refuses children that prefer different layouts.
            for parent in _hooks.variables(_MULTI_CONNECTOR, "vllm_config"):
                if not all(sibling.accepts_layout(layout) for sibling in siblings(parent)):
                    return None
            return layout

    def _new_namespace(self, name: Name) -> Namespace:
        tokens = self._components.block_tokens
        cache = self._client.namespace(name.model, name.layout, self._options.salt, tokens=tokens)
        return cache.in_parts(name.parts)

    def _open_cache(self, name: Name, scope: Scope) -> Namespace:
        cache = self._namespace(name)
        if not any(scope):
            return cache
        options = scope._asdict()
        options["began"] = scope.began_wall_time()
        return cache.for_user(options.pop("cache_salt")).for_request(**options)

    def shutdown(self) -> None:
        for half in ("_scheduler", "_worker"):
            if hasattr(self, half):
                getattr(self, half).close()
        self._client.close()

    def get_kv_connector_stats(self) -> Stats | None:
        counts = self._counters.take()
        return Stats(counts) if counts else None

    @classmethod
    def build_kv_connector_stats(cls, data: dict[str, float] | None = None) -> Stats:
        return Stats(data or {})

    @classmethod
    def build_prom_metrics(cls, *arguments: Any, **options: Any) -> Metrics:
        return Metrics(*arguments, **options)

    # The worker's methods.

    def get_mem_pool_context(self) -> Any:
        is_shared = (
            self._options.share_pages and self._vllm_config.device_config.device_type == "cpu"
        )
        return shared_allocations(self._client) if is_shared else None

    @_release.refusing()
    def register_kv_caches(self, kv_caches: dict[str, Any]) -> None:
        worker = _hooks.caller("worker", lambda it: isinstance(it, WorkerBase))
        weights = weights_of(worker, self._options.revision)
        shard = Shard(
            self._vllm_config,
            self._kv_cache_config,
            _access.on_one_storage(worker, kv_caches),
            weights.models(),
            self._components,
            self._options,
            self._client,
            self._open_cache,
            LOAD_THREADS,
        )
        self._worker = Worker(shard, weights, self._options, self._counters)
        _hooks.install("worker's memory", worker, self._worker)
        worker.ultrakv_start_saves = self._worker.start_saves

    def unregister_kv_caches(self) -> None:
        self._worker.release_pages()

    def restore_kv_caches(self) -> None:
        self._worker.restore_pages()

    def start_load_kv(self, forward_context: object, **kwargs: object) -> None:
        self._worker.begin(self._get_connector_metadata())

    def wait_for_layer_load(self, layer_name: str) -> None:
        """Does nothing: a request is scheduled only after its load."""

    def save_kv_layer(
        self, layer_name: str, kv_layer: object, attn_metadata: object, **kwargs: object
    ) -> None:
        """Does nothing: all layers are saved together, after the step."""

    def wait_for_save(self) -> None:
        self._worker.end(self._get_connector_metadata())

    def get_transfer_results(self, finished_req_ids: set[str]) -> KVConnectorTransferResults:
        loads = self._worker.finished_loads()
        failed = set()
        # A partial load is usable only if the model has a single chain. If a request fails as a
        # whole, vLLM gives it new pages.
        has_one_chain = len(self._components.all) == len(self._components.groups) == 1
        for request_id, result in loads.items():
            if result.is_stalled or (result.missing and not has_one_chain):
                failed.add(request_id)
            else:
                self._failed_pages.update(result.missing)
        return KVConnectorTransferResults(finished_recving=set(loads), failed_recving=failed)

    def get_finished(self, finished_req_ids: set[str]) -> tuple[None, set[str]]:
        return None, self.get_transfer_results(finished_req_ids).finished_recving

    def get_block_ids_with_load_errors(self) -> set[int]:
        failed = self._failed_pages
        self._failed_pages = set()
        return failed

    def build_connector_worker_meta(self) -> Report:
        return self._worker.report()

    # The scheduler's methods.

    def set_xfer_handshake_metadata_pp_aware(self, metadata: dict[tuple[int, int], Any]) -> None:
        """Does nothing: a `MultiConnector` has one handshake, which is another child's.

        Workers report their names with each step.
        """

    @_release.refusing()
    def bind_kv_cache_manager(self, kv_cache_manager: CacheManager) -> None:
        manager = kv_cache_manager
        scheduler = _hooks.caller(
            "scheduler", lambda it: getattr(it, "kv_cache_manager", None) is manager
        )
        # Without a core, nothing can give the weights a version.
        core = next(_hooks.callers(lambda it: isinstance(it, _release.engine_core())), None)
        self._components.bind(manager.coordinator)
        self._scheduler = Scheduler(
            self._vllm_config,
            self._options,
            core,
            manager,
            self._components,
            self._open_cache,
            self._client.end_holds,
            outage_breaker(scheduler, self._options),
            self._counters,
            other_connectors(self._outer_config),
        )
        # vLLM collects events only in its steps, and blocks are also removed while it is idle.
        self._scheduler.events.publisher = scheduler.kv_event_publisher
        _hooks.install("cache manager", manager, self._scheduler)
        _hooks.install("scheduler", scheduler, self._scheduler)
        if core is not None:
            _hooks.install("engine core", core, self._scheduler)
            _hooks.install("engine process", core, self._scheduler)

    def may_load_async(self, request: Request) -> bool:
        return self._scheduler.state(request).may_load and not _release.skips_loads(request)

    def on_new_request(self, request: Request) -> None:
        self._scheduler.state(request)

    def get_num_new_matched_tokens(
        self, request: Request, num_computed_tokens: int
    ) -> tuple[int | None, bool]:
        tokens = self._scheduler.matched_tokens(request, num_computed_tokens)
        return tokens, bool(tokens)

    def update_state_after_alloc(
        self, request: Request, blocks: Allocation, num_external_tokens: int
    ) -> None:
        self._scheduler.allocated(request, blocks, num_external_tokens)

    def build_connector_meta(self, scheduler_output: SchedulerOutput) -> Step:
        return self._scheduler.build_step(scheduler_output)

    def update_connector_output(self, connector_output: WorkerOutput) -> None:
        self._scheduler.update(connector_output)

    def register_finished_partial_tail(
        self,
        request: Request,
        block_ids: tuple[list[int], ...],
        partial_tail_offloads: list[OfferedState],
    ) -> bool:
        self._scheduler.save_tail(request, block_ids, partial_tail_offloads)
        return False

    def request_finished(
        self, request: Request, block_ids: list[int]
    ) -> tuple[bool, dict[str, str] | None]:
        return self.request_finished_all_groups(request, (block_ids,))

    def request_finished_all_groups(
        self, request: Request, block_ids: tuple[list[int], ...]
    ) -> tuple[bool, dict[str, str] | None]:
        return False, self._scheduler.finished(request, block_ids)

    def take_events(self) -> list[Any]:
        return self._scheduler.events.take()

    def has_pending_push_work(self) -> bool:
        return self._scheduler.has_work()

    def has_pending_block_frees(self) -> bool:
        return bool(self._scheduler.saves.pinned())

    def reset_cache(self) -> bool:
        """Deletes nothing: other engines share the blocks, and other weights have other names."""
        return True
