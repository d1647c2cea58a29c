"""The options that all engine integrations share."""

from __future__ import annotations

import socket
from dataclasses import dataclass, fields
from typing import Any, Literal, TypeVar

from .client import Client
from .errors import RequestError

Parsed = TypeVar("Parsed", bound="EngineOptions")


@dataclass(frozen=True)
class EngineOptions:
    """How an engine reaches the cache."""

    url: str | list[str] = "http://127.0.0.1:7800"
    token: str | None = None
    token_file: str | None = None
    service: str | None = None
    transport: Literal["auto", "local", "tcp"] = "auto"
    ca: str | None = None
    salt: str | None = None
    revision: str | None = None
    timeout: float = 10.0
    lookup_timeout: float = 1.0

    @classmethod
    def parse(cls: type[Parsed], extra: dict[str, Any], where: str = "kv_connector_extra_config") -> Parsed:
        known = [option.name for option in fields(cls)]
        if unknown := sorted(extra.keys() - known):
            detail = f"unknown {where}: {', '.join(unknown)}"
            raise RequestError("option_invalid", detail, f"use {', '.join(known)}")
        options = cls(**extra)
        for seconds in (options.timeout, options.lookup_timeout):
            if not isinstance(seconds, int | float) or not seconds > 0:
                raise RequestError("option_invalid", "timeouts are positive numbers")
        return options

    def client(self) -> Client:
        return Client(
            self.url,
            self.token,
            self.transport,
            token_file=self.token_file,
            service=self.service,
            timeout=self.timeout,
            # A lookup must have time left for a second node.
            response_timeout=self.lookup_timeout / 2,
            ca=self.ca,
            engine=socket.gethostname(),
        )
