"""The vLLM connectors. Set ``kv_connector_module_path`` or ``ec_connector_module_path`` to
``ultrakv.vllm``.
"""

from typing import TYPE_CHECKING

from . import _release

with _release.refusing():
    _release.check()
    from ._connector import UltraKVConnector

if TYPE_CHECKING:
    from ._encoder.connector import UltraKVEncoderConnector

__all__ = ["UltraKVConnector", "UltraKVEncoderConnector"]


def __getattr__(name: str) -> type:
    """Imports the encoder connector on demand, so that the other does not need its interface."""
    if name != "UltraKVEncoderConnector":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    with _release.refusing():
        _release.check_members(_release.ENCODER_MEMBERS)
        from ._encoder.connector import UltraKVEncoderConnector
    return UltraKVEncoderConnector
