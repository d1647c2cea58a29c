"""The parts of SGLang that the backend relies on. Importing this module checks them."""

from __future__ import annotations

import dataclasses
from importlib import import_module
from typing import Any

import sglang

from .errors import RequestError

# The fields of the storage configuration that the backend reads, and those that it knows to be optional or without effect on it.
_FIELDS = {"tp_rank", "tp_size", "pp_rank", "pp_size", "attn_cp_rank", "attn_cp_size", "dcp_rank", "dcp_size", "is_mla_model"}
_FIELDS |= {"model_name", "should_split_heads", "extra_config"}
_OTHER_FIELDS = {"rank_replicated", "enable_storage_metrics", "is_page_first_layout", "tp_lcm_size", "dp_rank", "logical_page_size"}

version = getattr(sglang, "__version__", "of unknown version")


def unsupported_release(cause: object) -> RequestError:
    return RequestError("model_unsupported", f"UltraKVStorage supports SGLang 0.5.23 to 1.0.1, and cannot serve SGLang {version} ({cause})")


def _require(owner: Any, *names: str) -> None:
    fields = getattr(owner, "__dataclass_fields__", ())
    if missing := [name for name in names if name not in fields and not hasattr(owner, name)]:
        raise unsupported_release(f"{owner.__name__} has no {', '.join(missing)}")


def check_config(config: Any) -> None:
    """Refuses any other field that is in use, such as those of unified keys: it may change a page's bytes, or the rank that writes it."""
    for field in dataclasses.fields(config):
        default = field.default if field.default_factory is dataclasses.MISSING else field.default_factory()
        if field.name not in _FIELDS | _OTHER_FIELDS and getattr(config, field.name) != default:
            raise unsupported_release(f"its storage configuration sets {field.name}")


try:
    runtime_context = import_module("sglang.srt.runtime_context")
    hicache = import_module("sglang.srt.mem_cache.hicache_storage")
    hashing = import_module("sglang.srt.mem_cache.utils")
    tree = import_module("sglang.srt.mem_cache.unified_radix_cache")
    controller = import_module("sglang.srt.mem_cache.hybrid_cache.hybrid_cache_controller")
except ImportError as error:
    raise unsupported_release(error) from error

_require(runtime_context, "get_context", "get_model", "get_spec", "get_lora", "RuntimeContext")
_require(runtime_context.RuntimeContext, "config_leaf")
_require(hashing, "get_storage_hash_str")
_require(tree, "UnifiedRadixCache", "RadixKey")
_require(tree.UnifiedRadixCache, "match_prefix", "insert", "get_prefix_hash_values")
_require(tree.RadixKey, "cache_salt", "maybe_to_bigram_view")
_require(controller, "HybridCacheController")
_require(controller.HybridCacheController, "_page_transfer")
_require(hicache, "HiCacheStorage", "HiCacheStorageConfig", "HiCacheStorageExtraInfo")
_require(hicache, "PoolHitPolicy", "PoolName", "PoolTransfer", "PoolTransferResult")
_require(hicache.HiCacheStorage, "register_mem_pool_host", "register_mem_host_pool_v2", "batch_get_v1", "batch_set_v1")
_require(hicache.HiCacheStorage, "batch_exists_v2", "batch_get_v2", "batch_set_v2")
_require(hicache.HiCacheStorageConfig, *sorted(_FIELDS), "is_storage_writer")
_require(hicache.HiCacheStorageExtraInfo, "prefix_keys")
_require(hicache.PoolHitPolicy, "TRAILING_PAGES")
_require(hicache.PoolName, "KV", "MAMBA", "DRAFT", "DRAFT_SWA")
_require(hicache.PoolTransfer, "name", "keys", "host_indices", "hit_policy")
_require(hicache.PoolTransferResult, "kv_hit_pages", "extra_pool_hit_pages", "restorable_prefix_pages")
