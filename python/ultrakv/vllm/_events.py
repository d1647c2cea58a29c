"""Describes stored blocks as vLLM's KV events, for routers."""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from vllm.distributed.kv_events import MEDIUM_STORAGE, BlockStored
from vllm.v1.core.kv_cache_utils import generate_block_hash_extra_keys, maybe_convert_block_hash, to_event_extra_keys

from ._parts import Parts


def stored_events(parts: Parts, manager: Any, request: Any, start: int, end: int) -> Iterator[Any]:
    """An event for each group of full attention, about the blocks `start` to `end`."""
    adapter, ahead = request.lora_request, parts.lookahead
    for part in parts.chains:
        if part.group is None or part.offset or start >= end:
            continue
        size, first, last = parts.block_tokens // part.stride, start * part.stride, end * part.stride
        parent, *hashes = [None, *map(maybe_convert_block_hash, parts.keys(request, last, size))][first:]
        ends = range((first + 1) * size, last * size + 1, size)
        extra_keys = [generate_block_hash_extra_keys(request, at - size, at + ahead, 0)[0] for at in ends]
        lookahead = {"lookahead_token_ids": [request.all_token_ids[at : at + ahead] for at in ends]} if ahead else {}
        yield BlockStored(
            block_hashes=hashes,
            parent_block_hash=parent,
            token_ids=request.all_token_ids[first * size : last * size],
            block_size=size,
            lora_id=adapter and adapter.lora_int_id,
            lora_name=adapter and adapter.lora_name,
            medium=MEDIUM_STORAGE,
            extra_keys=to_event_extra_keys(extra_keys),
            group_idx=part.group,
            kv_cache_spec_kind=manager.kv_cache_event_metadata[part.group][0],
            **lookahead,
        )
