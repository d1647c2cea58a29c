"""Adapts the scheduler's and the worker's halves to vLLM's connector interface."""

# mypy: disable-error-code="import-not-found, misc"
from __future__ import annotations

import logging
from typing import Any

from vllm.distributed import get_pp_group, get_tp_group
from vllm.distributed.kv_transfer.kv_connector.utils import get_current_attn_backends
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1

from ..client import Namespace
from ._config import Options, hashes_cover_media, layer_specs, model_name
from ._messages import FinishedSaves, Handshake, Step
from ._pages import pages_of
from ._scheduler import Scheduler
from ._worker import Worker

logger = logging.getLogger("vllm.ultrakv")


class UltraKVConnector(KVConnectorBase_V1):
    """Shares vLLM's K/V pages through an UltraKV cluster.

    vLLM creates one instance in the scheduler and one in each worker.
    """

    _worker: Worker

    def __init__(self, vllm_config: Any, role: Any, kv_cache_config: Any) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        transfer = vllm_config.kv_transfer_config
        # By default vLLM fails a request whose load misses. Its scheduler reads this
        # setting after it has created the connector.
        transfer.kv_load_failure_policy = "recompute"
        self._options = Options.parse(transfer.kv_connector_extra_config)
        self._specs = layer_specs(vllm_config, kv_cache_config)
        self._block_tokens = vllm_config.cache_config.block_size
        self._client = self._options.client()
        self._scheduler = Scheduler(self._block_tokens, self._options.lookup_timeout)
        self._scheduler.loads_enabled = transfer.is_kv_consumer
        self._scheduler.saves_enabled = transfer.is_kv_producer
        self._scheduler.media_enabled = hashes_cover_media(vllm_config)

    @property
    def requires_kv_delivery(self) -> bool:
        return False

    def _namespace(self, model: str) -> Namespace:
        salt = self._options.salt
        return self._client.namespace(model, salt=salt, tokens=self._block_tokens)

    def shutdown(self) -> None:
        if hasattr(self, "_worker"):
            self._worker.close()
        self._client.close()

    # The worker's methods.

    def register_kv_caches(self, kv_caches: dict[str, Any]) -> None:
        config, cache_config = self._vllm_config, self._kv_cache_config
        pages = pages_of(kv_caches, self._specs, cache_config.num_blocks)
        backends = sorted(b.get_name() for b in get_current_attn_backends(config))
        # Consecutive ranks hold identical pages if they outnumber the K/V heads, as
        # with an MLA latent. They share a name, and only the first one saves.
        replicas = cache_config.kv_tp_replicas
        tensor, pipeline = get_tp_group(), get_pp_group()
        shard, replica = divmod(tensor.rank_in_group, replicas)
        self._model = model_name(
            config,
            self._options,
            [pages.description, pages.kernel_family(), backends],
            f"tp{shard}of{tensor.world_size // replicas}/pp{pipeline.rank_in_group}of{pipeline.world_size}",
        )
        logger.info("UltraKV stores %d-byte blocks as %s", pages.block_bytes, self._model)
        cache, options = self._namespace(self._model), self._options
        self._worker = Worker(self._client, cache, pages, options.timeout, is_writer=replica == 0, use_ipc=options.gpu_ipc)

    def get_handshake_metadata(self) -> Handshake:
        return Handshake(self._model)

    def start_load_kv(self, forward_context: Any, **kwargs: Any) -> None:
        self._worker.start_loads(self._get_connector_metadata())

    def wait_for_layer_load(self, layer_name: str) -> None:
        """Does nothing: a request is scheduled only after its load."""

    def save_kv_layer(self, layer_name: str, kv_layer: Any, attn_metadata: Any, **kwargs: Any) -> None:
        """Does nothing: all layers are saved together, after the step."""

    def wait_for_save(self) -> None:
        self._worker.start_saves(self._get_connector_metadata())

    def get_finished(self, finished_req_ids: set[str]) -> tuple[None, set[str]]:
        return None, self._worker.finished_loads()

    def get_block_ids_with_load_errors(self) -> set[int]:
        return self._worker.failed_pages()

    def build_connector_worker_meta(self) -> FinishedSaves | None:
        numbers = self._worker.finished_saves()
        return FinishedSaves(numbers) if numbers else None

    # The scheduler's methods.

    def set_xfer_handshake_metadata_pp_aware(self, metadata: dict[tuple[int, int], Handshake]) -> None:
        models = {handshake.model for handshake in metadata.values()}
        self._scheduler.caches = [self._namespace(model) for model in models]
        self._scheduler.workers = len(metadata)

    def bind_gpu_block_pool(self, gpu_block_pool: Any) -> None:
        self._scheduler.pool = gpu_block_pool

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int | None, bool]:
        tokens = self._scheduler.matched_tokens(request, num_computed_tokens)
        return tokens, bool(tokens)

    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        self._scheduler.allocated(request, blocks, num_external_tokens)

    def build_connector_meta(self, scheduler_output: Any) -> Step:
        return self._scheduler.build_step(scheduler_output)

    def update_connector_output(self, connector_output: Any) -> None:
        if (finished := connector_output.kv_connector_worker_meta) is not None:
            self._scheduler.saves_finished(finished.numbers)

    def request_finished(self, request: Any, block_ids: list[int]) -> tuple[bool, None]:
        self._scheduler.finished(request, block_ids)
        return False, None

    def has_pending_push_work(self) -> bool:
        return self._scheduler.has_saves()

    def has_pending_block_frees(self) -> bool:
        return self._scheduler.saves_will_free_pages()

    def reset_cache(self) -> bool:
        logger.warning("UltraKV's blocks are shared; restart with a new salt instead")
        return False
