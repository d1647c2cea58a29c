"""The fleets that `pace-fleet` compares, and the set-ups of the peer. Importing it does not import vLLM."""

from typing import NamedTuple

from .engine import OFFLOAD, SIMPLE_OFFLOAD

OURS = "ultrakv"
OFFLOADS = {
    "lru": (OFFLOAD, {}),
    "arc": (OFFLOAD, {"eviction_policy": "arc"}),
    "eager": (SIMPLE_OFFLOAD, {}),
    "lazy": (SIMPLE_OFFLOAD, {"lazy_offload": True}),
}
ROUTERS = {
    # A load takes a twentieth of a prefill's time.
    "kv_aware": "--policy kv_aware --kv-penalty-host 0.95",
    # The last threshold is the default.
    **{f"cache_aware_{requests}": f"--policy cache_aware --balance-abs-threshold {requests}" for requests in (2, 8, 32, 64)},
}
PEERS = [f"{offload}:{router}" for offload in OFFLOADS for router in ROUTERS]


class Row(NamedTuple):
    """A fleet. Both sides have `gib` of host memory in all, and twice that once the engines have doubled."""

    gib: int
    # The most that our recomputed tokens and our time to the first token may be, as shares of the peer's: for agents, and for a trace.
    agents_target: tuple[float, float]
    trace_target: tuple[float, float] | None
    restarts: bool = False
    doubles: bool = False
    engines: int = 8
    page_tokens: int = 512

    @property
    def scale(self):
        """The true bytes that one byte stands for. A page must keep 8 KiB, because a node indexes no more blocks than that allows."""
        return min(4096, 16 * self.page_tokens)


ROWS = {
    "steady": Row(1024, (0.4, 0.4), (0.8, 1)),
    "small": Row(256, (1, 1), (1, 1)),
    "restarts": Row(1024, (0.35, 1), (0.7, 1), restarts=True),
    "changing": Row(6144, (0, 1), (0, 1), restarts=True, doubles=True),
    # A quarter of `steady`.
    "pages": Row(256, (1, 1), None, engines=2, page_tokens=16),
}
