"""A plug-in that vLLM loads before it reads its settings, which is earlier than any connector."""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

import copy
from collections.abc import Iterator
from typing import Any

# With the role `kv_both`, these only load what engines have stored for later requests.
_CACHES = frozenset({"UltraKVConnector", "OffloadingConnector", "SimpleCPUOffloadConnector", "MooncakeStoreConnector"})


def _is_only_a_cache(settings: dict[str, Any]) -> bool:
    """Whether these connector settings have UltraKV, and nothing that receives K/V from a prefiller."""
    connectors = list(_connectors(settings))
    consumers = [it.get("kv_connector") for it in connectors if it.get("kv_role") != "kv_producer"]
    has_decoder = any(it.get("kv_role") == "kv_consumer" for it in connectors)
    return "UltraKVConnector" in consumers and not has_decoder and _CACHES.issuperset(consumers)


def _connectors(settings: dict[str, Any]) -> Iterator[dict[str, Any]]:
    if settings.get("kv_connector") != "MultiConnector":
        yield settings
        return
    for child in (settings.get("kv_connector_extra_config") or {}).get("connectors", ()):
        yield from _connectors(child)


def register() -> None:
    """Leaves ``--enable-mm-embeds`` as the user set it.

    vLLM turns it on for every K/V consumer, because a decoder may be sent embeddings. A client can then end the engine with one request.
    """
    from vllm.config import VllmConfig

    # Every vLLM in the environment loads this, so it must not fail in a release that the connector does not know.
    if not hasattr(VllmConfig, "_resolve_mm_embedding_inputs"):
        return
    resolve = VllmConfig._resolve_mm_embedding_inputs

    def resolve_without_the_cache(config: Any) -> None:
        media = config.model_config and config.model_config.multimodal_config
        transfer = config.kv_transfer_config
        is_cache = transfer and transfer.kv_role == "kv_both" and _is_only_a_cache(vars(transfer))
        if media and not media.enable_mm_embeds and is_cache:
            config = copy.copy(config)
            config.kv_transfer_config = None
        resolve(config)

    VllmConfig._resolve_mm_embedding_inputs = resolve_without_the_cache
