"""The vLLM connector without vLLM: a block has only the bytes that its name covers."""

import fake_vllm
import numpy as np
import pytest
from fake_vllm import Engine, Memory
from harness import testbed
from harness.testbed import chain
from test_vllm_connector import BY_LAYER, compute, load
from test_vllm_heads import LAYERS, NUMBERS, PAGES, TOKENS, geometry
from ultrakv import RequestError
from ultrakv.vllm import _pages


def test_the_padding_of_a_page_is_not_stored(node):
    # One head of 128 bytes in each page of 256.
    padded = BY_LAYER | {"shape": [16, 1, 4, 8]}
    keys = chain(1)
    with Engine(testbed.url(node), padded) as writer, Engine(testbed.url(node), padded) as reader:
        compute(writer, keys)
        assert not load(reader, keys, [5])[1]
        for loaded, written in zip(reader.memories[0].layers(5), writer.memories[0].layers(1), strict=True):
            assert np.array_equal(loaded[:128], written[:128])
            assert written[128:].any() and not loaded[128:].any()


@pytest.mark.parametrize("has_heads", [False, True])
def test_a_layout_with_a_pages_heads_apart_is_refused(has_heads):
    head_first = geometry(2, "by head") | {"strides": [TOKENS * NUMBERS, PAGES * TOKENS * NUMBERS, NUMBERS, 1]}
    with pytest.raises(RequestError, match="does not keep a page's bytes together"):
        _pages.Pages(Memory(head_first).tensors, dict.fromkeys(LAYERS, fake_vllm.Spec()), PAGES, has_heads=has_heads)


def by_token(layer, packing):
    """The numbers of a layer's first page, with the tokens as the first axis."""
    rows, heads, tokens, _ = layer.shape
    page = layer[: rows // PAGES]
    if packing == "TRANSPOSED_KEYS":
        keys, values = np.split(page.reshape(len(page), heads, -1), 2, axis=2)
        sides = [keys.reshape(len(page), heads, -1, tokens).swapaxes(2, 3), values.reshape(len(page), heads, tokens, -1)]
        page = np.concatenate(sides, axis=3)
    return page.swapaxes(1, 2).reshape(TOKENS, heads, NUMBERS)


@pytest.mark.parametrize("slots", range(TOKENS))
@pytest.mark.parametrize(
    ("order", "packing"),
    [("by head", "PLAIN"), ("by token", "PLAIN"), ("split", "PLAIN"), ("by head", "TRANSPOSED_KEYS"), ("split", "TRANSPOSED_KEYS")],
)
def test_only_the_slots_after_a_tail_are_cleared(order, packing, slots):
    memory = Memory(geometry(2, order))
    memory.bytes[:] = 1
    pages = _pages.Pages(memory.tensors, dict.fromkeys(LAYERS, fake_vllm.Spec()), PAGES)
    pages.packing = _pages.Packing[packing]
    block = memoryview(bytearray(pages.block_bytes))
    pages.copy({0: 0}, block, load=False)
    pages.clear_after(block, slots)
    pages.copy({0: 0}, block, load=True)
    assert pages.slots == TOKENS
    for layer in memory.numbers():
        tokens = by_token(layer, packing)
        assert tokens[:slots].all() and not tokens[slots:].any()
