"""The encoder connector's counters."""

# mypy: disable-error-code="import-not-found, misc"
from __future__ import annotations

from vllm.distributed.ec_transfer.ec_connector.metrics import (
    ECConnectorPromMetrics,
    ECConnectorStats,
)

from .._stats import Exporter, Sums

SKIPS = {
    "encoder_skipped_down": "Items that were encoded and not saved, because no node responds.",
    "encoder_skipped_slow": "Items that were encoded or not saved, because the cache is slow.",
    "encoder_skipped_memory": "Loads and saves that did not fit into ec_buffer_size.",
    "encoder_skipped_unnamed": "Items whose contents or weights could not be identified.",
    "encoder_handovers_skipped": "Items whose request ended before they were stored.",
}
_COUNTERS = {
    "encoder_hits": "Pictures, videos and sounds that were loaded from UltraKV.",
    "encoder_misses": "Pictures, videos and sounds that were encoded.",
    "encoder_load_bytes": "Bytes of the hits.",
    "encoder_load_failures": "Loads that failed or were incomplete.",
    "encoder_saves": "Items that were saved to UltraKV.",
    "encoder_save_bytes": "Bytes of those items.",
    "encoder_save_failures": "Saves that failed, or that a node declined.",
    **SKIPS,
}


class Stats(Sums, ECConnectorStats):
    texts = _COUNTERS


class Metrics(Exporter, ECConnectorPromMetrics):
    texts = _COUNTERS
