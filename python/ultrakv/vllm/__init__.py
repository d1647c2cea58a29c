"""The vLLM connector. Set ``kv_connector_module_path`` to ``ultrakv.vllm``."""

from ._connector import UltraKVConnector

__all__ = ["UltraKVConnector"]
