"""Digests of files, which a user's processes on one machine share through a folder of records.

A record is named by the digest of its key: the format's version, the boot, and the file's path and status. It holds the JSON
`[digest, began_ns, ended_ns, checksum]`. A process locks the record while it reads the file, and touches it as it makes progress.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import json
import os
import re
import time
from collections.abc import Iterator
from io import FileIO
from pathlib import Path
from typing import Any

from xxhash import xxh3_128  # type: ignore[import-not-found, unused-ignore]

Status = tuple[int, ...]

_VERSION = 1
_RECORDS_MAX = 4096
_READ_BYTES = 8 << 20
# On these, only the kernel sets a file's change time, and it does so for writes through a mapping too.
_TRUSTED_FILE_SYSTEMS = {"ext4", "xfs", "btrfs", "zfs", "f2fs"}
# Two changes can get the same time within a tick of the kernel's clock, which is 10 ms at most.
_SETTLE_NS = 50_000_000
# A process that holds a lock without progress for this long is not waited for.
_STALL_SECONDS = 20.0
_POLL_SECONDS = 0.05


def digest_of(value: Any) -> str:
    return hashlib.sha256(json.dumps(value, default=str).encode()).hexdigest()


def status_of(path: Path) -> Status:
    """The file's attributes, which change whenever it does. Unlike the modification time, the change time cannot be set back."""
    status = path.stat()
    return status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def _folders() -> list[str]:
    cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    temporary = (os.environ.get("TMPDIR") or "/tmp", "/dev/shm")
    return [f"{cache}/ultrakv/digests", *(f"{parent}/ultrakv-digests-{os.geteuid()}" for parent in temporary)]


def _private_folder(stack: contextlib.ExitStack) -> int | None:
    """A descriptor of the first folder that this user, and no other, can write."""
    for path in filter(os.path.isabs, _folders()):
        with contextlib.suppress(OSError):
            os.makedirs(path, 0o700, exist_ok=True)
            folder = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
            stack.callback(os.close, folder)
            status = os.fstat(folder)
            if status.st_uid == os.geteuid() and status.st_mode & 0o722 == 0o700:
                # Fails where the file system is read-only, is full or has no locks.
                probe = os.open("probe", os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600, dir_fd=folder)
                stack.callback(os.close, probe)
                fcntl.flock(probe, fcntl.LOCK_SH | fcntl.LOCK_NB)
                if os.fstatvfs(folder).f_bavail:
                    stack.callback(_prune, folder)
                    return folder
    return None


def _prune(folder: int) -> None:
    with contextlib.suppress(OSError):
        names = os.listdir(folder)
        if len(names) > _RECORDS_MAX:
            for name in sorted(names, key=lambda name: os.lstat(name, dir_fd=folder).st_mtime_ns)[:-_RECORDS_MAX]:
                os.unlink(name, dir_fd=folder)


def _file_system(file: FileIO) -> str | None:
    with contextlib.suppress(OSError, ValueError):
        (mount,) = re.findall(r"^mnt_id:\s*(\d+)", Path(f"/proc/self/fdinfo/{file.fileno()}").read_text(), re.MULTILINE)
        (kind,) = re.findall(rf"^{mount} .*? - (\S+)", Path("/proc/self/mountinfo").read_text(errors="replace"), re.MULTILINE)
        return str(kind)
    return None


def _boot() -> str:
    """After a reboot, device numbers can name other disks, and a crash may have lost a file's data but kept its status."""
    return Path("/proc/sys/kernel/random/boot_id").read_text()


def _hash(file: FileIO, record: int | None) -> str:
    hasher = xxh3_128()
    buffer = memoryview(bytearray(_READ_BYTES))
    while count := file.readinto(buffer):
        hasher.update(buffer[:count])
        if record is not None:
            with contextlib.suppress(OSError):
                os.utime(record)
    return str(hasher.hexdigest())


