"""The connector's options, the set-ups that it refuses, and the settings that determine a page's bytes."""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

import platform
from dataclasses import dataclass
from typing import Any

import torch
import vllm
from vllm.distributed.kv_transfer.kv_connector.utils import get_current_attn_backends
from vllm.v1.kv_cache_interface import FullAttentionSpec

from .._checkpoint import without_origin
from .._options import EngineOptions
from ..errors import RequestError
from ._pages import Pages

# The GPU backends whose tensors are ``[pages][heads][tokens][K, V][head_size]``.
_PLAIN_BACKENDS = {"FLASH_ATTN", "FLASHINFER", "TRITON_ATTN"}


@dataclass(frozen=True)
class Options(EngineOptions):
    """The contents of ``kv_connector_extra_config``."""

    gpu_ipc: bool = True
    share_pages: bool = False
    declare_layout: bool | None = None
    handover: bool = True

    def __post_init__(self) -> None:
        if not all(isinstance(flag, bool | None) for flag in (self.share_pages, self.declare_layout, self.handover)):
            raise RequestError("option_invalid", "share_pages, declare_layout and handover are true or false")


def check_parallelism(config: Any) -> None:
    parallel = config.parallel_config
    if parallel.decode_context_parallel_size * parallel.prefill_context_parallel_size > 1:
        detail = "UltraKVConnector does not support context parallelism"
        raise RequestError("model_unsupported", detail)
    # Each rank would have its own scheduler, and their lookups could end differently.
    if getattr(parallel, "distributed_executor_backend", None) == "external_launcher":
        raise RequestError("model_unsupported", "UltraKVConnector does not support the external launcher")
    # Only the last stage would call `wait_for_save`, so saves would hold their pages forever.
    if config.speculative_config and parallel.pipeline_parallel_size > 1 and not config.use_v2_model_runner:
        detail = "UltraKVConnector does not support speculative decoding with pipeline parallelism on model runner V1"
        raise RequestError("model_unsupported", detail)


def preferred_layout(config: Any) -> str | None:
    """On a GPU, the layout in which a page is one piece across all layers. vLLM ignores it if a backend does not support it."""
    model, cache = config.model_config, config.cache_config
    # vLLM refuses that layout if a kernel splits pages, as it may do with larger ones. Workers enlarge them to fit unequal layers.
    may_split = model.is_hybrid or cache.kv_cache_dtype_skip_layers or cache.block_size > (64 if model.use_mla else 16)
    return "BLHNC" if config.device_config.device_type == "cuda" and not may_split else None


def hashes_cover_media(config: Any) -> bool:
    """With both of its caches off, vLLM names media by a counter that restarts with it."""
    media = config.model_config.multimodal_config
    return not media or bool(media.mm_processor_cache_gb or config.cache_config.enable_prefix_caching)


def _backends(config: Any, layers: list[str] | None = None) -> list[str]:
    return sorted(backend.get_name() for backend in get_current_attn_backends(config, layers))


def with_layout(config: Any, pages: Pages, specs: dict[str, Any]) -> Pages:
    """The pages with a declared layout, if it is known how their kernel packs them."""
    if not all(type(spec) is FullAttentionSpec and spec.head_size == spec.head_size_v for spec in specs.values()):
        return pages
    backends = _backends(config, list(specs))
    # The kernels for AMX and for other processors pack tiles.
    is_tiled = torch.cpu._is_amx_tile_supported() and any(spec.dtype == torch.bfloat16 for spec in specs.values())
    if backends == ["CPU_ATTN"] and platform.machine() == "x86_64" and not is_tiled:
        return pages.declared(has_transposed_keys=True)
    return pages.declared(has_transposed_keys=False) if _PLAIN_BACKENDS.issuperset(backends) else pages


def draft_config(config: Any) -> Any:
    """The configuration of a draft model that has layers in the K/V cache."""
    speculative = config.speculative_config
    return speculative.draft_model_config if speculative and (speculative.use_eagle() or speculative.uses_draft_model()) else None


def _model_attributes(model: Any) -> list[Any]:
    media, hf_config = model.multimodal_config, model.hf_config.to_json_string()
    return [
        without_origin(hf_config),
        # LongRoPE chooses its frequencies by the engine's context length.
        "longrope" in hf_config and model.max_model_len,
        # A media hash covers the request's processing options, but not the engine's.
        media and (media.mm_processor_kwargs, media.video_pruning_rate),
        model.dtype,
        model.quantization,
        getattr(model, "quantization_config", None),
    ]


def page_attributes(config: Any, groups: dict[int, Pages]) -> list[Any]:
    """Everything but the weights and the tokens that determines a page's bytes."""
    cache, draft = config.cache_config, draft_config(config)
    return [
        vllm.__version__,
        _model_attributes(config.model_config),
        draft and (config.speculative_config.method, _model_attributes(draft)),
        cache.cache_dtype,
        cache.kv_cache_layout,
        _backends(config),
        [(number, pages.description, pages.kernel_family()) for number, pages in groups.items()],
    ]
