"""Maps vLLM's cache groups to chains and attachments.

A block covers as many tokens as vLLM aligns its hits to, and so one or more pages of each group.
Each of those pages is a *component*. Components of full attention are chains. Those of windows and
states are needed only near the end of a hit, and are attachments of the first chain.

Where vLLM's own cache can hit inside a block, so can this one. Such a *tail* has the states and
the partly filled pages. All are attachments of the last whole block, named by the tail's hash.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from ..errors import RequestError
from ..keys import KEYS_MAX, Tails
from ._heads import ATTACHMENTS_MAX
from ._messages import Run
from ._release import cache_groups, dropped_blocks, lookahead_tokens, misnames_states
from ._types import KVCacheConfig, Request, Tables
from ._vllm_config import VllmConfig

# A recurrent state that can be saved: its group, its page, and the tokens that it follows.
OfferedState = tuple[int, int, int]
# A lookup asks for so many tails, from the prompt's end backwards.
_TAILS_MAX = 8192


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

    def of_tail(self, key: str) -> Component:
        own = self.attachment or f"{self.group}.{self.offset}"
        return self._replace(attachment=key + own)

    def pages(self, tables: Tables, start: int, end: int) -> list[int]:
        """Its pages of blocks `start` to `end`, from a request's block tables."""
        if self.group is None:
            return []
        first = start * self.stride + self.offset
        return list(tables[self.group][first : end * self.stride : self.stride])


def _tail_key(block_hash: bytes) -> str:
    return f"{block_hash[:16].hex()}/"


