"""The `ultrakv` program: a node for the check, and the commands whose output the report includes."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import sysconfig
from collections.abc import Iterator
from pathlib import Path

from ._machine import available_bytes
from ._processes import CheckError, running, wait_until

# Twice the K/V of a token of Llama 405B. A node takes its memory as blocks arrive, or all of it once it opens a GPU.
_TOKEN_BYTES_MAX = 1 << 20
_BUDGET_MIN = 1 << 30


def budget_for(tokens: int) -> int:
    return min(max(tokens * _TOKEN_BYTES_MAX, _BUDGET_MIN), available_bytes() // 2)


class Program:
    def __init__(self, folder: Path, timeout: float) -> None:
        self._path = os.environ.get("ULTRAKV_BIN") or shutil.which("ultrakv", path=sysconfig.get_path("scripts")) or shutil.which("ultrakv")
        self._folder = folder
        self._timeout = timeout
        # With a deployment's settings, the check's node would open its folders and join its cluster.
        settings = ("ULTRAKV_", "KV_CACHE_", "DATABASE_URL")
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith(settings)}

    def output(self, *arguments: str) -> str:
        """What a command prints, also if it fails."""
        if self._path is None:
            return "the `ultrakv` program is not installed"
        with running("ultrakv", [self._path, *arguments], self._environment, self._folder / "command.log") as child:
            has_ended = wait_until(lambda: child.process.poll() is not None, self._timeout)
        return child.output().strip() if has_ended else f"stopped after {self._timeout:g} s"

    @contextlib.contextmanager
    def node(self, budget: int) -> Iterator[str]:
        """Runs a node on free loopback ports, and yields its URL."""
        if self._path is None:
            message = "the `ultrakv` program is not installed; install the package with the node, or name a node with --url"
            raise CheckError("not_installed", message)
        announce = self._folder / "node.json"
        command = [self._path, "start", "--stop-with-stdin", "--announce", str(announce), "--http", "127.0.0.1:0", "--admin", "127.0.0.1:0"]
        command.append("--ephemeral")
        # LRU admits the newest prompts even if the memory cannot hold all.
        command += ["--set", f"cache.bytes_max={budget >> 20}MiB", "--set", "cache.strategy=lru"]
        with running("the node", command, self._environment, self._folder / "node.log") as child:
            child.wait_until_ready(announce.exists, self._timeout)
            yield f"http://{json.loads(announce.read_text())['http']}"
