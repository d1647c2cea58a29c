"""A plug-in that vLLM loads before it reads its settings, which is earlier than any connector."""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

import copy
from typing import Any


def _is_only_a_cache(transfer: Any) -> bool:
    return bool(transfer and transfer.kv_connector == "UltraKVConnector" and transfer.kv_role == "kv_both")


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
        if media and not media.enable_mm_embeds and _is_only_a_cache(config.kv_transfer_config):
            config = copy.copy(config)
            config.kv_transfer_config = None
        resolve(config)

    VllmConfig._resolve_mm_embedding_inputs = resolve_without_the_cache
