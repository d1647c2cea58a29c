"""A node that an engine starts for itself, and that cannot outlive it."""

from __future__ import annotations

import contextlib
import dataclasses
import http.client
import json
import os
import pathlib
import shutil
import socket
import subprocess
import sysconfig
import tempfile
import time
import urllib.parse
import weakref

from .config import KVCacheConfig
from .errors import EngineError

# A node that stops writes its blocks to the disk tier first.
_STOP_SECONDS = 60
_POLL_SECONDS = 0.05
_LOG_CHARACTERS = 1000
_KEEPING_VARIABLES = frozenset(
    {"KV_CACHE_ENABLE_PERSISTENCE", "ULTRAKV_PERSISTENCE__ENABLED", "ULTRAKV_NODE__DATA", "ULTRAKV_CACHE__MEMORY_PATH"}
)


def find_binary() -> str | None:
    """The node that the wheel installed beside this interpreter, or else the one on the PATH."""
    return shutil.which("ultrakv", path=sysconfig.get_path("scripts")) or shutil.which("ultrakv")


def is_refused(url: str) -> bool:
    """Whether nothing listens at a loopback address."""
    address = urllib.parse.urlsplit(url)
    try:
        socket.create_connection((address.hostname, address.port or 80), timeout=5).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return False


class PrivateNode:
    """A node with the settings of ``config``, on free loopback ports.

    Raises:
        EngineError: ``node_not_started``, if there is no binary, or the node ends or is not ready within ``timeout`` seconds.
    """

    def __init__(self, config: KVCacheConfig, timeout: float) -> None:
        binary = find_binary()
        if binary is None:
            raise EngineError("node_not_started", "this installation has no `ultrakv` binary", "install the package with the node")
        folder = pathlib.Path(tempfile.mkdtemp(prefix="ultrakv-"))
        settings = folder / "settings.yaml"
        announce = folder / "announce.json"
        log = folder / "log"
        if config.enable_persistence and config.persistence_path is None:
            config = dataclasses.replace(config, persistence_path="cache_data")
        config.save(settings)
        command = [binary, "start", "--stop-with-stdin", "--config", str(settings), "--announce", str(announce)]
        command += ["--http", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--log-format", "text", "--log-level", "error"]
        if not config.enable_persistence and _KEEPING_VARIABLES.isdisjoint(os.environ):
            command.append("--ephemeral")
        with log.open("wb") as errors:
            # In a session of its own, so that Ctrl-C in a notebook or a shell does not stop it.
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=errors, start_new_session=True)
        self.stop = weakref.finalize(self, _stop, process, folder)
        deadline = time.monotonic() + timeout
        while not self._is_ready(announce, timeout):
            if process.poll() is not None or time.monotonic() > deadline:
                reason = log.read_text(errors="replace").strip()[-_LOG_CHARACTERS:] or f"not ready within {timeout:g} seconds"
                self.stop()
                raise EngineError("node_not_started", reason, "correct the config, or give the engine a longer timeout")
            time.sleep(_POLL_SECONDS)

    def _is_ready(self, announce: pathlib.Path, timeout: float) -> bool:
        """Whether the node listens and has loaded its disk tier. Until then, it would neither find blocks there nor save any."""
        try:
            addresses = json.loads(announce.read_text())
            self.url = f"http://{addresses['http']}"
            self.admin_url = f"http://{addresses['admin']}"
            with contextlib.closing(http.client.HTTPConnection(addresses["admin"], timeout=timeout)) as connection:
                connection.request("GET", "/status")
                disk = json.load(connection.getresponse()).get("disk") or {}
        except (OSError, http.client.HTTPException):
            return False
        return disk.get("status") != "loading"


def start(config: KVCacheConfig, timeout: float) -> tuple[PrivateNode, list[str]]:
    """Starts a node, without ``compression_ratio`` if no permitted codec reaches it. Returns it, and what is not in effect."""
    try:
        return PrivateNode(config, timeout), []
    except EngineError as error:
        reason = str(error).partition("cache.compression_ratio: ")[2].partition("\n")[0]
        if not reason or config.compression_ratio is None:
            raise
    return PrivateNode(dataclasses.replace(config, compression_ratio=None), timeout), [f"compression_ratio is not in effect: {reason}"]


def _stop(process: subprocess.Popen[bytes], folder: pathlib.Path) -> None:
    process.terminate()
    try:
        process.communicate(timeout=_STOP_SECONDS)
    except subprocess.TimeoutExpired:
        process.kill()
        process.communicate()
    shutil.rmtree(folder, ignore_errors=True)
