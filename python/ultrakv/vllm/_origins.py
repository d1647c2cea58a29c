"""Tracks the earliest step on whose results each page and request depends, and each page's user.

vLLM's own prefix cache can hold pages that earlier weights computed. A worker refuses to save
what is older than its weights.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, MutableSequence

from ._components import Components
from ._requests import SUSPECT, RequestState
from ._types import SchedulerOutput, Tables


class Origins:
    def __init__(self, components: Components, users: MutableSequence[int]) -> None:
        self._components = components
        # The step that each page depends on, and its adapter.
        self._pages = [(SUSPECT, 0)] * len(users)
        self._users = users
        # The step before which vLLM's prefix cache was last reset.
        self.reset_step = 0

    def begin(self, state: RequestState, tables: Tables, output: SchedulerOutput) -> None:
        """Finds the origin of a request in its first step."""
        size = self._components.block_tokens
        restored_tokens = state.restored * size + state.restored_tail
        other_tokens = state.request.num_computed_tokens - restored_tokens
        if other_tokens > 0:
            if output.has_sync_kv_loads or state.request.lora_request:
                # Another connector's load may yet fail, and it may take a retrained adapter for
                # the old one.
                state.since = SUSPECT
            elif other_tokens < size and output.kv_cache_block_copies:
                # A hit within a page continues on a copy.
                state.since = min(state.since, self.reset_step)
            else:
                # Another connector may have kept the tokens through a reset.
                state.since = min(state.since, 0)
        self.inherit(state, tables)

    def inherit(self, state: RequestState, tables: Tables) -> None:
        """Passes the origin of the pages from vLLM's own cache on to the request and its others."""
        cuts = {
            it.group: state.local * it.stride for it in self._components.all if it.group is not None
        }
        for group, cut in cuts.items():
            cached = filter(None, tables[group][:cut])
            for since, adapter in set(map(self._pages.__getitem__, cached)):
                state.since = min(state.since, since if adapter == state.adapter else SUSPECT)
        self.mark(state, (tables[group][cut:] for group, cut in cuts.items()))

    def mark(self, state: RequestState, tables: Iterable[list[int]]) -> None:
        origin = (state.since, state.adapter)
        user = state.user
        for page in itertools.chain.from_iterable(tables):
            self._pages[page] = origin
            self._users[page] = user
