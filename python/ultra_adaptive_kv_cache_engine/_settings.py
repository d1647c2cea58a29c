"""Applies a ``KVCacheConfig`` to requests and to a node, and describes the fields that are not in effect."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

# For each field, the node's setting that changes it.
_NODE_SETTINGS = {
    "enabled": "cache.enabled",
    "max_tokens": "cache.tokens_max",
    "max_memory_mb": "cache.bytes_max",
    "block_size": "cache.block_tokens",
    "cache_strategy": "cache.strategy",
    "use_compression": "cache.compress",
    "compression_ratio": "cache.compression_ratio",
    "use_quantization": "cache.quantize",
    "quantization_bits": "cache.quantization_bits",
    "enable_prefetch": "cache.prefetch",
    "prefetch_size": "cache.prefetch_blocks",
    "enable_persistence": "persistence.enabled",
}
_STRATEGY_FIELDS = ("cache_strategy", "use_compression", "compression_ratio", "use_quantization", "quantization_bits", "prefetch_size")
_RUN_TIME_FIELDS = ("max_tokens", "max_memory_mb", *_STRATEGY_FIELDS)
# Requests under this salt store nothing, so they find nothing either.
_UNCACHED_SALT = "ultrakv-cache-disabled"


def uncached(request: Mapping[str, Any]) -> dict[str, Any]:
    """The request, kept from reusing the prefixes of other clients. A conversation keeps its salt, which identifies its history."""
    return dict(request) if request.get("continues") else {**request, "cache_salt": _UNCACHED_SALT}


def in_effect(stats: Mapping[str, Any]) -> dict[str, Any]:
    """The settings in a node's statistics. A node of the first release reports only its budget."""
    budget = {"max_tokens": stats["cache"]["tokens_max"], "max_memory_mb": stats["memory"]["limit_bytes"] >> 20}
    return {**budget, **stats.get("settings", {})}


def apply(wanted: Mapping[str, Any], actual: Mapping[str, Any], put: Callable[[str, dict[str, Any]], object]) -> None:
    """Sets the fields that can change at run time, through ``put(path, body)`` on the admin listener."""
    budget = {"tokens": wanted["max_tokens"]} if "max_tokens" in wanted else {}
    if "max_memory_mb" in wanted:
        budget["bytes"] = wanted["max_memory_mb"] << 20
    if budget:
        put("/v1/budget", budget)
    options = {name: wanted[name] for name in _STRATEGY_FIELDS if name in wanted}
    if options and "service" in actual:
        strategy = options.pop("cache_strategy", actual["cache_strategy"])
        put(f"/v1/services/{actual['service']}/strategy", {"strategy": strategy, **options})


def differences(wanted: Mapping[str, Any], actual: Mapping[str, Any], *, is_applied: bool) -> list[str]:
    """One message for each field that is not in effect. ``is_applied`` says whether :func:`apply` has run."""
    wanted = dict(wanted)
    if wanted.get("enabled") is False or "enabled" not in actual:
        wanted.pop("enabled", None)  # The client disables the cache itself, with each request.
    if wanted.get("use_compression") is False and actual.get("use_quantization"):
        del wanted["use_compression"]  # The node reports quantized blocks as compressed.
    if is_applied and "service" in actual:
        wanted.pop("compression_ratio", None)  # The node does not report a ratio that was set at run time.
    messages = []
    for name, setting in _NODE_SETTINGS.items():
        if name in wanted and wanted[name] != actual.get(name):
            value = actual.get(name, "not reported")
            remedy = ", or pass admin_url to apply it now" if name in _RUN_TIME_FIELDS and not is_applied else ""
            found = f"{name} is {'not set' if value is None else value} on the node, not {wanted[name]}"
            messages.append(f"{found}: set {setting} and restart the node{remedy}")
    if "persistence_path" in wanted:
        messages.append("persistence_path cannot be changed or compared from a client: set persistence.path on the node")
    return messages
