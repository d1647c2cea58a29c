"""Restores and saves the `DynamicCache` of a Transformers model."""

from __future__ import annotations

import hashlib
import logging
import struct
from typing import Any

import torch  # type: ignore[import-not-found, unused-ignore]
from transformers import (  # type: ignore[import-not-found, unused-ignore]
    DynamicCache,
    DynamicLayer,
)

from .client import Client
from .errors import RequestError, UnavailableError
from .keys import Keys
from .layout import Layout

logger = logging.getLogger("ultrakv")


class PrefixCache:
    """The cached prefixes of one decoder-only model with full attention.

    It handles one sequence of text tokens at a time, without padding.

    Args:
        client: The cluster's client.
        model: The loaded model.
        name: Identifies the weights and adapters, such as ``org/model@revision``.
        block_tokens: Tokens in a block. Only whole blocks are cached.
        salt: Separates users of one service.
    """

    def __init__(self, client: Client, model: Any, name: str, *, block_tokens: int = 64, salt: str | None = None) -> None:
        self._model = model
        config = model.config.get_text_config(decoder=True)
        layers = DynamicCache(config=model.config).layers
        if any(type(layer) is not DynamicLayer for layer in layers):
            detail = "sliding-window and linear layers cannot be cut into blocks"
            raise RequestError("model_unsupported", detail)
        rope = str(getattr(config, "rope_parameters", None) or getattr(config, "rope_scaling", None))
        if "'longrope'" in rope or "'dynamic'" in rope:
            raise RequestError("model_unsupported", "with this RoPE, a prefix's keys depend on the length of the whole sequence")
        heads = config.num_attention_heads
        self.layout = Layout(
            dtype=str(model.dtype).removeprefix("torch."),
            layers=config.num_hidden_layers,
            heads=getattr(config, "num_key_value_heads", None) or heads,
            head_size=getattr(config, "head_dim", None) or config.hidden_size // heads,
            tokens=block_tokens,
        )
        self._cache = client.namespace(f"transformers/{name}", self.layout, salt)

    def restore(self, input_ids: Any) -> Any:
        """A `DynamicCache` with the longest cached prefix; empty after a miss.

        At least the last token is left for the model to compute.
        """
        past = DynamicCache(config=self._model.config)
        keys = self._keys(_tokens(input_ids)[:-1])
        blocks = self._empty_blocks(self._cache.lookup(keys))
        count = self._cache.load(keys, blocks)
        if count:
            # [blocks, layers, 2, heads, tokens, size] to [layers, 2, heads, all, size]
            states = blocks[:count].to(self._model.device).movedim(0, 3).flatten(3, 4)
            for layer, (key, value) in enumerate(states):
                past.update(key[None], value[None], layer)
        return past

    def save(self, input_ids: Any, past: Any) -> int:
        """Stores the whole blocks of `past`, which was computed over `input_ids`.

        Returns how many tokens are cached now; 0 if the cache is unavailable.
        """
        layout = self.layout
        keys = self._keys(_tokens(input_ids)[: past.get_seq_length()])
        start = self._cache.lookup(keys)
        if start == len(keys):
            return start * layout.tokens
        states = [(layer.keys, layer.values) for layer in past.layers]
        shape = (1, layout.heads, past.get_seq_length(), layout.head_size)
        if len(states) != layout.layers or any(state.shape != shape for pair in states for state in pair):
            detail = f"the cache does not hold one sequence of {layout}"
            raise RequestError("model_unsupported", detail)
        blocks = self._empty_blocks(len(keys) - start)
        span = slice(start * layout.tokens, len(keys) * layout.tokens)
        for layer, pair in enumerate(states):
            for side, state in enumerate(pair):
                cut = state.detach()[0, :, span].unflatten(1, (-1, layout.tokens))
                blocks[:, layer, side] = cut.transpose(0, 1)
        try:
            return (start + self._cache.store(keys, blocks, start)) * layout.tokens
        except UnavailableError as error:
            logger.warning("the prefix was not saved: %s", error)
            return 0

    def _keys(self, tokens: list[int]) -> Keys:
        size = self.layout.tokens
        starts = range(0, len(tokens) - size + 1, size)
        return Keys([hashlib.sha256(struct.pack(f"<{size}q", *tokens[at : at + size])).digest() for at in starts])

    def _empty_blocks(self, count: int) -> Any:
        layout = self.layout
        shape = (count, layout.layers, 2, layout.heads, layout.tokens, layout.head_size)
        return torch.empty(shape, dtype=self._model.dtype, device="cpu")


def _tokens(input_ids: Any) -> list[int]:
    ids = torch.as_tensor(input_ids)
    if ids.dim() != 1 and ids.shape[:-1] != (1,):
        raise RequestError("batch_unsupported", "input_ids must hold one sequence")
    return list(ids.flatten().tolist())
