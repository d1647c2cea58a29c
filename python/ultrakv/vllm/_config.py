"""The connector's options, and the name under which a worker's pages are cached."""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

import hashlib
import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import vllm
from vllm.v1.kv_cache_interface import FullAttentionSpec

from .._options import EngineOptions
from ..errors import RequestError


@dataclass(frozen=True)
class Options(EngineOptions):
    """The contents of ``kv_connector_extra_config``."""

    gpu_ipc: bool = True


def layer_specs(config: Any, kv_cache_config: Any) -> dict[str, Any]:
    """The cache spec of each layer. Refuses what cannot be cached page by page."""
    groups = kv_cache_config.kv_cache_groups
    specs: dict[str, Any] = {}
    for group in groups:
        uniform = dict.fromkeys(group.layer_names, group.kv_cache_spec)
        specs |= getattr(group.kv_cache_spec, "kv_cache_specs", uniform)
    if len(groups) != 1 or not all(isinstance(spec, FullAttentionSpec) and not spec.non_causal for spec in specs.values()):
        detail = "UltraKVConnector needs one K/V cache group of causal full attention"
        raise RequestError("model_unsupported", detail)
    # This subclass of full attention replaces a running request's pages with an empty one.
    if any(hasattr(spec, "rswa_window") for spec in specs.values()):
        raise RequestError("model_unsupported", "UltraKVConnector does not support reference sliding-window attention")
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
    return specs


def hashes_cover_media(config: Any) -> bool:
    """With both of its caches off, vLLM names media by a counter that restarts with it."""
    media = config.model_config.multimodal_config
    return not media or bool(media.mm_processor_cache_gb or config.cache_config.enable_prefix_caching)


def _revision(model_config: Any) -> Any:
    """The hub's commit, or the sizes and times of a local model's files."""
    path = Path(model_config.model)
    if not path.exists():
        return getattr(model_config.revision, "resolved", model_config.revision)
    files = sorted(path.iterdir()) if path.is_dir() else [path]
    return [(f.name, f.stat().st_size, f.stat().st_mtime) for f in files if f.is_file()]


def model_name(config: Any, options: Options, pages: Any, shard: str) -> str:
    """A name that covers everything but the tokens that determines a page's bytes."""
    model, cache = config.model_config, config.cache_config
    speculative = config.speculative_config
    media, hf_config = model.multimodal_config, model.hf_config.to_json_string()
    facts = [
        vllm.__version__,
        model.model,
        options.revision or _revision(model),
        hf_config,
        # LongRoPE chooses its frequencies by the engine's context length.
        "longrope" in hf_config and model.max_model_len,
        # A media hash covers the request's processing options, but not the engine's.
        media and (media.mm_processor_kwargs, media.video_pruning_rate),
        model.dtype,
        model.quantization,
        config.load_config.load_format,
        speculative and (speculative.method, speculative.model),
        cache.cache_dtype,
        cache.block_size,
        cache.kv_cache_layout,
        pages,
    ]
    digest = hashlib.sha256(json.dumps(facts, default=str).encode()).hexdigest()
    return f"vllm/{model.model[-128:]}/{digest}/{shard}"
