"""Errors, with the stable codes of the node."""

from __future__ import annotations


class UltraKVError(Exception):
    """Base class of the client's errors.

    Attributes:
        code: The stable name of the reason, such as ``block_too_large``.
        detail: What happened.
        hint: What to do about it; may be empty.
        status: The node's HTTP status, or ``None`` if the client raised the error.
        retry_after: Seconds after which the request may succeed, if known.
    """

    def __init__(self, code: str, detail: str, hint: str = "", status: int | None = None, retry_after: float | None = None) -> None:
        super().__init__(code, detail, hint, status, retry_after)
        self.code = code
        self.detail = detail
        self.hint = hint
        self.status = status
        self.retry_after = retry_after

    def __str__(self) -> str:
        return f"{self.detail} [{self.code}]" + (f": {self.hint}" if self.hint else "")


class RequestError(UltraKVError, ValueError):
    """The call is wrong, and repeating it will not help."""


class AuthenticationError(UltraKVError):
    """The node refused the credential, or its certificate is not trusted."""


class UnavailableError(UltraKVError):
    """No node completed the request in time, or a rate or quota is used up."""
