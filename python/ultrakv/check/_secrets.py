"""Keeps credentials out of the report, which quotes arguments and logs."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from .._connection import read_token
from ..errors import RequestError

_HIDDEN = "[hidden]"
# Not `max-num-batched-tokens` or `tokenizer`.
_NAME = r"(?:token|key|salt|secret|password|passwd|credentials?|authorization)(?![a-z])"
_SECRET_NAME = re.compile(_NAME, re.IGNORECASE)
_SECRET_FIELD = re.compile(rf"""{_NAME}[\w-]*["']\s*:\s*\[?["']([^"']+)""", re.IGNORECASE)
# A URL's user and query, a bearer token, and a token of Hugging Face.
_SECRET_FORM = re.compile(r"(?<=://)[^/\s]+(?=@)|(?<=\?)[\w-]+=[^\s\"']+|(?<=Bearer )[^\s\"']+|\bhf_[A-Za-z0-9]{20,}")
# A shorter variable is a switch or a number.
_VARIABLE_LENGTH_MIN = 8


def _in_arguments(arguments: Sequence[str]) -> Iterator[str]:
    is_secret = False
    for argument in arguments:
        value = argument
        if argument.startswith("-"):
            flag, _, value = argument.partition("=")
            is_secret = bool(_SECRET_NAME.search(flag))
        if is_secret and value:
            yield value


def redact(text: str, arguments: Sequence[str], token_file: str | None) -> str:
    secrets = {*_in_arguments(arguments), *_SECRET_FIELD.findall(text)}
    secrets.update(value for name, value in os.environ.items() if _SECRET_NAME.search(name) and len(value) >= _VARIABLE_LENGTH_MIN)
    if token_file is not None:
        with contextlib.suppress(RequestError):
            secrets.add(read_token(Path(token_file)))
    # Longest first, because one may contain another.
    for secret in sorted(secrets, key=len, reverse=True):
        text = re.sub(rf"(?<![^\W_]){re.escape(secret)}(?![^\W_])", _HIDDEN, text)
    return _SECRET_FORM.sub(_HIDDEN, text)
