"""The encoder connector's options, the set-ups that it refuses, and the settings in its keys."""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

import json
import math
from dataclasses import fields
from pathlib import Path
from typing import Any

import vllm
from vllm.transformers_utils.processor import get_processor_config

from ..._checkpoint import without_origin
from ..._options import EngineOptions
from ...errors import RequestError
from .._config import model_attributes
from .._vllm_config import MediaConfig, ModelConfig, VllmConfig

_CREDENTIALS = ("token", "token_file")
# These options of the K/V connector do not go to another cluster.
_CONNECTION = (*_CREDENTIALS, "service", "transport", "ca")


def _kv_options(name: str | None, extra: dict[str, Any]) -> dict[str, Any] | None:
    """Those of UltraKV's K/V connector, which may be a child of a `MultiConnector`."""
    if name == "UltraKVConnector":
        return extra
    for child in extra.get("connectors", ()):
        found = _kv_options(child.get("kv_connector"), child.get("kv_connector_extra_config", {}))
        if found is not None:
            return found
    return None


def parse_options(config: VllmConfig) -> EngineOptions:
    """`ec_connector_extra_config`, with the K/V connector's options as defaults."""
    own = config.ec_transfer_config.ec_connector_extra_config
    transfer = config.kv_transfer_config
    given = None
    if transfer:
        given = _kv_options(transfer.kv_connector, transfer.kv_connector_extra_config)
    if given is None:
        return EngineOptions.parse(own, "ec_connector_extra_config")
    if own.get("revision", given.get("revision")) != given.get("revision"):
        detail = "the encoder connector and the K/V connector have different revisions"
        raise RequestError("option_invalid", detail, "set it only in kv_connector_extra_config")
    names = {option.name for option in fields(EngineOptions)}
    url = given.get("url", EngineOptions.url)
    if own.get("url", url) != url:
        names.difference_update(_CONNECTION)
    # An inherited `token_file` would win over this connector's own `token`.
    if own.keys() & _CREDENTIALS:
        names.difference_update(_CREDENTIALS)
    defaults = {name: value for name, value in given.items() if name in names}
    return EngineOptions.parse(defaults | own, "ec_connector_extra_config")


def buffer_bytes(config: VllmConfig) -> int:
    size = config.ec_transfer_config.ec_buffer_size
    if not 1 <= size < math.inf:
        raise RequestError("option_invalid", "ec_buffer_size is a positive number of bytes")
    return int(size)


def media_config(config: VllmConfig) -> MediaConfig:
    media = config.model_config.multimodal_config
    assert media is not None, "check_supported refuses a model that takes only text"
    return media


def _unsupported(config: VllmConfig) -> str | None:
    if config.model_config.multimodal_config is None:
        return "a model that takes only text"
    # vLLM does not keep their encoder's output by item.
    if config.model_config.is_encoder_decoder:
        return "encoder-decoder models"
    # Each rank would have its own scheduler, and their loads could end differently.
    if config.parallel_config.distributed_executor_backend == "external_launcher":
        return "the external launcher"
    device = config.device_config.device_type
    return None if device in ("cpu", "cuda") else f"the device {device}"


def check_supported(config: VllmConfig) -> None:
    if what := _unsupported(config):
        raise RequestError("model_unsupported", f"UltraKVEncoderConnector does not support {what}")


def _normalization(model: ModelConfig, media: MediaConfig) -> object:
    """The settings by which the device normalizes pixels, if the processor leaves that to it."""
    if not media.mm_device_do_normalize:
        return None
    processor = get_processor_config(model.model, revision=model.revision)
    return without_origin(json.dumps([processor, model.hf_image_processor_config], default=str))


def encoder_attributes(config: VllmConfig) -> list[Any]:
    """Everything but the weights and the processed input that determines an item's numbers.

    The hardware and the parallel sizes change only their rounding, and an encoding instance often
    has others than its consumers.
    """
    model = config.model_config
    media = media_config(config)
    scales = media.mm_encoder_fp8_scale_path and Path(media.mm_encoder_fp8_scale_path).read_text()
    settings = [_normalization(model, media), media.mm_encoder_attn_dtype, scales]
    return [vllm.__version__, model_attributes(model), model.model_impl, settings]
