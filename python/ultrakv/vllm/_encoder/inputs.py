"""Recognizes the features of a request on which the encoder does not or cannot run."""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

import logging

from vllm.distributed.ec_transfer.ec_connector.utils import PlaceholderMetadataResolver

from .._types import Feature
from .._vllm_config import VllmConfig
from .types import Request, Scheduler

logger = logging.getLogger("vllm.ultrakv")


def is_embedded(feature: Feature) -> bool:
    """Whether the client has sent the item itself, and not its media."""
    names = (feature.modality, *(feature.data or ()))
    return any(name.endswith("_embeds") for name in names)


class InputCheck:
    """With any encoder connector, vLLM accepts a feature that is only a layout and an identifier.

    A client chose that identifier, so nothing is loaded for it. From 0.35 on, vLLM then fails the
    request. Earlier releases would run the encoder without an input, which ends the engine.
    """

    def __init__(self, config: VllmConfig, engine: Scheduler) -> None:
        self._is_needed = not hasattr(engine, "_reject_on_missing_encoder_input")
        self._layouts = PlaceholderMetadataResolver(config.model_config)

    def is_missing(self, request: Request, feature: Feature) -> bool:
        if not self._is_needed or not feature.data:
            return False
        given = {name for name, field in feature.data.items() if field.data is not None}
        if given - self._layouts.fields_for(feature.modality):
            return False
        logger.warning(
            "UltraKV fails %r: it loads an item only for a request that has the %s itself",
            request.request_id,
            feature.modality,
        )
        return True
