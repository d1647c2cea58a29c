"""The documented Python names of the Ultra Adaptive KV Cache Engine, for a running UltraKV node.

The cache, the model and every setting live in the node; this package asks it over HTTP and keeps no state of its own::

    engine = UltraAdaptiveKVCacheEngine(url="http://127.0.0.1:7800")
    answer = await engine.process_request({"text": "Once upon a time"})
    print(answer["result"], answer["cache_hit"])
"""

from ._version import __version__
from .base import BaseKVCache, CachedBlock
from .config import CacheStrategy, KVCacheConfig
from .engine import ConfigurationReport, ProcessAnswer, ProcessMetadata, UltraAdaptiveKVCacheEngine
from .errors import EngineError, EngineUnreachableError, NotBuiltError

__all__ = [
    "BaseKVCache",
    "CacheStrategy",
    "CachedBlock",
    "ConfigurationReport",
    "EngineError",
    "EngineUnreachableError",
    "KVCacheConfig",
    "NotBuiltError",
    "ProcessAnswer",
    "ProcessMetadata",
    "UltraAdaptiveKVCacheEngine",
]
