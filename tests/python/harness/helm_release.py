"""The chart's release `ultrakv` on a test's Kubernetes, and the engines beside it."""

import json
import os
import pathlib
import shutil
import time

import xxhash

from harness import common, testbed
from harness.kubernetes import GPU_LABEL, RECIPE, resource, wait_until

CHART = common.ROOT / "deploy/helm"
TOKEN = "the-token-of-the-engines-0001"
# All machines share the host's few cores.
SMALL = ["image=ultrakv:test", "resources.requests.cpu=100m", "minReadySeconds=2"]
SMALL += [f"settings.cluster.{key}={value}" for key, value in testbed.LONG_TIMEOUTS.items()]
ON_GPU_MACHINES = {"gpu": {"shared": True}, "nodeSelector": {GPU_LABEL: "true"}}


def is_ready(pod):
    return any(it["type"] == "Ready" and it["status"] == "True" for it in pod["status"].get("conditions", []))


class Release:
    def __init__(self, kubernetes):
        self.kubernetes = kubernetes
        self.kubectl = kubernetes.kubectl
        self.results = kubernetes.folder / "share/results"
        self.values = list(SMALL)
        self.began = time.monotonic()
        self.failed_writes = 0

    def log(self, text):
        print(f"{time.monotonic() - self.began:4.0f} s  {text}", flush=True)

    def secret(self, name, files):
        self.kubernetes.apply(resource("v1", "Secret", name, stringData=files))

    def new_ca(self):
        folder = self.kubernetes.folder / f"ca-{os.urandom(4).hex()}"
        common.output(self.kubernetes.binaries["ultrakv"], "certs", "init", "--out", folder, "--cluster", "test")
        return {file.name: file.read_text() for file in folder.iterdir()}

    def create_secrets(self):
        self.secret("ultrakv-ca", self.new_ca())
        self.secret("ultrakv-tokens", {"tokens": f"*:write {TOKEN}\nadmin admin-{TOKEN}\n"})
        self.secret("vllm-ultrakv", {"token": TOKEN})

    def helm(self, *arguments):
        values = (f"--set={value}" for value in self.values)
        return self.kubernetes.inside("helm", *arguments, "--values=-", *values, input=json.dumps(ON_GPU_MACHINES))

    def apply(self, *values):
        """Adds values, and applies the output of `helm template`, as GitOps does."""
        self.values += values
        self.kubectl("apply", "--filename=-", input=self.helm("template", "ultrakv", CHART))

    def await_rollout(self):
        self.kubectl("rollout", "status", "statefulset,daemonset", "--selector=app.kubernetes.io/name=ultrakv", "--timeout=6m")

    def pods(self):
        return self.kubernetes.pods("app.kubernetes.io/name=ultrakv")

    def query(self, *command, pod="ultrakv-0"):
        return json.loads(self.kubectl("exec", pod, "--", "ultrakv", *command, "--output=json", check=False) or "{}")

    def await_members(self, count, voters=3):
        """Waits until so many members are up, and all voters are among them."""

        def status():
            found = self.query("cluster", "status")
            is_whole = found and found["quorum"]["held"] and found["quorum"]["reachable"] == found["quorum"]["voters"] == voters
            return is_whole and not found["slots_ownerless"] and sum(it["state"] == "up" for it in found["members"]) == count and found

        return wait_until(status, f"{count} members with {voters} voters")

    def start_engines(self, is_plain=False):
        self.results.mkdir(parents=True)
        self.results.chmod(0o777)
        for package in testbed.PACKAGE / "ultrakv", pathlib.Path(xxhash.__file__).parent:
            shutil.copytree(package, self.results.parent / package.name)
        shutil.copy(RECIPE / "engine.py", self.results.parent)
        self.apply_engines(is_plain)

    def apply_engines(self, is_plain=False):
        manifest = (RECIPE / "engine.yaml").read_text()
        if is_plain:
            manifest = manifest.replace("https://", "http://").replace(", configMap: {name: ultrakv-ca}", "")
        self.kubectl("apply", "--filename=-", input=manifest)

    def has_memory_folder(self, machine, parent="run/ultrakv-memory"):
        return bool(list((self.kubernetes.root_of(machine) / parent).rglob("memory-0")))

    def machines_with_ca_key(self):
        """The machines that have a file of that name in a pod's volume."""
        volumes = "var/lib/kubelet/pods/*/volumes/**/ca.key"
        return [machine for machine in self.kubernetes.pids if list(self.kubernetes.root_of(machine).glob(volumes))]

    def engine_pod(self, machine):
        def running():
            return [pod for pod in self.kubernetes.pods("app=engine") if pod["spec"].get("nodeName") == machine and is_ready(pod)]

        return wait_until(running, f"the engine of {machine}")[0]["metadata"]["name"]

    def engine(self, machine, *arguments):
        """Runs a function of tests/kubernetes/engine.py."""
        return json.loads(self.kubectl("exec", self.engine_pod(machine), "--", "python3", "/share/engine.py", *map(str, arguments)))

    def await_sockets(self, *machines):
        """Returns the seconds until each of these machines' engines has used its Unix socket."""
        began = time.time()

        def is_local(machine):
            mark = self.results / f"{self.engine_pod(machine)}.local"
            return mark.exists() and mark.stat().st_mtime > began

        wait_until(lambda: all(map(is_local, machines)), f"the sockets of {machines}")
        return time.time() - began

    def check_data(self, machine):
        """Asserts that no engine has loaded a wrong block or lost an entry, and returns the number of entries."""
        entries = self.engine(machine, "check_entries")
        self.log(f"entries: {entries}")
        self.failed_writes = sum(entries["failed"].values())
        assert entries["written"] and not entries["lost"] and not list(self.results.glob("*.wrong"))
        return entries["written"]
