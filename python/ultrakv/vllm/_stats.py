"""The connector's counters, in vLLM's log line and ``/metrics``, and its repeated warnings."""

# mypy: disable-error-code="import-not-found, misc"
from __future__ import annotations

import logging
import threading
from time import monotonic
from typing import Any

from vllm.distributed.kv_transfer.kv_connector.v1.metrics import (
    KVConnectorPromMetrics,
    KVConnectorStats,
)

from .._connection import TRANSPORTS

logger = logging.getLogger("vllm.ultrakv")

_WARNING_INTERVAL_SECONDS = 30.0
_SKIPS = {
    "loads_skipped_down": "Requests that were computed, because no node responds.",
    "loads_skipped_slow": "Requests that were computed, because the link is too slow to load.",
    "saves_skipped_down": "Saves that were skipped, because no node responds.",
    "saves_skipped_backlog": "Saves that were skipped, because earlier ones had not ended.",
    "saves_given_up": "Saves that were given up, because the engine needed their pages.",
    "handovers_skipped": "Prefills that were answered before their prompts were stored.",
}
_COUNTERS = {
    "hit_tokens": "Prompt tokens that were loaded from UltraKV.",
    "missed_tokens": "Tokens of whole blocks that were looked up in UltraKV and not loaded.",
    "lookups": "Lookups in UltraKV.",
    "lookup_seconds": "Time of those lookups.",
    "lookup_failures": "Lookups that failed or timed out.",
    "loads": "Loads from UltraKV, one for each request and worker.",
    "load_bytes": "Bytes of those loads.",
    "load_seconds": "Time of those loads.",
    "load_failures": "Loads that were incomplete, so that vLLM recomputed.",
    **{
        f"load_blocks_{name}": f"Blocks that the workers loaded through {title}."
        for name, title in TRANSPORTS.items()
    },
    "saves": "Saves to UltraKV.",
    "save_bytes": "Bytes that those saves stored.",
    "save_seconds": "Time of those saves.",
    "save_failures": "Saves that ended with an error.",
    "late_save_tokens": "Tokens that were saved again, shortly before vLLM dropped their pages.",
    "loads_skipped_short": "Requests that were computed, because a load would miss a long step.",
    **_SKIPS,
}


class Stats(KVConnectorStats):
    data: dict[str, float]

    def reset(self) -> None:
        self.data = {}

    def aggregate(self, other: Stats) -> Stats:
        return Stats(
            {
                name: self.data.get(name, 0) + other.data.get(name, 0)
                for name in self.data.keys() | other.data.keys()
            }
        )

    def reduce(self) -> dict[str, float]:
        return {
            f"ultrakv_{name}": round(self.data[name], 3) for name in _COUNTERS if name in self.data
        }

    def is_empty(self) -> bool:
        return not self.data


class Counters:
    """Collects counts from any thread, until vLLM takes them."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._counts: dict[str, float] = {}
        self._quiet_until: dict[str, float] = {}

    def add(self, **counts: float) -> None:
        with self._lock:
            for name, count in counts.items():
                self._counts[name] = self._counts.get(name, 0) + count

    def add_loaded_blocks(self, transport: str, blocks: int) -> None:
        if blocks:
            self.add(**{f"load_blocks_{transport}": blocks})

    def warn(self, message: str, *arguments: Any) -> None:
        """Logs each message at most once in an interval, since a fault repeats with every
        request.
        """
        if monotonic() >= self._quiet_until.get(message, 0):
            self._quiet_until[message] = monotonic() + _WARNING_INTERVAL_SECONDS
            logger.warning(message, *arguments)

    def skip(self, name: str) -> None:
        self.add(**{name: 1})
        if name in _SKIPS:
            self.warn(f"UltraKV counts in vllm:ultrakv_{name}: {_SKIPS[name]}")

    def take(self) -> Stats | None:
        with self._lock:
            counts = self._counts
            self._counts = {}
        return Stats(counts) if counts else None


class Metrics(KVConnectorPromMetrics):
    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._counters = {}
        for name, text in _COUNTERS.items():
            counter = self._counter_cls(
                name=f"vllm:ultrakv_{name}", documentation=text, labelnames=self._labelnames
            )
            for engine, labels in self.per_engine_labelvalues.items():
                self._counters[name, engine] = counter.labels(*labels)

    def observe(self, transfer_stats_data: dict[str, float], engine_idx: int = 0) -> None:
        for name, count in transfer_stats_data.items():
            self._counters[name, engine_idx].inc(count)
