"""The command line."""

from __future__ import annotations

import argparse
import json
import os
from dataclasses import dataclass

# The check sets these itself, or cannot tell the source of a hit with them.
_REFUSED_FLAGS = ("--kv-transfer-config", "--kv-offloading-size", "--disable-log-stats", "--uds", "--api-key")
_TOKENS_MIN = 64
_PROMPTS_MAX = 256


@dataclass
class Arguments:
    model: str
    url: str | None
    token_file: str | None
    tokens: int
    prompts: int
    timeout: int
    options: dict[str, object]
    vllm_flags: list[str]


def _option(text: str) -> tuple[str, object]:
    name, separator, value = text.partition("=")
    if not separator:
        raise argparse.ArgumentTypeError("expected NAME=VALUE")
    if name in ("url", "token", "token_file"):
        raise argparse.ArgumentTypeError("use --url and --token-file")
    try:
        return name, json.loads(value)
    except ValueError:
        return name, value


def parse(words: list[str]) -> Arguments:
    parser = argparse.ArgumentParser(
        prog="python -m ultrakv.check",
        usage="%(prog)s MODEL [OPTION...] [ARGUMENT OF vllm serve...]",
        description="Runs vLLM with and without UltraKV's connector, and prints a report to paste. Exits with 1 if the check fails.",
        epilog="All other arguments go to `vllm serve`, such as --tensor-parallel-size 2.",
        allow_abbrev=False,
    )
    add = parser.add_argument
    add("model", metavar="MODEL", help="as for `vllm serve`")
    add("--url", help="a running node; by default the check starts its own")
    add("--token-file", metavar="FILE", help="a file with the token for that node")
    add("--tokens", metavar="N", type=int, default=4096, help="tokens of a prompt, up to the model's context (default: %(default)s)")
    add("--prompts", metavar="N", type=int, default=8, help="prompts of each measurement (default: %(default)s)")
    add("--timeout", metavar="SECONDS", type=int, default=1800, help="limit of each start and request (default: %(default)s)")
    add("--option", metavar="NAME=VALUE", type=_option, action="append", default=[], help="a connector option, such as gpu_ipc=false")
    parsed, flags = parser.parse_known_args(words)
    # Elsewhere it could be the value of one of vLLM's flags.
    if words[0] != parsed.model:
        parser.error("MODEL must come first")
    if parsed.tokens < _TOKENS_MIN or not 1 <= parsed.prompts <= _PROMPTS_MAX or parsed.timeout < 1:
        parser.error(f"--tokens is at least {_TOKENS_MIN}, --prompts is 1 to {_PROMPTS_MAX}, and --timeout is at least 1")
    if parsed.token_file and not (parsed.url and os.path.isfile(parsed.token_file)):
        parser.error("--token-file needs --url and a regular file")
    for refused in _REFUSED_FLAGS:
        if any(flag.replace("_", "-").startswith(refused) for flag in flags):
            parser.error(f"leave out {refused}: the check sets up vLLM's listener, metrics and connector itself")
    return Arguments(parsed.model, parsed.url, parsed.token_file, parsed.tokens, parsed.prompts, parsed.timeout, dict(parsed.option), flags)
