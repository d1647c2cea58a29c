"""A real Kubernetes whose machines are Docker containers, linked only to each other. Their files are in tests/kubernetes.

Needs root, Docker on cgroup v1, Debian's containerd, iproute2, nftables, tcpdump and python3,
and the programs of `.ci/full kubernetes` on the PATH.
"""

import contextlib
import itertools
import json
import os
import pathlib
import shutil
import subprocess
import tempfile
import time

from harness import common

RECIPE = common.ROOT / "tests/kubernetes"
GPU_LABEL = "nvidia.com/gpu.present"


def run(*command, check=True, **options):
    done = subprocess.run(command, capture_output=True, text=True, timeout=900, **options)
    assert not check or done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
    return done.stdout


def wait_until(condition, what, seconds=300):
    """Polls slowly, since each call of kubectl takes a good part of a core."""
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {seconds} s for {what}")
        time.sleep(2)
    return value


def resource(api, kind, name, **fields):
    return {"apiVersion": api, "kind": kind, "metadata": {"name": name}, **fields}


class Kubernetes:
    """A control plane without machines. Each keyword names a binary, from which every machine gets the image NAME:test."""

    def __init__(self, **binaries):
        if not (shutil.which("kubelet") and os.path.isdir("/sys/fs/cgroup/memory")):
            raise SystemExit("this needs cgroup v1, and the programs that `.ci/full kubernetes` installs")
        self.binaries = binaries
        self.tools = pathlib.Path(shutil.which("kubelet")).parents[1]
        self.base = run(common.ROOT / "tests/base-image").strip()
        self.name = f"ultrakv-kubernetes-{os.urandom(4).hex()}"
        self.folder = pathlib.Path(tempfile.mkdtemp(prefix=self.name))
        self.numbers = itertools.count(10)
        self.links = {}
        self.pids = {}

    def __enter__(self):
        try:
            for name in "log", "images", "home", "volumes":
                (self.folder / name).mkdir()
            self.start_control_plane()
            self.build_images()
            wait_until(lambda: self.kubectl("get", "serviceaccount", "default", check=False), "the control plane")
            self.create_volumes()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, kind, *_):
        try:
            if kind not in (None, SystemExit):
                print(self.kubectl("get", "pods", "--output=wide"))
                print(self.kubectl("get", "events", "--field-selector=type=Warning"))
                options = ["--selector=app.kubernetes.io/instance=ultrakv", "--all-containers", "--prefix", "--ignore-errors"]
                print(self.kubectl("logs", *options, check=False))
                print(self.kubectl("exec", "ultrakv-0", "--", "ultrakv", "cluster", "status", check=False))
        finally:
            self.close()

    def close(self):
        for container in run("docker", "ps", "--all", "--quiet", f"--filter=label={self.name}").split():
            run("docker", "rm", "--force", "--volumes", container)
        shutil.rmtree(self.folder)

    def start_container(self, name, options, *command):
        mounts = ["/usr:/usr:ro", "/etc/alternatives:/etc/alternatives:ro", f"{self.tools}:/tools:ro", f"{RECIPE}:/recipe:ro"]
        options = [*options, *(f"--volume={mount}" for mount in mounts), f"--volume={self.folder}:/state", "--tmpfs=/run:exec,dev"]
        options += ["--network=none", "--cgroupns=private", "--cap-add=NET_ADMIN", "--sysctl=net.ipv4.ip_forward=1"]
        options += [f"--name={self.name}-{name}", f"--hostname={name}", f"--label={self.name}", f"--env=CLUSTER={self.name}"]
        container = run("docker", "run", "--detach", *options, self.base, *command).strip()
        return run("docker", "inspect", "--format={{.State.Pid}}", container).strip()

    def start_control_plane(self):
        request = "req -x509 -newkey rsa:2048 -nodes -keyout api.key -out api.pem -subj /CN=api -addext basicConstraints=CA:FALSE"
        request += " -addext subjectAltName=IP:10.200.0.1,DNS:kubernetes.default.svc"
        run("openssl", *request.split(), cwd=self.folder)
        token = os.urandom(16).hex()
        (self.folder / "api-tokens").write_text(f"{token},test,test,system:masters\n")
        config = {
            "clusters": [{"name": "test", "cluster": {"server": "https://10.200.0.1:6443", "certificate-authority": "api.pem"}}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        (self.folder / "kubeconfig").write_text(json.dumps(config))
        self.control_pid = self.start_container("control", [], "/recipe/control")

    def build_images(self):
        def build(name, *arguments, **options):
            tag = f"{self.name}:{name}"
            run("docker", "build", "--network=none", f"--tag={tag}", *arguments, **options)
            run("docker", "save", f"--output={self.folder}/images/{name}.tar", tag)
            run("docker", "rmi", tag)

        build("pause", "-", input=f'FROM {self.base}\nENTRYPOINT ["sleep", "infinity"]')
        context = self.folder / "context"
        (context / "docker/bin").mkdir(parents=True)
        shutil.copy(common.ROOT / "docker/Dockerfile", context)
        for name, binary in self.binaries.items():
            run("strip", "-o", context / "docker/bin/ultrakv", binary)
            build(name, "--target=prebuilt", f"--build-arg=BASE_IMAGE={self.base}", context)

    def create_volumes(self):
        """Every machine can mount them, as it can a cloud's disks."""
        anywhere = {"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}]}}
        spec = {"capacity": {"storage": "20Gi"}, "accessModes": ["ReadWriteOnce"], "nodeAffinity": anywhere}
        volumes = []
        for name in map("v{}".format, range(30)):
            (self.folder / "volumes" / name).mkdir()
            volumes.append(resource("v1", "PersistentVolume", name, spec=spec | {"local": {"path": f"/state/volumes/{name}"}}))
        self.apply(*volumes)

    def add_machines(self, *names):
        """Those whose name begins with `gpu` get the label of a GPU machine, and the others `pool=system`."""
        options = ["--cap-add=SYS_ADMIN", "--cap-add=SYS_PTRACE", "--cap-add=DAC_READ_SEARCH", "--cap-add=IPC_LOCK", "--cap-add=SYS_NICE"]
        options += ["--security-opt=seccomp=unconfined", "--security-opt=apparmor=unconfined", "--volume=/var/lib", "--shm-size=4g"]
        for name in names:
            number = next(self.numbers)
            pool = f"{GPU_LABEL}=true" if name.startswith("gpu") else "pool=system"
            labels = f"{pool},topology.kubernetes.io/zone=zone-{number % 3}"
            pid = self.start_container(name, options, "/recipe/machine", str(number), labels)
            self.pids[name] = pid
            self.links[name] = f"cable{number}"
            self.inside("ip", "link", "add", self.links[name], "master", "lan", "up", "type", "veth", "peer", "eth0", "netns", pid)
            self.inside("ip", "route", "add", f"10.244.{number}.0/24", "via", f"10.200.0.{number}")
        for condition in "create", "condition=Ready":
            for name in names:
                self.kubectl("wait", f"--for={condition}", "--timeout=5m", f"node/{name}")

    def remove_machines(self, *names):
        """Without a warning, as when a cloud takes them back."""
        run("docker", "rm", "--force", "--volumes", *(f"{self.name}-{name}" for name in names))
        self.kubectl("delete", "node", *names)

    def connect(self, machine, is_connected):
        self.inside("ip", "link", "set", self.links[machine], *(["master", "lan"] if is_connected else ["nomaster"]))

    @contextlib.contextmanager
    def capture(self):
        """Yields a buffer that has all packets between the machines once the block ends."""
        packets = bytearray()
        command = ["nsenter", "--net", f"--target={self.control_pid}", "tcpdump", "--interface=lan", "--packet-buffered", "-w", "-"]
        with tempfile.TemporaryFile() as file:
            with subprocess.Popen(command, stdout=file, stderr=subprocess.PIPE, text=True) as tcpdump:
                try:
                    assert "listening" in tcpdump.stderr.readline()
                    yield packets
                finally:
                    tcpdump.terminate()
            file.seek(0)
            packets += file.read()

    def signal(self, pod, name):
        container = pod["status"]["containerStatuses"][0]["containerID"].removeprefix("containerd://")
        machine = f"{self.name}-{pod['spec']['nodeName']}"
        run("docker", "exec", machine, "ctr", "--namespace=k8s.io", "task", "kill", f"--signal={name}", container)

    def root_of(self, machine):
        return pathlib.Path(f"/proc/{self.pids[machine]}/root")

    def inside(self, *command, **options):
        """Runs a command in the control plane's network, where it can reach no other cluster."""
        home = self.folder / "home"
        env = {"PATH": f"{home}:{self.tools}/bin:{os.environ['PATH']}", "HOME": home, "KUBECONFIG": self.folder / "kubeconfig"}
        return run("nsenter", "--net", f"--target={self.control_pid}", *command, env=env, cwd=home, **options)

    def kubectl(self, *arguments, **options):
        return self.inside("kubectl", *arguments, **options)

    def apply(self, *resources):
        self.kubectl("apply", "--filename=-", input=json.dumps({"apiVersion": "v1", "kind": "List", "items": resources}))

    def pods(self, selector):
        """Those that are not being deleted."""
        pods = json.loads(self.kubectl("get", "pods", f"--selector={selector}", "--output=json"))["items"]
        return [pod for pod in pods if "deletionTimestamp" not in pod["metadata"]]
