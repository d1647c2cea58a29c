"""A virtual machine with a real verbs device, for hosts that have neither RDMA nor KVM.

It runs Debian's kernel with `rdma_rxe` in QEMU, has no network card, and sees the host's files read-only. The packages are only unpacked,
because installing QEMU or a kernel would change the host. Needs Debian 12 on x86-64.
"""

import lzma
import os
import pathlib
import re
import shlex
import shutil
import subprocess
import sys
import tempfile

from harness import common

QEMU_PACKAGES = ["qemu-system-x86", "qemu-system-common", "qemu-system-data", "seabios"]
PACKAGES = [*QEMU_PACKAGES, "busybox-static", "kmod", "iproute2", "libibverbs1", "ibverbs-providers"]
MODULES = ["virtio_pci", "9pnet_virtio", "9p", "overlay", "dummy", "crc32_generic", "rdma_rxe"]
ROOT = common.ROOT / ".venv" / "soft-roce"
LIBRARIES = f"{ROOT}/usr/lib/x86_64-linux-gnu"
ENVIRONMENT = {
    "PATH": f"/usr/sbin:/usr/bin:/sbin:/bin:{ROOT}/usr/bin:{ROOT}/sbin:{ROOT}/bin",
    "LD_LIBRARY_PATH": f"{LIBRARIES}:{LIBRARIES}/libibverbs:{ROOT}/lib/x86_64-linux-gnu",
    "QEMU_MODULE_DIR": f"{LIBRARIES}/qemu",
    "RDMAV_DRIVERS": "rxe",
    "PYTHONDONTWRITEBYTECODE": "1",
}
INIT = """#!/busybox sh
for module in /modules/*; do /busybox insmod $module; done
/busybox mkdir -p /host /changes/upper /changes/work /root
/busybox mount -t 9p -o ro,trans=virtio,cache=loose,msize=524288 host /host
/busybox mount -t tmpfs changes /changes
/busybox mkdir /changes/upper /changes/work
/busybox mount -t overlay -o lowerdir=/host,upperdir=/changes/upper,workdir=/changes/work root /root
for mount in proc:proc sysfs:sys devtmpfs:dev tmpfs:tmp; do /busybox mount -t ${mount%:*} none /root/${mount#*:}; done
/busybox ip link set lo up
/busybox ip address add 192.0.2.1/24 dev dummy0
/busybox ip link set dummy0 mtu 9000 up
ulimit -l unlimited
/busybox chroot /root /bin/sh -c "$(/busybox cat /command)"
echo "the command ended with $?"
/busybox poweroff -f
"""


def unpack():
    if ROOT.exists():
        return
    kernels = re.findall(r"^linux-image-6\.12\S*\d-amd64-unsigned", common.output("apt-cache", "search", "^linux-image-6"), re.MULTILINE)
    # What an installation would add to this host, and the packages themselves even if it has them.
    plan = common.output("apt-get", "install", "--simulate", "--no-install-recommends", *PACKAGES)
    wanted = {*re.findall(r"^Inst (\S+)", plan, re.MULTILINE), *PACKAGES, max(kernels)}
    with tempfile.TemporaryDirectory(dir=ROOT.parent) as folder:
        subprocess.run(["apt-get", "download", "-qq", *wanted], cwd=folder, check=True, stderr=subprocess.DEVNULL)
        for package in pathlib.Path(folder).glob("*.deb"):
            common.output("dpkg", "-x", package, f"{folder}/root")
        pathlib.Path(folder, "root").rename(ROOT)


def write_ramdisk(folder, version, command):
    files = folder / "ramdisk"
    (files / "modules").mkdir(parents=True)

    def kmod(name, *arguments):
        options = {"executable": ROOT / "bin/kmod", "env": ENVIRONMENT, "text": True, "stderr": subprocess.DEVNULL}
        return subprocess.check_output([name, *arguments], **options)

    if not (ROOT / "lib/modules" / version / "modules.dep").exists():
        kmod("depmod", "--basedir", ROOT, version)
    steps = kmod("modprobe", "--dirname", ROOT, "--set-version", version, "--config", os.devnull, "--show-depends", "--all", *MODULES)
    for number, name in enumerate(dict.fromkeys(re.findall(r"^insmod (\S+)", steps, re.MULTILINE))):
        module = pathlib.Path(name).read_bytes()
        (files / f"modules/{number:03}.ko").write_bytes(lzma.decompress(module) if name.endswith(".xz") else module)
    shutil.copy(ROOT / "bin/busybox", files)
    exports = shlex.join(f"{name}={value}" for name, value in ENVIRONMENT.items())
    (files / "command").write_text(f"export {exports}; rdma link add rxe0 type rxe netdev dummy0 && {shlex.join(map(str, command))}")
    (files / "init").write_text(INIT)
    (files / "init").chmod(0o755)
    archive = subprocess.check_output("find . | ./busybox cpio -o -H newc", shell=True, cwd=files, stderr=subprocess.DEVNULL)
    (folder / "initrd").write_bytes(archive)


def run(command, seconds, qemu_options=()):
    """Runs a command there, with the device rxe0. Prints its output, and returns its exit code."""
    unpack()
    (kernel,) = ROOT.glob("boot/vmlinuz-*")
    with tempfile.TemporaryDirectory() as folder:
        write_ramdisk(pathlib.Path(folder), kernel.name.removeprefix("vmlinuz-"), command)
        qemu = f"timeout {seconds} qemu-system-x86_64 -accel tcg -cpu max -smp 2 -m 4G -nodefaults -display none -serial stdio -no-reboot"
        qemu = [*qemu.split(), "-L", ROOT / "usr/share/qemu", "-L", ROOT / "usr/share/seabios", "-kernel", kernel]
        qemu += ["-initrd", f"{folder}/initrd", "-append", "console=ttyS0 loglevel=2 panic=-1 mitigations=off"]
        qemu += ["-virtfs", "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap", *qemu_options]
        code = 1
        with subprocess.Popen(qemu, env=ENVIRONMENT, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, errors="replace") as vm:
            for line in vm.stdout:
                if ended := re.match(r"the command ended with (\d+)", line):
                    code = int(ended[1])
                elif "reboot: Power down" not in line and line.strip():
                    sys.stdout.write(line)
                    sys.stdout.flush()
        return code
