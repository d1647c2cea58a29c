"""Finds out which of SGLang's tensor-parallel ranks have equal K/V heads. SGLang tells a storage backend that only for MLA."""

from __future__ import annotations

import gc
import math
from typing import Any

import torch


def _is_attention(module: Any) -> bool:
    return any(base.__name__ == "RadixAttention" for base in type(module).__mro__)


def _layer_replicas(layer: Any, ranks: int) -> int:
    children = (getattr(child, "base_layer", child) for child in layer.children())
    projections = [child for child in children if hasattr(child, "num_kv_head_replicas") and hasattr(child, "total_num_kv_heads")]
    if len(projections) != 1:
        return 1
    replicas: int = projections[0].num_kv_head_replicas
    return replicas if replicas * projections[0].total_num_kv_heads == ranks else 1


def head_replicas(ranks: int) -> int:
    """So many consecutive ranks have the same heads in every attention layer of this process, also of a draft model."""
    if ranks == 1:
        return 1
    modules = [it for it in gc.get_objects() if issubclass(type(it), torch.nn.Module)]
    layers = [module for module in modules if any(map(_is_attention, vars(module).get("_modules", {}).values()))]
    return math.gcd(*(_layer_replicas(layer, ranks) for layer in layers)) or 1
