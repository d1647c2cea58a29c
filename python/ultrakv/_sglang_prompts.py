"""What SGLang's storage interface leaves out about a page: the whole chain before it, and the user whose prompt it is in.

`watch` takes both from SGLang's radix tree and controller. It has no effect while those use another backend.
"""

from __future__ import annotations

import copy
import functools
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Any, NamedTuple

_PROMPTS_MAX = 1 << 17


class Owner(NamedTuple):
    cache_salt: str | None = None
    # When a request last asked for the prompt, by `time.monotonic()`. A node declines its pages if the user was erased since.
    requested_at: float | None = None


class Prompts:
    """The owners of recent prompts, by the key of the first page. That key covers the `cache_salt`, so it has one owner."""

    def __init__(self) -> None:
        # Only the scheduler's thread changes it.
        self._owners: OrderedDict[str, Owner] = OrderedDict()

    @property
    def knows_users(self) -> bool:
        """False without chains, and for a backend that no radix tree uses."""
        return bool(self._owners)

    def record(self, first_key: str, cache_salt: str | None, *, is_request: bool) -> None:
        if is_request or first_key not in self._owners:
            self._owners[first_key] = Owner(cache_salt, time.monotonic())
        self._owners.move_to_end(first_key)
        if len(self._owners) > _PROMPTS_MAX:
            self._owners.popitem(last=False)

    def owner(self, first_key: str) -> Owner | None:
        """`None` for a forgotten prompt. Its pages must not be stored, since no erasure would find them."""
        return self._owners.get(first_key) if self.knows_users else Owner()


def chain_through(keys: list[str], prefix: list[str]) -> list[str]:
    """The chain that ends with `keys`. The prefix may reach into them or beyond, and may repeat pages."""
    chain = list(dict.fromkeys(prefix + keys))
    return chain[: chain.index(keys[0])] + keys


def _prompts_of(controller: Any) -> Prompts | None:
    return getattr(getattr(controller, "storage_backend", None), "ultrakv_prompts", None)


def _recording_owner(method: Callable[..., Any], page_keys: Callable[..., list[str]], *, is_request: bool) -> Callable[..., Any]:
    @functools.wraps(method)
    def record(tree: Any, params: Any) -> Any:
        prompts = _prompts_of(tree.cache_controller)
        if prompts and tree.hicache_storage_pass_prefix_keys and params.key is not None:
            key, _ = copy.copy(params.key).maybe_to_bigram_view(tree.tree_core.is_eagle)
            if len(key) >= tree.page_size:
                (first_key,) = page_keys(key[: tree.page_size], page_size=tree.page_size)
                # From 1.0, the `cache_salt` of a prompt with images is derived from the request's. Some later keys have only that.
                salt = getattr(key, "request_cache_salt", key.cache_salt)
                prompts.record(first_key, salt, is_request=is_request and params.req is not None)
        return method(tree, params)

    return record


def _including_node(method: Callable[..., Any]) -> Callable[..., Any]:
    """SGLang looks up what follows a node of its tree, but passes only the keys of that node's ancestors."""

    @functools.wraps(method)
    def prefix(tree: Any, node_id: Any) -> Any:
        keys = method(tree, node_id)
        return [*keys, *tree.tree_core.get_hash_values(node_id)] if _prompts_of(tree.cache_controller) else keys

    return prefix


def _with_whole_chain(method: Callable[..., Any]) -> Callable[..., Any]:
    """SGLang does not read the pages that it has gained since the lookup, and leaves them out of the prefix too."""

    @functools.wraps(method)
    def read(controller: Any, operation: Any) -> Any:
        prompts = _prompts_of(controller)
        if prompts and prompts.knows_users:
            operation.prefix_keys = (operation.prefix_keys or []) + (operation.sidecar_hash_values or [])
        return method(controller, operation)

    return read


@functools.cache
def watch(tree_class: Any, controller_class: Any, page_keys: Callable[..., list[str]]) -> None:
    tree_class.match_prefix = _recording_owner(tree_class.match_prefix, page_keys, is_request=True)
    # Generated tokens may complete the first page.
    tree_class.insert = _recording_owner(tree_class.insert, page_keys, is_request=False)
    tree_class.get_prefix_hash_values = _including_node(tree_class.get_prefix_hash_values)
    controller_class._page_transfer = _with_whole_chain(controller_class._page_transfer)