class _Reader:
    """Gets the digest of one file, from its record or by reading it."""

    def __init__(self, path: Path, status: Status, loaded_ns: float, listed_ns: int) -> None:
        self.path = path
        self._status = status
        self._loaded_ns = loaded_ns
        self._listed_ns = listed_ns
        self._touched_ns = 0
        self._progress_at = time.monotonic()

    def attempt(self, folder: int | None) -> str | None:
        """`None` while another process reads the file."""
        with self.path.open("rb", buffering=0) as file, contextlib.ExitStack() as stack:
            key = ""
            record = None
            changed_ns = self._status[-1]
            # Times in whole seconds are too coarse, or were written by a tool that builds disk images.
            is_trusted = _file_system(file) in _TRUSTED_FILE_SYSTEMS and changed_ns % 10**9 != 0
            with contextlib.suppress(OSError):
                if folder is not None:
                    key = digest_of([_VERSION, _boot(), self.path.resolve(), self._status])
                    opened = os.open(key, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600, dir_fd=folder)
                    stack.callback(os.close, opened)
                    is_locked = stack.enter_context(_lock(opened))
                    if digest := self._recorded(opened, key, is_trusted=is_trusted):
                        self._verify()
                        return digest
                    if not is_locked and not self._has_stalled(opened):
                        return None
                    record = opened
                    if is_trusted:
                        time.sleep(min(max(changed_ns + _SETTLE_NS - time.time_ns(), 0), _SETTLE_NS) / 1e9)
                        # A write through a mapping sets the change time only if its page is clean.
                        os.fdatasync(file.fileno())
            began_ns = time.time_ns()
            digest = _hash(file, record)
            self._verify()
            if record is not None:
                fields = [digest, began_ns, time.time_ns()]
                with contextlib.suppress(OSError):
                    os.ftruncate(record, os.pwrite(record, json.dumps([*fields, digest_of([key, fields])]).encode(), 0))
            return digest

    def _verify(self) -> None:
        if status_of(self.path) != self._status:
            raise ValueError(f"{self.path} changed while it was read")

    def _recorded(self, record: int, key: str, *, is_trusted: bool) -> str | None:
        try:
            *fields, checksum = json.loads(os.pread(record, 256, 0))
        except (ValueError, TypeError):
            return None
        if checksum != digest_of([key, fields]):
            return None
        digest, began_ns, ended_ns = fields
        # A read during this engine's start is as good as its own, whatever the file system.
        is_recent = (began_ns > self._loaded_ns or ended_ns > self._listed_ns) and ended_ns <= time.time_ns()
        return digest if is_recent or (is_trusted and began_ns >= self._status[-1] + _SETTLE_NS) else None

    def _has_stalled(self, record: int) -> bool:
        touched_ns = os.fstat(record).st_mtime_ns
        if touched_ns != self._touched_ns:
            self._touched_ns = touched_ns
            self._progress_at = time.monotonic()
        return time.monotonic() - self._progress_at > _STALL_SECONDS


@contextlib.contextmanager
def _lock(record: int) -> Iterator[bool]:
    """Whether the lock was free."""
    try:
        fcntl.flock(record, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        yield False
        return
    try:
        yield True
    finally:
        # Closing would not do: a forked child may have the descriptor too.
        fcntl.flock(record, fcntl.LOCK_UN)


def file_digests(files: dict[Path, Status], loaded_ns: float, listed_ns: int) -> dict[Path, str]:
    """The digest of all bytes of each file. Processes that call this at the same time divide the files between them.

    Args:
        files: Their status at `listed_ns`. If it has changed, this raises `ValueError`.
        loaded_ns: When the engine began to read them.
    """
    digests: dict[Path, str] = {}
    readers = [_Reader(path, status, loaded_ns, listed_ns) for path, status in files.items()]
    with contextlib.ExitStack() as stack:
        folder = _private_folder(stack)
        while True:
            for reader in readers:
                if digest := reader.attempt(folder):
                    digests[reader.path] = digest
            readers = [reader for reader in readers if reader.path not in digests]
            if not readers:
                return {path: digests[path] for path in files}
            time.sleep(_POLL_SECONDS)
