"""An ext4 file system on a loop device, and the faults that it can be given. Needs root."""

import contextlib
import fcntl
import os
import pathlib
import random
import struct
import tempfile
from collections.abc import Callable, Iterable, Iterator

from harness import common

DEVICE_BYTES = 128 << 20
# From linux/ext4.h: fail all further I/O with EIO, and write nothing that was not synced.
EXT4_IOC_SHUTDOWN, EXT4_GOING_FLAGS_NOLOGFLUSH = 0x8004587D, 2


class FaultyDisk:
    def __init__(self, folder: pathlib.Path) -> None:
        self.image, self.root = folder / "image", folder / "mounted"
        self.cache, self.filler = self.root / "cache", self.root / "filler"

    def mount(self) -> None:
        common.output("mount", "-o", "loop", self.image, self.root)

    def fill(self) -> None:
        """ENOSPC."""
        with self.filler.open("wb") as file:
            for step in (1 << 24, 1 << 17, 1 << 10):
                with contextlib.suppress(OSError):
                    while True:
                        os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, step)

    def fail(self) -> None:
        """EIO from now on, and the loss of what was not synced."""
        folder = os.open(self.root, os.O_RDONLY)
        fcntl.ioctl(folder, EXT4_IOC_SHUTDOWN, struct.pack("I", EXT4_GOING_FLAGS_NOLOGFLUSH))
        os.close(folder)

    @contextlib.contextmanager
    def frozen(self) -> Iterator[None]:
        """Writes block until the `with` block ends."""
        common.output("fsfreeze", "--freeze", self.root)
        try:
            yield
        finally:
            common.output("fsfreeze", "--unfreeze", self.root)

    @contextlib.contextmanager
    def full(self) -> Iterator[None]:
        self.fill()
        try:
            yield
        finally:
            self.filler.unlink()

    @contextlib.contextmanager
    def read_only(self) -> Iterator[None]:
        """Writes fail with EPERM. A file system with open files cannot be mounted read-only."""
        common.output("chattr", "-R", "+i", self.root)
        try:
            yield
        finally:
            common.output("chattr", "-R", "-i", self.root)

    @contextlib.contextmanager
    def detached(self) -> Iterator[None]:
        """The device is lost while it is in use, and returns under another number."""
        self.fail()
        common.output("umount", "--lazy", self.root)
        try:
            yield
        finally:
            # `mount` would reuse the old image's loop device, and with it the failed file system.
            copy = self.image.with_suffix(".copy")
            common.output("cp", "--sparse=always", self.image, copy)
            copy.replace(self.image)
            self.mount()

    def segment_files(self) -> list[pathlib.Path]:
        return sorted(self.cache.glob("0*"))

    def flip(self) -> None:
        """One flipped bit in each of ten segment files."""
        files = self.segment_files()
        for path in random.sample(files, min(10, len(files))):
            # The node may have removed the file, or only just created it.
            with contextlib.suppress(FileNotFoundError, ValueError), path.open("r+b", buffering=0) as file:
                at = random.randrange(path.stat().st_size)
                (byte,) = os.pread(file.fileno(), 1, at)
                os.pwrite(file.fileno(), bytes([byte ^ 1 << random.randrange(8)]), at)

    def tear(self) -> None:
        """Half-written records at the ends of the newest segment and of the entry log. Call it while no node runs."""
        for path in self.segment_files()[-2:]:
            os.truncate(path, max(0, path.stat().st_size - random.randrange(1, 300)))
        with (self.cache / "entries").open("ab") as log:
            log.write(struct.pack("<I", 300) + random.randbytes(random.randrange(300)))

    def repair(self) -> None:
        """Mounts it again, with free space. Call it while no node runs."""
        common.output("umount", self.root)
        self.mount()
        self.filler.unlink(missing_ok=True)


@contextlib.contextmanager
def mounted(device_bytes: int = DEVICE_BYTES) -> Iterator[FaultyDisk]:
    with tempfile.TemporaryDirectory(prefix="ultrakv-show-") as folder:
        disk = FaultyDisk(pathlib.Path(folder))
        disk.root.mkdir()
        disk.image.touch()
        os.truncate(disk.image, device_bytes)
        common.output("mkfs.ext4", "-q", disk.image)
        disk.mount()
        try:
            yield disk
        finally:
            common.output("umount", disk.root)


@contextlib.contextmanager
def throttle(disks: Iterable[FaultyDisk], bytes_per_second: int) -> Iterator[Callable[[int], object]]:
    """Yields a function that limits a process's reads and writes on each disk. The process must end within the `with` block."""
    root = pathlib.Path("/sys/fs/cgroup")
    is_version_1 = (root / "blkio").is_dir()
    group = pathlib.Path(tempfile.mkdtemp(prefix="ultrakv-show-", dir=root / "blkio" if is_version_1 else root))
    try:
        for disk in disks:
            number = disk.root.stat().st_dev
            device = f"{os.major(number)}:{os.minor(number)}"
            if is_version_1:
                for direction in ("read", "write"):
                    (group / f"blkio.throttle.{direction}_bps_device").write_text(f"{device} {bytes_per_second}")
            else:
                (group / "io.max").write_text(f"{device} rbps={bytes_per_second} wbps={bytes_per_second}")
        yield lambda pid: (group / "cgroup.procs").write_text(str(pid))
    finally:
        group.rmdir()
