"""Maps vLLM's cache groups to chains and attachments.

A block covers as many tokens as vLLM aligns its hits to, and so one or more pages of each group. Each of those pages is a *part*.
Parts of full attention are chains. Those of windows and states are needed only near the end of a hit, and are attachments of the
first chain.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple

from ..errors import RequestError
from ..keys import KEYS_MAX
from ._release import cache_groups, dropped_blocks, lookahead_tokens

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


class Parts:
    """The parts of a model's blocks, chains first."""

    def __init__(self, config: Any, kv_cache_config: Any) -> None:
        self.groups = cache_groups(config, kv_cache_config)
        self.block_tokens = math.lcm(*(group.page_tokens for group in self.groups))
        self.lookahead, self.dropped = lookahead_tokens(config), dropped_blocks(config)
        self._hash_tokens: int = kv_cache_config.hash_block_size
        chains, attachments = [], []
        for number, group in enumerate(self.groups):
            stride = self.block_tokens // group.page_tokens
            if group.kind == "full":
                chains += [Part(number, offset, stride) for offset in range(stride)]
            elif group.kind == "state":
                attachments.append(Part(number, stride - 1, stride, f"{number}", is_state=True))
            elif group.kind == "window":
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

    def key(self, request: Any, block: int) -> bytes | None:
        at = (block + 1) * self.block_tokens // self._hash_tokens - 1
        return request.block_hashes[at] if at < len(request.block_hashes) else None

    def hashed_blocks(self, request: Any) -> int:
        return min(len(request.block_hashes) * self._hash_tokens // self.block_tokens, KEYS_MAX)

    def last_hit(self, tokens: int) -> int:
        """The longest hit of a prompt, in blocks. vLLM must compute the last token itself, to sample the next."""
        return min((tokens - max(1, self.lookahead) + self.dropped) // self.block_tokens, KEYS_MAX) - self.dropped

    def first_needed(self, part: Part, end: int) -> int:
        """The first block of which a hit of `end` blocks needs this part."""
        if part.attachment is None:
            return 0
        skipped: int = self.managers[part.group].get_num_skipped_tokens(end * self.block_tokens) * part.stride // self.block_tokens
        return -((part.offset - skipped) // part.stride)
