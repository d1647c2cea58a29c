"""A model's layers as vLLM describes them, with shrunken bytes."""

import torch
from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager, MambaManager, SlidingWindowManager
from vllm.v1.kv_cache_interface import AttentionSpec, MambaSpec, MLAAttentionSpec

from .models import State

_TYPES = {1: torch.uint8, 2: torch.bfloat16}
# A kernel can export a state after a multiple of this many tokens.
_EXPORT_TOKENS = 16


def _attention_spec(setup, layer):
    fields = {
        "block_size": layer.page_tokens or setup.block_tokens,
        "head_size": max(1, round(layer.size / setup.cache.scale)),
        "dtype": _TYPES[layer.width],
    }
    if layer.heads:
        return AttentionSpec(num_kv_heads=max(1, layer.heads // setup.ranks), **fields)
    return MLAAttentionSpec(num_kv_heads=1, max_tp_shards=1, tokens_per_state=layer.compression, **fields)


def _layer_config(setup, layer):
    if isinstance(layer, State):
        spec = MambaSpec(
            block_size=setup.block_tokens,
            shapes=((layer.true_bytes // setup.ranks // setup.cache.scale,),),
            dtypes=(torch.uint8,),
            page_size_padded=_attention_spec(setup, setup.model.full_layers[0]).page_size_bytes,
        )
        exports = {"num_prefill_checkpoint_blocks": 1, "prefill_checkpoint_alignment": _EXPORT_TOKENS}
        return MambaManager.layer_config(spec, enable_prefix_caching=True, **exports)
    if layer.window:
        return SlidingWindowManager.layer_config(_attention_spec(setup, layer), sliding_window=layer.window)
    return FullAttentionManager.layer_config(_attention_spec(setup, layer))


def layer_configs(setup):
    return {name: _layer_config(setup, layer) for name, layer in setup.layers.items()}
