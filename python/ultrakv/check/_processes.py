"""Child processes that end with the check, and the error that ends it."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

_POLL_SECONDS = 0.1
_STOP_SECONDS = 15
_EXCERPT_LINES = 8
_EXCEPTION = re.compile(r"\b[\w.]*(?:Error|Exception): .*|\berror(?:\[\w+\])?: .*|\bhint: .*")


class CheckError(Exception):
    """A failure of the check, with a stable code and a message for the user."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


def wait_until(condition: Callable[[], bool], seconds: float) -> bool:
    """Whether the condition came true in time."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(_POLL_SECONDS)
    return True


@dataclass
class Child:
    name: str
    process: subprocess.Popen[bytes]
    log: Path

    def output(self) -> str:
        return self.log.read_text(errors="replace")

    def error(self, code: str, what: str) -> CheckError:
        """An error with the likely cause. vLLM logs that long before its last traceback."""
        output = self.output()
        lines = list(dict.fromkeys(_EXCEPTION.findall(output))) or output.splitlines()
        return CheckError(code, "\n  ".join([f"{self.name} {what}", *lines[-_EXCERPT_LINES:]]))

    def wait_until_ready(self, is_ready: Callable[[], bool], seconds: float) -> None:
        if not wait_until(lambda: self.process.poll() is not None or is_ready(), seconds):
            raise self.error("start_failed", f"did not start within {seconds:g} s; raise --timeout if it needs longer")
        if self.process.returncode is not None:
            raise self.error("start_failed", f"did not start (exit code {self.process.returncode})")


@contextlib.contextmanager
def running(name: str, command: Sequence[str], environment: Mapping[str, str], log: Path) -> Iterator[Child]:
    """Runs a command in a process group of its own, so that its workers can be ended with it."""
    with log.open("wb") as output:
        try:
            process = subprocess.Popen(
                command, env=environment, stdin=subprocess.PIPE, stdout=output, stderr=output, start_new_session=True
            )
        except OSError as error:
            raise CheckError("start_failed", f"{name} did not start: {error}") from None
    try:
        yield Child(name, process, log)
    finally:
        _stop(process)


def _stop(process: subprocess.Popen[bytes]) -> None:
    try:
        process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.communicate(timeout=_STOP_SECONDS)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        # The next server needs the GPU memory of this one's workers.
        wait_until(lambda: process.poll() is not None and not _is_running(process.pid), _STOP_SECONDS)


def _is_running(group: int) -> bool:
    """Zombies do not count, because a container may have nothing that reaps them."""
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            if os.getpgid(int(pid)) == group and b"State:\tZ" not in Path("/proc", pid, "status").read_bytes():
                return True
    return False
