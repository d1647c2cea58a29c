"""Maps vLLM's cache groups to chains and attachments.

A block covers as many tokens as vLLM aligns its hits to, and so one or more pages of each group. Each of those pages is a *part*.
Parts of full attention are chains. Those of windows and states are needed only near the end of a hit, and are attachments of the
first chain.
"""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

import math
from typing import Any, NamedTuple

from vllm.v1.kv_cache_interface import ChunkedLocalAttentionSpec, FullAttentionSpec, MambaSpec, SlidingWindowSpec

from ..errors import RequestError

_ATTACHMENTS_MAX = 64


class Part(NamedTuple):
    """Page `offset` of every `stride` pages of a group. A model without full attention has a chain of placeholders, with no group."""

    group: int | None
    offset: int = 0
    stride: int = 1
    attachment: str | None = None
    is_state: bool = False

    def pages(self, tables: Any, start: int, end: int) -> list[int]:
        """Its pages of blocks `start` to `end`, from a request's block tables."""
        return [] if self.group is None else list(tables[self.group][start * self.stride + self.offset : end * self.stride : self.stride])


def layer_specs(group: Any) -> dict[str, Any]:
    return getattr(group.kv_cache_spec, "kv_cache_specs", None) or dict.fromkeys(group.layer_names, group.kv_cache_spec)


def _check(spec: Any) -> None:
    kinds = (FullAttentionSpec, SlidingWindowSpec, ChunkedLocalAttentionSpec, MambaSpec)
    # Reference sliding-window attention is a subclass of full attention that replaces a running request's pages with an empty one.
    if not isinstance(spec, kinds) or hasattr(spec, "rswa_window") or not spec.prefix_cacheable or spec.prefix_replay_tokens:
        raise RequestError("model_unsupported", f"UltraKVConnector does not support layers with a {type(spec).__name__}")
    if getattr(spec, "non_causal", False):
        raise RequestError("model_unsupported", "UltraKVConnector does not support non-causal attention")
    if isinstance(spec, MambaSpec) and spec.mamba_cache_mode != "align":
        detail = "vLLM keeps no recurrent state of a prefix while its own prefix cache is off"
        raise RequestError("model_unsupported", detail, "pass --enable-prefix-caching")


class Parts:
    """The parts of a model's blocks, chains first. Refuses what cannot be cached page by page."""

    def __init__(self, kv_cache_config: Any) -> None:
        groups = kv_cache_config.kv_cache_groups
        if not groups or any(group.host_resident or not group.enable_kv_transfer for group in groups):
            raise RequestError("model_unsupported", "the model has no K/V cache, or vLLM excludes a part of it from transfers")
        self.block_tokens = math.lcm(*(group.kv_cache_spec.block_size for group in groups))
        self._hash_tokens: int = kv_cache_config.hash_block_size
        chains, attachments = [], []
        for number, group in enumerate(groups):
            specs = list(layer_specs(group).values()) or [group.kv_cache_spec]
            for spec in specs:
                _check(spec)
            stride = self.block_tokens // group.kv_cache_spec.block_size
            if isinstance(specs[0], FullAttentionSpec):
                chains += [Part(number, offset, stride) for offset in range(stride)]
            elif isinstance(specs[0], MambaSpec):
                attachments.append(Part(number, stride - 1, stride, f"{number}", is_state=True))
            else:
                attachments += [Part(number, offset, stride, f"{number}.{offset}") for offset in range(stride)]
        if len(attachments) > _ATTACHMENTS_MAX:
            raise RequestError("model_unsupported", f"a block would have over {_ATTACHMENTS_MAX} pages of windows and states")
        self.chains = chains or [Part(None)]
        self.all = self.chains + attachments
        self.attachments = {part.attachment: part for part in attachments if part.attachment}
        # vLLM's manager of each group. Only the scheduler has them.
        self.managers: Any = None

    def keys(self, request: Any, count: int, tokens: int | None = None) -> list[bytes]:
        """The keys of the first `count` blocks, or of `count` pages of `tokens` tokens each."""
        each = (tokens or self.block_tokens) // self._hash_tokens
        return list(request.block_hashes[each - 1 : count * each : each])

    def first_needed(self, part: Part, end: int) -> int:
        """The first block of which a hit of `end` blocks needs this part."""
        if part.attachment is None:
            return 0
        skipped: int = self.managers[part.group].get_num_skipped_tokens(end * self.block_tokens) * part.stride // self.block_tokens
        return -((part.offset - skipped) // part.stride)
