"""Counters for vLLM's log line and ``/metrics``, repeated warnings, and the K/V connector's
table of counters.
"""

# mypy: disable-error-code="import-not-found, misc"
from __future__ import annotations

import copy
import logging
import re
import threading
from time import monotonic
from typing import Any, ClassVar

from vllm.distributed.kv_transfer.kv_connector.v1.metrics import (
    KVConnectorPromMetrics,
    KVConnectorStats,
)

from .._checkpoint import digest_of
from .._connection import TRANSPORTS
from ._vllm_config import VllmConfig

logger = logging.getLogger("vllm.ultrakv")

_WARNING_INTERVAL_SECONDS = 30.0
SKIPS = {
    "loads_skipped_down": "Requests that were computed, because no node responds.",
    "loads_skipped_slow": "Requests that were computed, because the link is too slow to load.",
    "loads_skipped_disk": "Requests that computed what was on disk, because the disk is too slow.",
    "saves_skipped_down": "Saves that were skipped, because no node responds.",
    "saves_skipped_backlog": "Saves that were skipped, because earlier ones had not ended.",
    "saves_given_up": "Saves that were given up, because the engine needed their pages.",
    "saves_skipped_origin": "Saves that were refused, because pages of unknown origin came before.",
    "saves_skipped_media": "Saves that were refused, because two media had one identifier.",
    "saves_skipped_tail": "States inside a block that this attention backend cannot save.",
    "saves_skipped_fault": "Saves that were refused, because a step of the model failed.",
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
    "saves_skipped_weights": "Saves that were refused, because their weights are not identified.",
    "saves_incomplete": "Saves after which blocks were still lacking: declined or evicted ones.",
    "late_save_tokens": "Tokens that were saved again, shortly before vLLM dropped their pages.",
    "loads_skipped_short": "Requests that were computed, because a load would miss a long step.",
    **SKIPS,
}


class Sums:
    """The methods of vLLM's classes for a connector's statistics."""

    # Each counter's help text, by its name.
    texts: ClassVar[dict[str, str]]
    data: dict[str, float]

    def reset(self) -> None:
        self.data = {}

    def aggregate(self, other: Sums) -> Sums:
        total = copy.copy(self)
        total.data = add_counts(self.data, other.data)
        return total

    def reduce(self) -> dict[str, float]:
        return {
            f"ultrakv_{name}": round(self.data[name], 3) for name in self.texts if name in self.data
        }

    def is_empty(self) -> bool:
        return not self.data


def add_counts(first: dict[str, float], second: dict[str, float]) -> dict[str, float]:
    return {name: first.get(name, 0) + second.get(name, 0) for name in first | second}


class Counters:
    """Collects counts from any thread, until vLLM takes them."""

    def __init__(self, skips: dict[str, str]) -> None:
        """`skips` has the help texts of the counters that also warn."""
        self._skips = skips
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
        if name in self._skips:
            self.warn(f"UltraKV counts in vllm:ultrakv_{name}: {self._skips[name]}")

    def take(self) -> dict[str, float]:
        with self._lock:
            counts = self._counts
            self._counts = {}
        return counts


class Exporter:
    """The methods of vLLM's classes for a connector's Prometheus metrics."""

    texts: ClassVar[dict[str, str]]
    # vLLM's constructor sets these.
    _counter_cls: Any
    _labelnames: list[str]
    per_engine_labelvalues: dict[int, list[object]]

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._counters = {}
        for name, text in self.texts.items():
            counter = self._counter_cls(
                name=f"vllm:ultrakv_{name}", documentation=text, labelnames=self._labelnames
            )
            for engine, labels in self.per_engine_labelvalues.items():
                self._counters[name, engine] = counter.labels(*labels)

    def observe(self, transfer_stats_data: dict[str, float], engine_idx: int = 0) -> None:
        for name, count in transfer_stats_data.items():
            self._counters[name, engine_idx].inc(count)


class Stats(Sums, KVConnectorStats):
    texts = _COUNTERS


def server_id(config: VllmConfig) -> str:
    """Lets a gateway match a server with the reports of its engines, one for each data-parallel
    rank.
    """
    return digest_of([re.sub(r"(_dp\d+)+$", "", config.kv_transfer_config.engine_id)])[:16]


class Metrics(Exporter, KVConnectorPromMetrics):
    texts = _COUNTERS

    def __init__(self, vllm_config: VllmConfig, *arguments: Any, **options: Any) -> None:
        super().__init__(vllm_config, *arguments, **options)
        info = self._gauge_cls(
            name="vllm:ultrakv_server_info",
            documentation="The id with which this server's engines report to UltraKV.",
            labelnames=["server_id"],
            multiprocess_mode="mostrecent",
        )
        info.labels(server_id(vllm_config)).set(1)
