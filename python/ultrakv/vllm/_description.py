"""What the engine says about itself in its reports."""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

import vllm

from ._catalog import Catalog
from ._health import Health
from ._marks import Marks
from ._siblings import siblings
from ._stats import server_id
from ._vllm_config import VllmConfig


def other_connectors(config: VllmConfig) -> list[str]:
    """A `MultiConnector`'s other children that may keep pages. NIXL only sends them."""
    names = (sibling.connector.__name__ for sibling in siblings(config))
    return [name for name in names if "Nixl" not in name]


class Description:
    def __init__(
        self,
        config: VllmConfig,
        connectors: list[str],
        pages: int,
        catalog: Catalog,
        health: Health,
        marks: Marks,
    ) -> None:
        self._connectors = connectors
        self._pages = pages
        self._catalog = catalog
        self._health = health
        self._marks = marks
        self._is_cpu = config.device_config.device_type == "cpu"
        self._constants = {
            "version": f"vLLM {vllm.__version__}",
            "model": config.model_config.served_model_name,
            "ranks": config.parallel_config.world_size,
            "server_id": server_id(config),
        }
        # vLLM keeps processed pictures and their encodings, whatever their user.
        self.has_media = False

    def fields(self) -> dict[str, object]:
        """On the reporter's thread."""
        transport = self._transport()
        page_bytes = sum(name.part_bytes * name.parts for name in self._catalog.chains(0))
        media = ["vLLM's caches of media"] if self.has_media else []
        return self._constants | {
            "transport": transport,
            "slow_path": self._slow_path(transport),
            "held_bytes": self._pages * page_bytes if self._marks.is_on() else 0,
            "other_caches": self._connectors + media,
        }

    def _transport(self) -> str | None:
        """That of the slowest worker."""
        sites = self._catalog.sites
        if not sites:
            return None
        if all(site.mapped_by for site in sites):
            return "cuda_ipc"
        return "shared_memory" if all(site.local for site in sites) else "tcp"

    def _slow_path(self, transport: str | None) -> str | None:
        if self._health.slow.is_open():
            return "loads are paused, because computing is quicker"
        if transport == "tcp":
            return "blocks travel by TCP"
        if transport == "shared_memory" and not self._is_cpu:
            return "no node maps its GPU pages, so they are staged"
        return None
