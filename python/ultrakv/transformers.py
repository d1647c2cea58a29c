"""Restores and saves the `DynamicCache` of a Transformers model."""

from __future__ import annotations

import hashlib
import logging
import struct
import threading
import weakref
from time import monotonic
from typing import Any

import torch  # type: ignore[import-not-found, unused-ignore]
from transformers import (  # type: ignore[import-not-found, unused-ignore]
    DynamicCache,
    DynamicLayer,
)

from ._checkpoint import WAIT_SECONDS, digest_of, without_origin
from ._tensors import tensor_digest
from .client import Client, Namespace
from .errors import RequestError, UnavailableError
from .keys import Keys
from .layout import Layout

logger = logging.getLogger("ultrakv")


def _adapters(model: Any) -> list[Any]:
    """The attributes that select and scale PEFT's adapters, and that no tensor reflects."""
    names = ("_active_adapter", "_disable_adapters", "merged_adapters", "scaling")
    return [[getattr(module, name, None) for name in names] for module in model.modules() if hasattr(module, "base_layer")]


def _state(model: Any) -> str:
    """A digest that changes with the weights. It reads them all, because a write to a tensor's `data` leaves no other trace."""
    tensors = [tensor for tensor in model.state_dict().values() if torch.is_tensor(tensor) and not tensor.is_meta]
    versions = [(tensor.data_ptr(), tensor.is_inference() or tensor._version) for tensor in tensors]
    return digest_of([versions, tensor_digest(tensors), _adapters(model)])


class _Weights(threading.Thread):
    """Hashes every tensor of a model in one state."""

    def __init__(self, model: Any, state: str) -> None:
        super().__init__(name="ultrakv-weights", daemon=True)
        self._model = model
        self.state = state
        self.wait_until = monotonic() + WAIT_SECONDS
        self.digest: str | None = None
        self.has_changed = False
        self.start()

    def run(self) -> None:
        model = self._model
        tensors = self._model.state_dict()
        try:
            shapes = [(name, tensor.dtype, tensor.shape) for name, tensor in tensors.items()]
            attributes = [without_origin(model.config.to_json_string()), _adapters(model), shapes, tensor_digest(tensors.values())]
        except (AttributeError, RuntimeError, TypeError) as error:
            logger.warning("nothing is cached, because the weights cannot be read: %s", error)
            return
        self.has_changed = _state(model) != self.state
        self.digest = None if self.has_changed else digest_of(attributes)


class _Restored(DynamicCache):  # type: ignore[misc]
    """A cache that records the state of the weights that it was restored for, or `None` if the model continued with others."""

    weights: str | None = None
    model: weakref.ref[Any] | None = None
    # As they were in the first step. They can be switched for a step and back, so every step checks them.
    adapters: str | None = None

    def update(self, key_states: Any, value_states: Any, layer_idx: int, *arguments: Any, **options: Any) -> Any:
        model = self.model() if layer_idx == 0 and self.model else None
        if model is not None:
            adapters = _adapters(model)
            if _state(model) != self.weights if self.adapters is None else str(adapters) != self.adapters:
                self.weights = None
            self.adapters = str(adapters)
            self.model = self.model if adapters else None
        return super().update(key_states, value_states, layer_idx, *arguments, **options)

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"model": None}


class PrefixCache:
    """The cached prefixes of one decoder-only model with full attention.

    It handles one sequence of text tokens at a time, without padding.

    Args:
        client: The cluster's client.
        model: The loaded model.
        name: Names the model in statistics. Models share blocks if their names, weights and adapters are equal.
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
        self._client = client
        self._name = name
        self._salt = salt
        self._weights = _Weights(model, _state(model))
        # The weights behind a cache that `restore` did not create are known only until they first change, and never with adapters.
        self._only_state = None if _adapters(model) else self._weights.state

    def _cache(self, *, may_block: bool) -> Namespace | None:
        """The blocks of the present weights, if those are known."""
        state = _state(self._model)
        if state != self._weights.state or self._weights.has_changed:
            self._weights = _Weights(self._model, state)
            self._only_state = None
        self._weights.join(None if may_block else max(0, self._weights.wait_until - monotonic()))
        if self._weights.digest is None:
            return None
        return self._client.namespace(f"transformers/{digest_of([self._name, self._weights.digest])}", self.layout, self._salt)

    def restore(self, input_ids: Any) -> Any:
        """A `DynamicCache` with the longest cached prefix; empty after a miss.

        At least the last token is left for the model to compute.
        """
        past = _Restored(config=self._model.config)
        keys = self._keys(_tokens(input_ids)[:-1])
        cache = self._cache(may_block=False)
        blocks = self._empty_blocks(_cached(cache, keys, self._name) if cache else 0)
        count = cache.load(keys, blocks) if cache else 0
        if count:
            # [blocks, layers, 2, heads, tokens, size] to [layers, 2, heads, all, size]
            states = blocks[:count].to(self._model.device).movedim(0, 3).flatten(3, 4)
            for layer, (key, value) in enumerate(states):
                past.update(key[None], value[None], layer)
        past.weights = self._weights.state
        past.model = weakref.ref(self._model)
        return past

    def save(self, input_ids: Any, past: Any) -> int:
        """Stores the whole blocks of `past`, which was computed over `input_ids`.

        Returns how many tokens are cached now; 0 if the cache is unavailable, or the weights have changed since `restore`.
        """
        layout = self.layout
        keys = self._keys(_tokens(input_ids)[: past.get_seq_length()])
        computed_with = past.weights if isinstance(past, _Restored) else self._only_state
        cache = self._cache(may_block=True)
        if cache is None or computed_with != self._weights.state:
            logger.warning("the prefix was not saved: the weights that computed it are not known; use a cache from restore()")
            return 0
        start = _cached(cache, keys, None)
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
            return (start + cache.store(keys, blocks, start)) * layout.tokens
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


def _cached(cache: Namespace, keys: Keys, count_as: str | None) -> int:
    try:
        return cache.match(keys, count_as=count_as).blocks
    except UnavailableError:
        return 0


def _tokens(input_ids: Any) -> list[int]:
    ids = torch.as_tensor(input_ids)
    if ids.dim() != 1 and ids.shape[:-1] != (1,):
        raise RequestError("batch_unsupported", "input_ids must hold one sequence")
    return list(ids.flatten().tolist())