def _names(components: Iterable[Component], variants: tuple[int, ...]) -> dict[str, Component]:
    return {
        component.name(variant): component
        for component in components
        if variants and component.group is not None
        for variant in range(variants[component.group])
    }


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
        full_layers = sum(len(group.specs) for group in self.groups if group.kind == "full")
        # The share of the layers whose cost grows with a token's depth.
        self.full_share = full_layers / max(1, sum(len(group.specs) for group in self.groups))
        # vLLM's manager of each group. Only the scheduler has them.
        self._managers: Any = None
        self._has_tails = False
        self.has_wrong_states = False

    def bind(self, coordinator: Any) -> None:
        """Takes vLLM's managers. A window shorter than a block needs only its last pages."""
        self._managers = coordinator.single_type_managers
        self.has_wrong_states = misnames_states(coordinator)
        self._has_tails = (
            coordinator.enable_partial_hash_hits
            and not self.has_wrong_states
            and self._hash_tokens < self.block_tokens
            and not self.dropped
            and all(it.is_state for it in self.attachments)
            and self.chains[0].group is not None
        )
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
        return _names(self.attachments, variants)

    def tail_names(self, variants: tuple[int, ...], key: str = "") -> tuple[str, ...]:
        """The attachments of a tail, or none if a node cannot look for so many."""
        names = _names((it.of_tail(key) for it in self.all), variants)
        return tuple(names) if len(names) <= ATTACHMENTS_MAX else ()

    def spans(self, components: Iterable[Component]) -> list[int]:
        """Of how many last blocks a hit needs each. Empty if that depends on where it ends."""
        spans = []
        for component in components:
            first = self.first_needed(component, KEYS_MAX)
            if self.dropped or first != self.first_needed(component, KEYS_MAX - 1) + 1:
                return []
            spans.append(KEYS_MAX - first)
        return spans

    def of(self, run: Run) -> Component:
        component = self.all[run.component]
        return component.of_tail(run.tail) if run.tail else component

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

    def _takes_tails(self, blocks: int) -> bool:
        """A tail needs a block to be attached to, and its key counts against a lookup's limit."""
        return self._has_tails and 0 < blocks < KEYS_MAX - _TAILS_MAX

    def reach(self, tokens: int) -> float:
        """As `last_hit`, with the fraction of a block that a tail adds."""
        blocks = self.last_hit(tokens)
        if not self._takes_tails(blocks):
            return blocks
        hashes = (tokens - max(1, self.lookahead)) // self._hash_tokens
        return hashes * self._hash_tokens / self.block_tokens

    def tail_key(self, request: Request, tokens: int) -> str:
        """The key of the tail that ends after so many tokens, or "" if there can be none."""
        hashes, rest = divmod(tokens, self._hash_tokens)
        is_inside_block = tokens > self.block_tokens and tokens % self.block_tokens
        if self._has_tails and is_inside_block and not rest and hashes <= len(request.block_hashes):
            return _tail_key(request.block_hashes[hashes - 1])
        return ""

    def tails(self, request: Request, tokens: int) -> Tails | None:
        """The tails at which a prompt of so many tokens could resume."""
        blocks = self.last_hit(tokens)
        if not self._takes_tails(blocks):
            return None
        each = self.block_tokens // self._hash_tokens
        after = max(1, blocks + 1 - max(1, _TAILS_MAX // each))
        end = self.tokens(self.reach(tokens)) // self._hash_tokens
        hashes = request.block_hashes[after * each : end]
        del hashes[each - 1 :: each]
        return Tails(after, each - 1, list(map(_tail_key, hashes))) if hashes else None

    def tail_position(self, tails: Tails, number: int) -> float:
        """In blocks."""
        blocks, within = divmod(number, tails.each)
        return tails.after + blocks + (within + 1) / (tails.each + 1)

    def tokens(self, position: float) -> int:
        return round(position * self.block_tokens)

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

    def hit_bytes(self, start: int, position: float) -> int:
        """The bytes that a worker loads for a hit from block `start` on, with its tail."""
        end = math.ceil(position)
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

    def runs_to_load(self, request: Request, tables: Tables, start: int, tokens: int) -> list[Run]:
        """The runs from block `start` on, of a hit of so many tokens."""
        end = tokens // self.block_tokens
        if key := self.tail_key(request, tokens):
            chains = self.chain_runs(tables, start, end) if start < end else []
            tail = self._tail_runs(tables, tokens, key)
            return chains + [run for run, is_filled in tail if is_filled]
        runs = []
        for number, component in enumerate(self.all):
            pages = component.pages(tables, max(start, self.first_needed(component, end)), end)
            if component.attachment:
                # Page 0 stands for those that a draft's window will not read.
                pages = list(itertools.dropwhile(lambda page: not page, pages))
            if pages or not component.attachment:
                runs.append(Run(number, end - len(pages), pages))
        return runs

    def _tail_runs(self, tables: Tables, tokens: int, key: str) -> Iterator[tuple[Run, bool]]:
        """Yields each component's page of a tail, and whether the tail has tokens in it.

        Every tail has the same names, so a chain's last page also stands for those beyond it.
        """
        block = tokens // self.block_tokens
        for number, it in enumerate(self.all):
            assert it.group is not None, "a model with tails has no placeholders"
            page_tokens = self.groups[it.group].page_tokens
            last = (tokens - 1) // page_tokens
            own = block * it.stride + it.offset
            page = tables[it.group][min(own, last)]
            rest = 0 if it.is_state or own < last else tokens % page_tokens
            yield Run(number, block - 1, [page], key, rest or None), it.is_state or own <= last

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

    def state_runs(
        self, request: Request, tables: Tables, states: Iterable[OfferedState], computed: int
    ) -> list[Run]:
        """The states that end one of the computed blocks, and the tails that follow one."""
        numbers = {it.group: number for number, it in enumerate(self.all) if it.is_state}
        runs = []
        ends = {}
        for group, page, tokens in states:
            end, rest = divmod(tokens, self.block_tokens)
            key = self.tail_key(request, tokens)
            if group in numbers and end <= computed and (key or not rest):
                runs.append(Run(numbers[group], end - 1, [page], key))
                if key:
                    ends[key] = tokens
        for key, tokens in ends.items():
            pages = itertools.islice(self._tail_runs(tables, tokens, key), len(self.chains))
            runs += [run for run, _ in pages]
        return runs

    def states_at(self, tables: Tables, end: int) -> list[OfferedState]:
        return [
            (component.group, page, end * self.block_tokens)
            for component in self.all
            if component.is_state and component.group is not None
            for page in filter(None, component.pages(tables, end - 1, end))
        ]
