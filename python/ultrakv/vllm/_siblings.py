"""What the other children of a `MultiConnector` need of the K/V cache."""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

import copy
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

from ._vllm_config import VllmConfig

# These pass the cache's raw memory to other engines or to kernels of their own. Even where they
# ask for no layout, they may refuse pages that span layers, or have a peer with vLLM's default.
_LAYOUT_BOUND = re.compile("nixl|mooncake|moriio|lmcache|flexkv|umbp")


class Sibling(NamedTuple):
    connector: Any
    # vLLM's configuration, with this connector's transfer settings.
    config: VllmConfig

    def accepts_layout(self, layout: str | None) -> bool:
        wanted = self.connector.get_required_kvcache_layout(self.config)
        if wanted is None:
            return not _LAYOUT_BOUND.search(self.connector.__module__)
        return bool(wanted == layout)

    def access(self) -> Any:
        return KVConnectorFactory.kv_cache_access(self.config.kv_transfer_config)

    def declares_access(self) -> bool:
        """A connector from elsewhere may predate the extensible cache, and fail on it."""
        if self.connector.__module__.startswith("vllm."):
            return True
        owner = next(it for it in self.connector.__mro__ if "kv_cache_access" in vars(it))
        return bool(owner.__name__ != "KVConnectorBase_V1")


def siblings(config: VllmConfig) -> Iterator[Sibling]:
    """The connectors other than UltraKV's, also those in a nested `MultiConnector`."""
    transfer = config.kv_transfer_config
    for settings in transfer.kv_connector_extra_config.get("connectors", ()):
        child = copy.copy(config)
        child.kv_transfer_config = type(transfer)(**settings)
        connector = KVConnectorFactory.get_connector_class(child.kv_transfer_config)
        bases = {base.__name__ for base in connector.__mro__}
        if "MultiConnector" in bases:
            yield from siblings(child)
        elif "UltraKVConnector" not in bases:
            yield Sibling(connector, child)
