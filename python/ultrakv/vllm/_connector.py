"""Adapts the scheduler's and the worker's halves to vLLM's connector interface."""

# mypy: disable-error-code="import-not-found, misc"
from __future__ import annotations

import contextlib
import functools
import logging
import sys
from collections.abc import Callable
from typing import Any

from vllm.distributed import get_pp_group, get_tp_group
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, KVConnectorTransferResults, SupportsHMA
from vllm.v1.worker.worker_base import WorkerBase

from .._checkpoint import digest_of
from .._hooks import callers, wrap
from ..client import Namespace
from ..errors import RequestError
from . import _release
from ._config import Options, page_attributes, preferred_layout, with_layout
from ._copier import Copier
from ._heads import Rank, divide
from ._messages import Name, Report, Step
from ._pages import pages_of, shared_allocations
from ._parts import Parts
from ._scheduler import Scheduler
from ._shard import Shard
from ._stats import Counters, Metrics, Stats
from ._weights import Weights, name_version
from ._worker import LOAD_THREADS, Worker

logger = logging.getLogger("vllm.ultrakv")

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
    def __init__(self, vllm_config: Any, role: Any, kv_cache_config: Any) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        # By default vLLM fails a request whose load misses. Its scheduler reads this setting after it has created
        # the connector, from the outermost one: a `MultiConnector` gives its children copies.
        for connector in callers(KVConnectorBase_V1):
            connector._vllm_config.kv_transfer_config.kv_load_failure_policy = "recompute"
        self._options = Options.parse(vllm_config.kv_transfer_config.kv_connector_extra_config)
        _release.check_parallelism(vllm_config)
        self._parts = Parts(vllm_config, kv_cache_config)
        self._client = self._options.client()
        self._counters = Counters()
        self._failed_pages: set[int] = set()

    @property
    def requires_kv_delivery(self) -> bool:
        return False

    @classmethod
    def kv_cache_access(cls, kv_transfer_config: Any) -> Any:
        options = Options.parse(kv_transfer_config.kv_connector_extra_config)
        return _release.cache_access(uses_ipc=options.gpu_ipc and options.transport != "tcp")

    @classmethod
    def supports_lookahead_block_hashes(cls, kv_transfer_config: Any) -> bool:
        return True

    @classmethod
    def only_restores_canonical_kv(cls, kv_transfer_config: Any) -> bool:
        """Only whole pages are stored, so no unwritten slot comes back."""
        return True

    @classmethod
    def get_required_kvcache_layout(cls, vllm_config: Any) -> str | None:
        # A `MultiConnector` refuses children that prefer different layouts.
        is_child = sys._getframe(1).f_globals["__name__"].endswith(".multi_connector")
        with _release.refusing():
            return None if is_child else preferred_layout(vllm_config)

    def _namespace(self, name: Name) -> Namespace:
        cache = self._client.namespace(name.model, name.layout, self._options.salt, tokens=self._parts.block_tokens)
        scope = name.scope._asdict()
        return cache.for_user(scope.pop("cache_salt")).for_request(**scope)

    def shutdown(self) -> None:
        for half in ("_scheduler", "_worker"):
            if hasattr(self, half):
                getattr(self, half).close()
        self._client.close()

    def get_kv_connector_stats(self) -> Stats | None:
        return self._counters.take()

    @classmethod
    def build_kv_connector_stats(cls, data: dict[str, float] | None = None) -> Stats:
        return Stats(data or {})

    @classmethod
    def build_prom_metrics(cls, *arguments: Any, **options: Any) -> Metrics:
        return Metrics(*arguments, **options)

    # The worker's methods.

    def get_mem_pool_context(self) -> Any:
        is_shared = self._options.share_pages and self._vllm_config.device_config.device_type == "cpu"
        return shared_allocations(self._client) if is_shared else None

    @_release.refusing()
    def register_kv_caches(self, kv_caches: dict[str, Any]) -> None:
        config, cache_config, options = self._vllm_config, self._kv_cache_config, self._options
        if (worker := next(callers(WorkerBase), None)) is None:
            raise RequestError("model_unsupported", "UltraKVConnector cannot find vLLM's worker, so it would miss changes of the weights")
        weights, tensor, pipeline, parallel = Weights(worker, options.revision), get_tp_group(), get_pp_group(), config.parallel_config
        cached = {number: group for number, group in enumerate(self._parts.groups) if group.kind and group.specs}
        rank = Rank(tensor.rank_in_group, tensor.world_size, cache_config.kv_tp_replicas)
        heads = divide(config, list(cached.values()), kv_caches, weights.models(), rank, options.head_ranges)
        groups = {
            number: [pages_of(kv_caches, group.specs, cache_config.num_blocks, part) for part in heads.parts()]
            for number, group in cached.items()
        }
        declared = {number: [with_layout(config, pages, cached[number]) for pages in ranges] for number, ranges in groups.items()}
        attributes = page_attributes(config, {number: ranges[0] for number, ranges in groups.items()})
        stage = [pipeline.rank_in_group, pipeline.world_size, parallel.decode_context_parallel_size]
        if parallel.decode_context_parallel_size > 1:
            stage.append(parallel.cp_kv_cache_interleave_size)
        settings = [digest_of([attributes, number, heads.total, stage, options.revision]) for number in heads.owned]
        copier = Copier(self._client, list(groups.values()), LOAD_THREADS + heads.is_writer, options.timeout, use_ipc=options.gpu_ipc)
        shard = Shard(self._parts, groups, declared, settings, functools.cache(self._wants_layout), self._namespace, copier)
        number = pipeline.rank_in_group * tensor.world_size + tensor.rank_in_group
        self._worker = Worker(shard, weights, options, self._counters, number, is_writer=heads.is_writer)
        for name in ("sleep", "discard"):
            wrap(worker, name, self._before_unmapping)
        sizes = [ranges[0].block_bytes for ranges in groups.values()]
        logger.info("UltraKV stores %s in blocks of %s bytes, with the settings %s", heads, sizes, settings[0][:16])

    def _wants_layout(self) -> bool:
        wanted = self._options.declare_layout
        return self._client.has_codecs(timeout=self._options.lookup_timeout) if wanted is None else wanted

    def _before_unmapping(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        self._worker.discard_pages()
        return method(*arguments, **options)

    def start_load_kv(self, forward_context: Any, **kwargs: Any) -> None:
        self._worker.begin(self._get_connector_metadata())

    def wait_for_layer_load(self, layer_name: str) -> None:
        """Does nothing: a request is scheduled only after its load."""

    def save_kv_layer(self, layer_name: str, kv_layer: Any, attn_metadata: Any, **kwargs: Any) -> None:
        """Does nothing: all layers are saved together, after the step."""

    def wait_for_save(self) -> None:
        self._worker.start_saves(self._get_connector_metadata())

    def get_transfer_results(self, finished_req_ids: set[str]) -> Any:
        loads = self._worker.finished_loads()
        failed = set()
        for name, missing in loads.items():
            # A partial load is usable only if the model has a single chain. If a request fails as a whole, vLLM gives it new pages.
            if missing is not None and len(self._parts.all) == len(self._parts.groups) == 1:
                self._failed_pages.update(missing)
            elif missing != []:
                failed.add(name)
        return KVConnectorTransferResults(finished_recving=set(loads), failed_recving=failed)

    def get_finished(self, finished_req_ids: set[str]) -> tuple[None, set[str]]:
        return None, self.get_transfer_results(finished_req_ids).finished_recving

    def get_block_ids_with_load_errors(self) -> set[int]:
        failed, self._failed_pages = self._failed_pages, set()
        return failed

    def build_connector_worker_meta(self) -> Report:
        return self._worker.report()

    # The scheduler's methods.

    def set_xfer_handshake_metadata_pp_aware(self, metadata: dict[tuple[int, int], Any]) -> None:
        """Does nothing: a `MultiConnector` has one handshake, which is another child's. Workers report their names with each step."""

    @_release.refusing()
    def bind_kv_cache_manager(self, kv_cache_manager: Any) -> None:
        self._parts.managers = kv_cache_manager.coordinator.single_type_managers
        self._scheduler = Scheduler(self._vllm_config, self._options, kv_cache_manager, self._parts, self._namespace, self._counters)
        # vLLM collects events only in its steps, and blocks are also removed while it is idle.
        self._scheduler.events.publisher = next(filter(None, (getattr(it, "kv_event_publisher", None) for it in callers(object))), None)
        wrap(kv_cache_manager, "allocate_slots", self._scheduler.allocate)
        wrap(kv_cache_manager, "reset_prefix_cache", self._scheduler.reset)
        for core in set(callers(_release.engine_core())):
            wrap(core, "set_weight_version", functools.partial(self._set_weight_version, core))

    def _set_weight_version(self, core: Any, method: Callable[[str], None], weight_version: str) -> None:
        method(weight_version)
        name_version(core, weight_version)
        self._scheduler.forget_names()

    def on_new_request(self, request: Any) -> None:
        self._scheduler.state(request)

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int | None, bool]:
        tokens = self._scheduler.matched_tokens(request, num_computed_tokens)
        return tokens, bool(tokens)

    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        self._scheduler.allocated(request, blocks.get_block_ids(), num_external_tokens)

    def build_connector_meta(self, scheduler_output: Any) -> Step:
        return self._scheduler.build_step(scheduler_output)

    def update_connector_output(self, connector_output: Any) -> None:
        self._scheduler.update(connector_output)

    def request_finished(self, request: Any, block_ids: list[int]) -> tuple[bool, dict[str, str] | None]:
        return self.request_finished_all_groups(request, (block_ids,))

    def request_finished_all_groups(self, request: Any, block_ids: tuple[list[int], ...]) -> tuple[bool, dict[str, str] | None]:
        return False, self._scheduler.finished(request, block_ids)

    def take_events(self) -> list[Any]:
        return self._scheduler.events.take()

    def has_pending_push_work(self) -> bool:
        return bool(self._scheduler.saves)

    def has_pending_block_frees(self) -> bool:
        return bool(self._scheduler.saves.pinned())

    def reset_cache(self) -> bool:
        """Deletes nothing: other engines share the blocks, and other weights have other names."""
        return True
