"""The fleets that `pace-fleet` compares, and the set-ups of the peer. Importing it does not import vLLM."""

import math
from typing import NamedTuple

from .engine import OFFLOAD, SIMPLE_OFFLOAD
from .models import DEEPSEEK_V4, GEMMA_3, KIMI_K3, LLAMA_8B, QWEN_3_5, Model

OURS = "ultrakv"
OFFLOADS = {
    "lru": (OFFLOAD, {}),
    "arc": (OFFLOAD, {"eviction_policy": "arc"}),
    "eager": (SIMPLE_OFFLOAD, {}),
    "lazy": (SIMPLE_OFFLOAD, {"lazy_offload": True}),
}
# Whether a lookup of vLLM's Mooncake connector renews only the leases of its hit.
MOONCAKES = {"mooncake": False, "selective": True}
ROUTERS = {
    # A load takes a twentieth of a prefill's time.
    "kv_aware": "--policy kv_aware --kv-penalty-host 0.95",
    # The last threshold is the default.
    **{f"cache_aware_{requests}": f"--policy cache_aware --balance-abs-threshold {requests}" for requests in (2, 8, 32, 64)},
}
PEERS = [f"{offload}:{router}" for offload in (*OFFLOADS, *MOONCAKES) for router in ROUTERS]
# Engines without a connector, whose own caches lose nothing.
ENDLESS = "endless"
# `OffloadingConnector` with its file tier.
FILES = "files"
FILE_PEERS = [f"{FILES}:{router}" for router in ROUTERS]
# A server with eight GPUs has four disks of 7.68 TB.
DISK_BYTES_PER_GPU = 4 * 7.68e12 / 8
# The default size of a disk tier, as a multiple of the memory.
DISK_TIER_MULTIPLE = 10


class Row(NamedTuple):
    """A fleet. Both sides have `gib` of host memory in all, and twice that once the engines have doubled."""

    gib: int
    # By the kind of traffic: the most that our recomputed tokens and our time to the first token may be, as shares of the peer's.
    targets: dict[str, tuple[float, float]]
    restarts: bool = False
    doubles: bool = False
    engines: int = 8
    model: Model = LLAMA_8B
    # As in `Setup`.
    ranks: int = 1
    context_ranks: int = 1
    gpus: int | None = None
    page_tokens: int = 512
    # vLLM's `--prefix-match-unit`.
    match_tokens: int | None = None
    # The true bytes that one byte stands for. A page must keep 8 KiB, because a node indexes no more blocks than that allows.
    scale: int = 4096
    # Each rank's own cache. By default, it is what vLLM would give Llama.
    gpu_gb: int | None = None
    # The recorded sessions that are open at once.
    sessions: int = 0
    # The best set-ups that `pace-fleet --search` has found, and their memory as a multiple of ours.
    peers: tuple[str, ...] = tuple(PEERS)
    peer_memory: int = 1
    # With disks on both sides: the most that we may write, as a share of the peer's bytes.
    written_target: float | None = None

    def for_peer(self):
        return self._replace(gib=self.gib * self.peer_memory, targets={}, peer_memory=1)

    def part(self, share):
        """A smaller fleet with the same load on each engine."""
        engines = max(1, round(self.engines * share))
        share = engines / self.engines
        return self._replace(gib=round(self.gib * share), engines=engines, sessions=round(self.sessions * share))

    @property
    def tier_bytes(self):
        """The true bytes that the disks of each side may hold."""
        return DISK_TIER_MULTIPLE * self.gib << 30

    def write_budget(self, seconds):
        """The true bytes that our disks may write in this time by default."""
        return round(self.engines * (self.gpus or self.ranks) * DISK_BYTES_PER_GPU * seconds / 86_400)

    def gpu_tokens(self, access):
        if self.gpu_gb is None:
            return self.model.gpu_tokens(access)
        return self.gpu_gb * 10**9 * self.context_ranks // self.model.rank_token_bytes(self.ranks)

    def load_bytes(self, tokens):
        """The true bytes that one rank loads for a hit."""
        pages = tokens * self.model.rank_token_bytes(self.ranks) / self.context_ranks
        return tokens and pages + self.model.checkpoint_bytes / self.ranks


def _hybrid(model, tokens_target, ranks=1, **fields):
    fields = {"page_tokens": model.page_tokens(ranks), "gpu_gb": 20, "peers": ("selective:cache_aware_32",)} | fields
    return Row(1024, {"sessions": (tokens_target, 1)}, model=model, ranks=ranks, **fields)


_KIMI_K3_PEERS = ("selective:kv_aware", "selective:cache_aware_32")
_KIMI_K3 = _hybrid(KIMI_K3, 0.5, ranks=8, match_tokens=128, scale=576, sessions=436, peers=_KIMI_K3_PEERS)
_BEST_FILE_PEERS = (f"{FILES}:cache_aware_32",)
_LLAMA = Row(1024, {"sessions": (1, 1)}, engines=4, sessions=178)
_GEMMA_3 = _hybrid(GEMMA_3, 0.7, engines=12, page_tokens=64, gpu_gb=40, scale=128, sessions=386)
ROWS = {
    "steady": Row(1024, {"agents": (0.4, 0.4), "trace": (0.8, 1)}),
    "small": Row(256, {"agents": (1, 1), "trace": (1, 1)}),
    "restarts": Row(1024, {"agents": (0.35, 1), "trace": (0.7, 1)}, restarts=True),
    "changing": Row(6144, {"agents": (0, 1), "trace": (0, 1)}, restarts=True, doubles=True),
    # A quarter of `steady`.
    "pages": Row(256, {"agents": (1, 1)}, engines=2, page_tokens=16, scale=256),
    # Each has as many sessions as need 2 TiB by `sessions.needed_bytes`. Its engines would then be busy a third of the time.
    "llama": _LLAMA,
    "llama-disks": _LLAMA._replace(peers=_BEST_FILE_PEERS, targets={"sessions": (math.inf, math.inf)}, written_target=math.inf),
    "kimi-k3-disks": _KIMI_K3._replace(peers=_BEST_FILE_PEERS, targets={"sessions": (1, math.inf)}, written_target=0.5),
    "kimi-k3": _KIMI_K3,
    "kimi-k3-half": _KIMI_K3._replace(gib=512, peer_memory=2, targets={"sessions": (1, 1)}),
    # One engine, because a router that moved sessions would make several endless caches miss.
    "kimi-k3-ample": _KIMI_K3._replace(gib=2048, peers=(f"{ENDLESS}:cache_aware_32",), targets={"sessions": (1.05, 1.05)}).part(1 / 8),
    "kimi-k3-context": _KIMI_K3._replace(context_ranks=8),
    "qwen3.5": _hybrid(QWEN_3_5, 0.7, ranks=8, engines=4, scale=256, sessions=691),
    "deepseek-v4": _hybrid(DEEPSEEK_V4, 0.7, gpus=8, engines=24, scale=146, sessions=2997),
    "gemma-3": _GEMMA_3._replace(peers=("selective:cache_aware_32", "selective:cache_aware_2")),
}
