"""Keys and values that depend on all tokens so far, the layer and the head, but not on the number of ranks."""

from typing import NamedTuple

import numpy as np

from .models import KV_HEADS


class Sequence(NamedTuple):
    """A request in one step. It computes its tokens from `start` on, and reads the earlier ones."""

    tokens: list[int]
    pages: list[int]
    start: int


def _scramble(numbers):
    for _ in range(2):
        numbers = (numbers + np.uint64(1)) * np.uint64(0x9E3779B97F4A7C15)
        numbers ^= numbers >> np.uint64(32)
    return numbers


def _prefix_digests(tokens):
    positions = np.arange(len(tokens), dtype=np.uint64)
    return np.cumsum(_scramble(_scramble(positions) + np.array(tokens, np.uint64)))


class Contents:
    """One rank's pages. Each layer is an array of ``[pages][heads][tokens][numbers][bytes]``."""

    def __init__(self, layers, rank, meter):
        self._layers = [layer.view(np.uint16)[..., 0] for layer in layers]
        self._meter = meter
        _, heads, self._page_tokens, numbers = self._layers[0].shape
        factors = _scramble(np.arange(len(layers) * KV_HEADS * numbers, dtype=np.uint64))
        self._factors = factors.reshape(len(layers), KV_HEADS, numbers)[:, rank * heads : (rank + 1) * heads]

    def _expected(self, sequence, positions):
        """Yields each layer, the index of these positions in it, and their right values."""
        digests = _prefix_digests(sequence.tokens)[positions, None, None]
        pages = np.array(sequence.pages)[positions // self._page_tokens]
        index = (pages, slice(None), positions % self._page_tokens)
        for layer, factors in zip(self._layers, self._factors, strict=True):
            yield layer, index, (digests * factors >> np.uint64(48)).astype(np.uint16)

    def forward(self, sequences):
        # A request may read what another writes in the same step.
        for sequence in sequences:
            for layer, index, values in self._expected(sequence, np.arange(sequence.start, len(sequence.tokens))):
                layer[index] = values
        for sequence in sequences:
            is_wrong = np.zeros(sequence.start, bool)
            for layer, index, values in self._expected(sequence, np.arange(sequence.start)):
                is_wrong |= (layer[index] != values).any(axis=(1, 2))
            self._meter.add(checked_tokens=sequence.start, wrong_tokens=int(is_wrong.sum()))
