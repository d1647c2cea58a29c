"""Counts the tokens that the engine loads, computes and saves, for its reports.

The scheduler's thread counts, and the reporter's takes.
"""

from __future__ import annotations

import re
import threading
from dataclasses import dataclass

from ._costs import Costs
from ._requests import RequestState

# The gateway's salts begin with digits that name the service.
_GATEWAY_SALT = re.compile("([0-9a-f]{32})[0-9a-f]{32}")
# Further prefixes count for the service of the engine's token.
_PREFIXES_MAX = 1024


@dataclass
class _Counts:
    loaded: int = 0
    computed: int = 0
    # What computing the loaded tokens would have cost; see `Costs.work`.
    work: float = 0.0


class Savings:
    def __init__(self, costs: Costs, block_tokens: int, gpus: int) -> None:
        self._costs = costs
        self._size = block_tokens
        self._gpus = gpus
        self._lock = threading.Lock()
        # Since the last report, by the prefix of the salt.
        self._counts: dict[str, _Counts] = {}
        # Since the start.
        self.tokens = {"loaded": 0, "computed": 0, "savable": 0, "saved": 0}

    def _counts_of(self, state: RequestState) -> _Counts:
        match = _GATEWAY_SALT.match(state.scope.cache_salt or "")
        prefix = match[1] if match else ""
        if prefix not in self._counts and len(self._counts) >= _PREFIXES_MAX:
            prefix = ""
        return self._counts.setdefault(prefix, _Counts())

    def count_loaded(self, state: RequestState, start: int, end: int) -> None:
        self.tokens["loaded"] += end - start
        with self._lock:
            counts = self._counts_of(state)
            counts.loaded += end - start
            counts.work += self._costs.work(start, end)

    def count_computed(self, state: RequestState, tokens: int) -> None:
        self.tokens["computed"] += tokens
        with self._lock:
            self._counts_of(state).computed += tokens

    def count_due(self, state: RequestState) -> None:
        """The request's new blocks should be saved now."""
        start = max(state.reported_due, state.restored)
        self.tokens["savable"] += max(state.computed - start, 0) * self._size
        state.reported_due = max(start, state.computed)

    def count_saved(self, state: RequestState, blocks: int) -> None:
        """The cluster has so many of the request's blocks."""
        start = max(state.reported_saved, state.restored)
        self.tokens["saved"] += max(blocks - start, 0) * self._size
        state.reported_saved = max(start, blocks)

    def take(self) -> list[dict[str, object]]:
        """The counts since the last call. Loads are priced once a prefill has been timed."""
        token_seconds = self._costs.measured_token_seconds()
        with self._lock:
            taken = self._counts
            unpriced = taken if token_seconds is None else {}
            self._counts = {key: _Counts(work=it.work) for key, it in unpriced.items() if it.work}
        return [
            {
                "salt_prefix": prefix,
                "loaded": counts.loaded,
                "computed": counts.computed,
                "saved_gpu_seconds": counts.work * (token_seconds or 0.0) * self._gpus,
            }
            for prefix, counts in taken.items()
        ]
