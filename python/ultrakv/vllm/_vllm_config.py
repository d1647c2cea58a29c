"""The members of vLLM's configuration that the connector reads.

One that a supported release lacks is usually left out, and read with `getattr`.
"""

from __future__ import annotations

from typing import Any, Protocol


class MediaConfig(Protocol):
    """vLLM's `MultiModalConfig`."""

    mm_processor_cache_gb: float
    mm_processor_kwargs: dict[str, object] | None
    mm_device_do_normalize: bool | None
    mm_encoder_attn_dtype: str | None
    mm_encoder_fp8_scale_path: str | None
    video_pruning_rate: float | None


class PretrainedConfig(Protocol):
    def to_json_string(self) -> str: ...


class ModelConfig(Protocol):
    model: str
    revision: str | None
    served_model_name: str
    model_impl: str
    runner_type: str
    dtype: object
    quantization: str | None
    max_model_len: int
    is_hybrid: bool
    is_encoder_decoder: bool
    use_mla: bool
    hf_config: PretrainedConfig
    hf_image_processor_config: dict[str, object]
    multimodal_config: MediaConfig | None


class CacheConfig(Protocol):
    block_size: int
    cache_dtype: str
    kv_cache_layout: object
    kv_cache_dtype_skip_layers: list[str]
    enable_prefix_caching: bool
    # From 0.34 on. It is `None` unless the user has chosen.
    enable_extensible_kv_cache: bool | None


class SchedulerConfig(Protocol):
    max_num_batched_tokens: int
    enable_chunked_prefill: bool


class ParallelConfig(Protocol):
    world_size: int
    pipeline_parallel_size: int
    decode_context_parallel_size: int
    prefill_context_parallel_size: int
    enable_eplb: bool
    cp_kv_cache_interleave_size: int
    distributed_executor_backend: object


class DeviceConfig(Protocol):
    device_type: str


class KVTransferConfig(Protocol):
    kv_connector: str | None
    engine_id: str
    kv_connector_extra_config: dict[str, Any]
    is_kv_producer: bool
    is_kv_consumer: bool


class ECTransferConfig(Protocol):
    ec_connector_extra_config: dict[str, Any]
    ec_buffer_size: float
    is_ec_producer: bool
    is_ec_consumer: bool


class VllmConfig(Protocol):
    model_config: ModelConfig
    cache_config: CacheConfig
    scheduler_config: SchedulerConfig
    parallel_config: ParallelConfig
    device_config: DeviceConfig
    # Each is `None` without a connector of its kind.
    kv_transfer_config: KVTransferConfig
    ec_transfer_config: ECTransferConfig
    is_mm_encoder_only: bool
    lora_config: object
    # Its members differ between releases.
    speculative_config: Any
