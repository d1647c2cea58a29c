"""An emulated Arm machine with pages of 64 KiB, as GH200 and GB200 hosts have.

Debian has no such kernel, so a small one is built from its source, once. The machine has Python, an ext4 disk and no network card.
Needs root, Debian 12, and its packages qemu-system-arm, gcc-aarch64-linux-gnu, flex, bison, bc and mmdebstrap.
"""

import os
import pathlib
import re
import shlex
import shutil
import subprocess
import tempfile

from harness import common

CACHE = common.ROOT / ".venv/arm-machine"
KERNEL_OPTIONS = """
    ARM64_64K_PAGES ARM64_VA_BITS_48 TRANSPARENT_HUGEPAGE TRANSPARENT_HUGEPAGE_ALWAYS PRINTK TTY SERIAL_AMBA_PL011 SERIAL_AMBA_PL011_CONSOLE
    BINFMT_ELF BINFMT_SCRIPT MULTIUSER FUTEX EPOLL EVENTFD TIMERFD POSIX_TIMERS HIGH_RES_TIMERS ADVISE_SYSCALLS FILE_LOCKING SHMEM TMPFS
    PROC_FS PROC_SYSCTL PROC_PAGE_MONITOR SYSFS DEVTMPFS DEVTMPFS_MOUNT BLOCK BLK_DEV VIRTIO_MENU VIRTIO_MMIO VIRTIO_BLK EXT4_FS NET UNIX
    INET RTC_CLASS RTC_HCTOSYS RTC_DRV_PL031 SLUB RANDOM_TRUST_BOOTLOADER
"""
INIT = """#!/bin/busybox sh
mkdir -p /proc /sys /tmp /dev/shm
/bin/busybox mount -t proc none /proc
mount -t sysfs none /sys
mount -t tmpfs none /dev/shm
ip link set lo up
{command}
echo "the command ended with $?"
poweroff -f
"""


def kernel():
    image = CACHE / "Image"
    if image.exists():
        return image
    with tempfile.TemporaryDirectory() as folder:

        def run(command):
            subprocess.run(command, shell=True, cwd=folder, check=True, stdout=subprocess.DEVNULL)

        run("apt-get download -qq linux-source-6.1 && dpkg -x *.deb package")
        run("tar --extract --strip-components 1 --exclude '*/drivers/gpu/*.[ch]' --file package/usr/src/linux-source-6.1.tar.xz")
        make = "make ARCH=arm64 CROSS_COMPILE=aarch64-linux-gnu-"
        enabled = " ".join(f"--enable {option}" for option in KERNEL_OPTIONS.split())
        run(f"{make} tinyconfig && scripts/config -d ARM64_4K_PAGES -d SLOB -d IPV6 -d ETHTOOL_NETLINK {enabled} && {make} olddefconfig")
        run(f"{make} --jobs {os.cpu_count()} Image")
        CACHE.mkdir(parents=True, exist_ok=True)
        return shutil.copy(f"{folder}/arch/arm64/boot/Image", image)


def unpack_system(root):
    """Debian's Python for Arm. No program of it runs on this machine."""
    packages = "--include=python3,busybox-static,libgcc-s1"
    common.output("mmdebstrap", "--quiet", "--variant=extract", "--architectures=arm64", packages, "bookworm", root)


def run(root, command, seconds):
    """Starts the machine on a copy of this folder, prints the command's output, and returns its exit code."""
    (root / "dev").mkdir(exist_ok=True)
    (root / "init").write_text(INIT.format(command=shlex.join(command)))
    (root / "init").chmod(0o755)
    with tempfile.TemporaryDirectory() as folder:
        disk = pathlib.Path(folder, "disk")
        common.output("mke2fs", "-q", "-t", "ext4", "-d", root, disk, "4G")
        qemu = f"timeout {seconds} qemu-system-aarch64 -machine virt -cpu neoverse-n1 -smp 2 -m 8G -nodefaults -display none -serial stdio"
        qemu = [*qemu.split(), "-no-reboot", "-kernel", kernel(), "-append", "console=ttyAMA0 root=/dev/vda rw init=/init quiet panic=-1"]
        qemu += ["-drive", f"file={disk},format=raw,if=none,id=disk,cache=unsafe", "-device", "virtio-blk-device,drive=disk"]
        code = 1
        with subprocess.Popen(qemu, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, errors="replace") as machine:
            for line in machine.stdout:
                print(line, end="", flush=True)
                if ended := re.match(r"the command ended with (\d+)", line):
                    code = int(ended[1])
        return code
