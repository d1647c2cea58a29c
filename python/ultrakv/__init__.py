"""Stores and loads chains of K/V blocks in an UltraKV cluster."""

from ._version import __commit__, __version__
from .client import Client, Namespace
from .errors import AuthenticationError, RequestError, UltraKVError, UnavailableError
from .gpu import GpuPages, GpuTensor
from .keys import Keys, Match
from .layout import Layout

__all__ = [
    "AuthenticationError",
    "Client",
    "GpuPages",
    "GpuTensor",
    "Keys",
    "Layout",
    "Match",
    "Namespace",
    "RequestError",
    "UltraKVError",
    "UnavailableError",
    "__commit__",
    "__version__",
]
