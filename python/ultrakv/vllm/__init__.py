"""The vLLM connector. Set ``kv_connector_module_path`` to ``ultrakv.vllm``."""

from . import _release

with _release.refusing():
    _release.check()
    from ._connector import UltraKVConnector

__all__ = ["UltraKVConnector"]
