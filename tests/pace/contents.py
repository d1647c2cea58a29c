"""Keys, values and states that depend on all tokens so far, the layer and the head.

Only a state depends on the number of ranks.
"""

from typing import NamedTuple

import numpy as np

from .models import State


class Sequence(NamedTuple):
    """A request in one step. It computes its tokens from `start` on, and reads the earlier ones."""

    tokens: list[int]
    # The pages of each cache group.
    tables: tuple[list[int], ...]
    start: int
    # By group: after how many of the step's tokens the kernel exports a state, and into which page.
    exports: dict[int, tuple[int, int]]


def _scramble(numbers):
    for _ in range(2):
        numbers = (numbers + np.uint64(1)) * np.uint64(0x9E3779B97F4A7C15)
        numbers ^= numbers >> np.uint64(32)
    return numbers


def _prefix_digests(tokens):
    positions = np.arange(len(tokens), dtype=np.uint64)
    return np.cumsum(_scramble(_scramble(positions) + np.array(tokens, np.uint64)))


class _Pages:
    """One layer's array of ``[pages][heads][slots][numbers]``. Its first head is number `first_head` of the model's."""

    def __init__(self, array, number, first_head, group):
        self.array = array
        self._group = group
        _, heads, _, numbers = array.shape
        first = (number << 32) + first_head * numbers
        self._factors = _scramble(np.arange(first, first + heads * numbers, dtype=np.uint64)).reshape(heads, numbers)

    def _values(self, digests):
        return (digests[:, None, None] * self._factors >> np.uint64(48)).astype(self.array.dtype)


class _Attention(_Pages):
    """With context parallelism, rank `turn` of `turns` has every so many slots."""

    def __init__(self, layer, turn, turns, *arguments):
        super().__init__(*arguments)
        self._layer = layer
        self._turn = turn
        self._turns = turns

    def _expected(self, sequence, digests, start, end):
        """The index of the slots that the tokens `start` to `end` complete, and their right values."""
        each = self._layer.compression
        slots = np.arange(start // each, end // each)
        slots = slots[slots % self._turns == self._turn]
        pages, within = np.divmod(slots // self._turns, self.array.shape[2])
        index = (np.array(sequence.tables[self._group])[pages], slice(None), within)
        return index, self._values(digests[(slots + 1) * each - 1])

    def compute(self, sequence, digests):
        index, values = self._expected(sequence, digests, sequence.start, len(digests))
        self.array[index] = values
        return 0

    def count_wrong(self, sequence, digests):
        first = max(0, sequence.start + 1 - self._layer.window) if self._layer.window else 0
        index, values = self._expected(sequence, digests, first, sequence.start)
        return int((self.array[index] != values).any(axis=(1, 2)).sum())


class _State(_Pages):
    def __init__(self, page_tokens, *arguments):
        super().__init__(*arguments)
        self._page_tokens = page_tokens

    def _page(self, sequence, tokens):
        return sequence.tables[self._group][(tokens - 1) // self._page_tokens]

    def _after(self, digests, tokens):
        return self._values(digests[tokens - 1 : tokens])[0, :, None]

    def compute(self, sequence, digests):
        """Returns 1 if the state that it continues is wrong. The new one may replace that."""
        start = sequence.start
        is_wrong = start and (self.array[self._page(sequence, start)] != self._after(digests, start)).any()
        self.array[self._page(sequence, len(digests))] = self._after(digests, len(digests))
        if self._group in sequence.exports:
            offset, page = sequence.exports[self._group]
            self.array[page] = self._after(digests, start + offset)
        return int(is_wrong)

    def count_wrong(self, _sequence, _digests):
        return 0


class Contents:
    """One rank's pages. `arrays` has those of each layer, with a last axis for the bytes of a number."""

    def __init__(self, setup, arrays, groups, rank, meter):
        self._meter = meter
        self._layers = []
        group_of = {name: number for number, group in enumerate(groups) for name in group.layer_names}
        for number, (name, layer) in enumerate(setup.layers.items()):
            array = arrays[name].view(f"u{arrays[name].shape[-1]}")[..., 0]
            if isinstance(layer, State):
                self._layers.append(_State(setup.block_tokens, array, number, rank, group_of[name]))
            else:
                first_head = rank * (layer.heads or 0) // setup.ranks
                turns = setup.context_ranks
                self._layers.append(_Attention(layer, rank % turns, turns, array, number, first_head, group_of[name]))

    def count_wrong(self, sequence):
        """The tokens before the sequence's start that lack their keys and values."""
        digests = _prefix_digests(sequence.tokens)
        return max(layer.count_wrong(sequence, digests) for layer in self._layers)

    def forward(self, sequences, copies):
        for layer in self._layers:
            for source, target in copies:
                layer.array[target] = layer.array[source]
        steps = [(sequence, _prefix_digests(sequence.tokens)) for sequence in sequences]
        # A request may read the keys and values that another writes in the same step.
        wrong = sum(layer.compute(*step) for step in steps for layer in self._layers)
        wrong += sum(map(self.count_wrong, sequences))
        self._meter.add(checked_tokens=sum(sequence.start for sequence in sequences), wrong_tokens=wrong)
