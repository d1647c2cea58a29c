"""Moves backups between a node's admin listener and files on this machine."""

from __future__ import annotations

import http.client
import json
import os
import pathlib
import tempfile
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, BinaryIO

from .errors import EngineError, EngineUnreachableError

_CHUNK_BYTES = 1 << 20
# A node is silent while it applies an archive, and gives up after this long.
_RESTORE_SECONDS = 24 * 3600


@dataclass(frozen=True)
class Backups:
    """The backups of one service, or of the whole cluster if ``service`` is ``None``."""

    url: str
    headers: dict[str, str]
    service: str | None
    opener: urllib.request.OpenerDirector
    timeout: float
    refusal: Callable[[urllib.error.HTTPError], EngineError]

    def save(self, path: pathlib.Path) -> None:
        """Replaces the file once the whole archive has arrived."""
        path.parent.mkdir(parents=True, exist_ok=True)
        descriptor, partial = tempfile.mkstemp(prefix=".ultrakv-partial-", dir=path.parent)
        try:
            with open(descriptor, "wb") as file:
                for chunk in self._post("export", b"", 0, self.timeout):
                    file.write(chunk)
                file.flush()
                os.fsync(file)
            os.replace(partial, path)
        finally:
            pathlib.Path(partial).unlink(missing_ok=True)

    def restore(self, path: pathlib.Path) -> dict[str, Any]:
        with path.open("rb") as file:
            response = b"".join(self._post("import", file, os.fstat(file.fileno()).st_size, _RESTORE_SECONDS))
        return json.loads(response)["restored"]

    def _post(self, route: str, body: bytes | BinaryIO, length: int, timeout: float) -> Iterator[bytes]:
        query = "?" + urllib.parse.urlencode({"service": self.service}) if self.service else ""
        headers = self.headers | {"content-type": "application/octet-stream", "content-length": str(length)}
        request = urllib.request.Request(f"{self.url}/v1/backups/{route}{query}", body, headers, method="POST")
        with self._as_engine_errors(), self.opener.open(request, timeout=timeout) as response:
            # The body is chunked, so one that is cut off raises an error.
            while chunk := response.read(_CHUNK_BYTES):
                yield chunk

    @contextmanager
    def _as_engine_errors(self) -> Iterator[None]:
        try:
            yield
        except urllib.error.HTTPError as error:
            with error:
                raise self.refusal(error) from None
        except (OSError, http.client.HTTPException) as error:
            raise EngineUnreachableError("unreachable", f"{self.url}: {error}", "see the node's log, and try again") from error
