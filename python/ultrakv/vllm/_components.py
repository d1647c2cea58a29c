"""Maps vLLM's cache groups to chains and attachments.

A block covers as many tokens as vLLM aligns its hits to, and so one or more pages of each group.
Each of those pages is a *component*. Components of full attention are chains. Those of windows and
states are needed only near the end of a hit, and are attachments of the first chain.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable
from typing import Any, NamedTuple

from ..errors import RequestError
from ..keys import KEYS_MAX
from ._heads import ATTACHMENTS_MAX
from ._messages import Run
from ._release import cache_groups, dropped_blocks, lookahead_tokens
from ._types import KVCacheConfig, Request, Tables
from ._vllm_config import VllmConfig

# A recurrent state that can be saved: its group, its page, and the tokens that it follows.
OfferedState = tuple[int, int, int]


class Component(NamedTuple):
    """Page `offset` of every `stride` pages of a group.

    A model without full attention has a chain of placeholders, with no group.
    """

    group: int | None
    offset: int = 0
    stride: int = 1
    attachment: str | None = None
    is_state: bool = False

    def name(self, variant: int) -> str:
        """The attachment of the ranks that have this one of `Heads.variants`."""
        return f"{self.attachment}/{variant}" if variant else f"{self.attachment}"

    def pages(self, tables: Tables, start: int, end: int) -> list[int]:
        """Its pages of blocks `start` to `end`, from a request's block tables."""
        if self.group is None:
            return []
        first = start * self.stride + self.offset
        return list(tables[self.group][first : end * self.stride : self.stride])


