"""The connector's options, and the settings that determine a page's bytes."""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

import platform
import warnings
from dataclasses import dataclass
from fractions import Fraction
from typing import Any

import torch
import vllm
from vllm.distributed.kv_transfer.kv_connector.utils import get_current_attn_backends

from .._checkpoint import without_origin
from .._options import EngineOptions
from ..errors import RequestError
from ._pages import Packing, Pages
from ._release import Group, draft_config, lookahead_tokens
from ._vllm_config import ModelConfig, VllmConfig

# The GPU backends whose tensors are ``[pages][heads][tokens][K, V][head_size]``.
_PLAIN_BACKENDS = {"FLASH_ATTN", "FLASHINFER", "TRITON_ATTN"}
# Those with a latent for each token, ``[pages][1][tokens][numbers]``.
_LATENT_BACKENDS = {
    "AITER_TRITON_MLA",
    "CUTLASS_MLA",
    "FLASH_ATTN_MLA",
    "FLASHINFER_MLA",
    "FLASHMLA",
    "KIMI_K3_KV_BALANCED_MLA",
    "ROCM_AITER_MLA",
    "TOKENSPEED_MLA",
    "TRITON_MLA",
}


@dataclass(frozen=True)
class Options(EngineOptions):
    """The contents of ``kv_connector_extra_config``."""

    gpu_ipc: bool = True
    gpu_descriptors: bool = True
    share_pages: bool = False
    declare_layout: bool | None = None
    handover: bool = True
    late_saves: bool = True
    head_ranges: int | None = None
    load_margin: float | None = None

    def __post_init__(self) -> None:
        if not all(
            isinstance(flag, bool | None)
            for flag in (self.share_pages, self.declare_layout, self.handover, self.late_saves)
        ):
            raise RequestError(
                "option_invalid",
                "share_pages, declare_layout, handover and late_saves are true or false",
            )
        if not isinstance(self.gpu_descriptors, bool):
            raise RequestError("option_invalid", "gpu_descriptors is true or false")
        if self.head_ranges is not None:
            warnings.warn("head_ranges has no effect; remove it", FutureWarning, stacklevel=2)
        if not (type(self.load_margin or 0) in (int, float) and (self.load_margin or 0) >= 0):
            raise RequestError("option_invalid", "load_margin is a number of seconds, 0 or more")

    def margin(self, *, is_cpu: bool) -> float:
        """The seconds by which a load may be slower than the prefill that it replaces."""
        if self.load_margin is not None:
            return self.load_margin
        # On a CPU, the model and the transfers share cores, so their times are too noisy to
        # compare closely.
        return self.lookup_timeout / (4 if is_cpu else 1000)

    @property
    def patience(self) -> float:
        """The seconds for which a fault of the cache may delay the engine: as long as a lookup
        waits for one node.
        """
        return self.lookup_timeout / 2


def preferred_layout(config: VllmConfig, specs: list[Any]) -> str | None:
    """On a GPU, a layout in which a page is one piece.

    vLLM ignores it if a backend does not support it.
    """
    model = config.model_config
    cache = config.cache_config
    if config.device_config.device_type != "cuda" or model.is_hybrid:
        return None
    # With all layers of a page together, vLLM refuses to start if a kernel splits pages. Every
    # kernel takes these sizes whole, but workers enlarge pages to fit unequal layers.
    may_split = cache.kv_cache_dtype_skip_layers or cache.block_size not in (16, 32, 64)
    # It would also pad the groups of such layers, which costs cache.
    is_unequal = len({spec.page_size_bytes for spec in specs}) > 1 and not model.use_mla
    return (None if model.use_mla else "LBHNC") if may_split or is_unequal else "BLHNC"


def hashes_cover_media(config: VllmConfig) -> bool:
    """With both of its caches off, vLLM names media by a counter that restarts with it."""
    media = config.model_config.multimodal_config
    return not media or bool(
        media.mm_processor_cache_gb or config.cache_config.enable_prefix_caching
    )


def _backends(config: VllmConfig, layers: list[str] | None = None) -> list[str]:
    return sorted(backend.get_name() for backend in get_current_attn_backends(config, layers))


def _has_only_numbers(specs: dict[str, Any]) -> bool:
    """The other modes of quantization have scales within the page."""
    return all(
        spec.kv_quant_mode <= 1 and spec.state_content_bytes is spec.num_head_slots is None
        for spec in specs.values()
    )


def has_plain_heads(config: VllmConfig, specs: dict[str, Any]) -> bool:
    """Whether each head of these layers has its keys and values, and nothing else, in its own
    part of a page.
    """
    if not _has_only_numbers(specs):
        return False
    return (_PLAIN_BACKENDS | {"CPU_ATTN"}).issuperset(_backends(config, list(specs)))


def packing_of(config: VllmConfig, group: Group) -> Packing | None:
    """How the kernel packs the pages of full attention, if that is known."""
    specs = group.specs
    if group.kind != "full" or not _has_only_numbers(specs):
        return None
    backends = _backends(config, list(specs))
    if backends != ["CPU_ATTN"]:
        is_known = (_PLAIN_BACKENDS | _LATENT_BACKENDS).issuperset(backends)
        return Packing.PLAIN if is_known else None
    # The kernels for AMX and for other processors pack tiles. vLLM chooses by the model's type.
    is_tiled = torch.cpu._is_amx_tile_supported() and config.model_config.dtype == torch.bfloat16
    return Packing.TRANSPOSED_KEYS if platform.machine() == "x86_64" and not is_tiled else None


def with_layout(config: VllmConfig, pages: Pages, group: Group) -> Pages:
    """The pages with a declared layout, if they have keys and values of one size."""
    specs = group.specs
    if group.kind != "full" or any(spec.head_size != spec.head_size_v for spec in specs.values()):
        return pages
    return pages.declared() if has_plain_heads(config, specs) else pages


def model_attributes(model: ModelConfig) -> list[Any]:
    """The settings of a model, besides its weights, that determine what it computes."""
    media = model.multimodal_config
    hf_config = model.hf_config.to_json_string()
    return [
        without_origin(hf_config),
        # LongRoPE chooses its frequencies by the engine's context length.
        "longrope" in hf_config and model.max_model_len,
        # A media hash covers the request's processing options, but not the engine's.
        media
        and (
            media.mm_processor_kwargs,
            media.video_pruning_rate,
            getattr(media, "video_pruning_method", None),
        ),
        model.dtype,
        model.quantization,
        getattr(model, "quantization_config", None),
    ]


def page_attributes(config: VllmConfig, groups: dict[int, Pages], share: Fraction) -> list[Any]:
    """Everything but the weights and the tokens that determines the bytes of a range of heads."""
    cache = config.cache_config
    draft = draft_config(config)
    return [
        vllm.__version__,
        model_attributes(config.model_config),
        draft
        and (config.speculative_config.method, model_attributes(draft), lookahead_tokens(config)),
        cache.cache_dtype,
        cache.kv_cache_layout,
        _backends(config),
        [
            (number, pages.description(share), pages.kernel_family())
            for number, pages in groups.items()
        ],
    ]