class Components:
    """The components of a model's blocks, chains first."""

    def __init__(self, config: VllmConfig, kv_cache_config: KVCacheConfig) -> None:
        self.groups = cache_groups(config, kv_cache_config)
        self.block_tokens = math.lcm(*(group.page_tokens for group in self.groups))
        self.lookahead = lookahead_tokens(config)
        self.dropped = dropped_blocks(config)
        self._hash_tokens: int = kv_cache_config.hash_block_size
        chains = []
        attachments = []
        for number, group in enumerate(self.groups):
            stride = self.block_tokens // group.page_tokens
            if group.kind == "full":
                chains += [Component(number, offset, stride) for offset in range(stride)]
            elif group.kind == "state":
                attachments.append(
                    Component(number, stride - 1, stride, f"{number}", is_state=True)
                )
            elif group.kind == "window":
                attachments += [
                    Component(number, offset, stride, f"{number}.{offset}")
                    for offset in range(stride)
                ]
        self.chains = chains or [Component(None)]
        self.all = self.chains + attachments
        # In the scheduler, only those that a hit reads.
        self.attachments = attachments
        self._by_attachment = {it.attachment: it for it in attachments}
        self._page_bytes = [
            sum(it.page_size_bytes for it in group.specs.values()) for group in self.groups
        ]
        # vLLM's manager of each group. Only the scheduler has them.
        self._managers: Any = None

    def bind(self, managers: Any) -> None:
        """Takes vLLM's managers. A window shorter than a block needs only its last pages."""
        self._managers = managers
        self.attachments = [it for it in self.attachments if self.first_needed(it, 1) < 1]
        if len(self.attachments) > ATTACHMENTS_MAX:
            raise RequestError(
                "model_unsupported",
                f"a hit would need over {ATTACHMENTS_MAX} pages of windows and states in a block",
            )

    def attachment_of(self, name: str) -> Component:
        return self._by_attachment[name.partition("/")[0]]

    def attachment_names(self, variants: tuple[int, ...]) -> dict[str, Component]:
        """The attachments of a chain with this `Name.variants`."""
        return {
            component.name(variant): component
            for component in self.attachments
            if variants and component.group is not None
            for variant in range(variants[component.group])
        }

    def keys(self, request: Request, count: int, tokens: int | None = None) -> list[bytes]:
        """The keys of the first `count` blocks, or of `count` pages of `tokens` tokens each."""
        each = (tokens or self.block_tokens) // self._hash_tokens
        return list(request.block_hashes[each - 1 : count * each : each])

    def keys_from(self, request: Request, start: int) -> list[bytes]:
        """The keys of all hashed blocks from `start` on."""
        each = self.block_tokens // self._hash_tokens
        return request.block_hashes[(start + 1) * each - 1 : KEYS_MAX * each : each]

    def key(self, request: Request, block: int) -> bytes | None:
        at = (block + 1) * self.block_tokens // self._hash_tokens - 1
        return request.block_hashes[at] if at < len(request.block_hashes) else None

    def hashed_blocks(self, request: Request) -> int:
        return min(len(request.block_hashes) * self._hash_tokens // self.block_tokens, KEYS_MAX)

    def last_hit(self, tokens: int) -> int:
        """The longest hit of a prompt, in blocks.

        vLLM must compute the last token itself, to sample the next.
        """
        return (
            min((tokens - max(1, self.lookahead) + self.dropped) // self.block_tokens, KEYS_MAX)
            - self.dropped
        )

    def first_needed(self, component: Component, end: int) -> int:
        """The first block of which a hit of `end` blocks needs this component."""
        if component.attachment is None:
            return 0
        skipped: int = (
            self._managers[component.group].get_num_skipped_tokens(end * self.block_tokens)
            * component.stride
            // self.block_tokens
        )
        return -((component.offset - skipped) // component.stride)

    def hit_bytes(self, start: int, end: int) -> int:
        """The bytes that a worker loads for the blocks `start` to `end`."""
        total = 0
        for component in self.all:
            if component.group is not None:
                blocks = end - max(start, self.first_needed(component, end))
                total += blocks * self._page_bytes[component.group]
        return max(total, 1)

    def attachment_bytes(self, end: int) -> int:
        """The bytes of a worker's largest window or state in a hit of `end` blocks."""
        sizes = (
            (end - self.first_needed(component, end)) * self._page_bytes[component.group]
            for component in self.attachments
            if component.group is not None
        )
        return max(sizes, default=0)

    def runs_to_load(self, tables: Tables, start: int, end: int) -> list[Run]:
        runs = []
        for number, component in enumerate(self.all):
            pages = component.pages(tables, max(start, self.first_needed(component, end)), end)
            if component.attachment:
                # Page 0 stands for those that a draft's window will not read.
                pages = list(itertools.dropwhile(lambda page: not page, pages))
            if pages or not component.attachment:
                runs.append(Run(number, end - len(pages), pages))
        return runs

    def chain_runs(self, tables: Tables, start: int, end: int) -> list[Run]:
        return [
            Run(number, start, it.pages(tables, start, end))
            for number, it in enumerate(self.chains)
        ]

    def window_runs(self, tables: Tables, ends: set[int], saved: int) -> list[Run]:
        """The windows before `ends`. An earlier save may have stored the pages before `saved`."""
        runs = []
        for number, component in enumerate(self.all):
            if component.attachment is None or component.is_state:
                continue
            for covered, end in itertools.pairwise([0, *sorted(ends)]):
                first = max(covered, self.first_needed(component, end))
                # Page 0 stands for those that have left the window.
                backwards = reversed(component.pages(tables, first, end))
                pages = list(itertools.takewhile(bool, backwards))
                if pages and end - len(pages) <= max(first, saved):
                    runs.append(Run(number, end - len(pages), pages[::-1]))
        return runs

    def state_runs(self, states: Iterable[OfferedState], computed: int) -> list[Run]:
        """The states that lie at the end of one of the computed blocks."""
        numbers = {it.group: number for number, it in enumerate(self.all) if it.is_state}
        runs = []
        for group, page, tokens in states:
            end, rest = divmod(tokens, self.block_tokens)
            if group in numbers and not rest and end <= computed:
                runs.append(Run(numbers[group], end - 1, [page]))
        return runs

    def states_at(self, tables: Tables, end: int) -> list[OfferedState]:
        return [
            (component.group, page, end * self.block_tokens)
            for component in self.all
            if component.is_state and component.group is not None
            for page in filter(None, component.pages(tables, end - 1, end))
        ]
