"""Lints the Helm chart, and runs its rendered pods as local processes. Needs `helm`, and for one test `kube-apiserver` and `etcd`.

Each pod gets a loopback address in place of its host name and of 0.0.0.0, and a folder in place of each volume.
"""

import contextlib
import http.client
import json
import os
import pathlib
import random
import re
import shutil
import subprocess

import programs
import pytest
import yaml
from harness import common, nodes, testbed

CHART = common.ROOT / "deploy/helm"
TOKEN = "a-token-of-the-tests-0001"
EVERYTHING = ["businessServices=true", "serviceMonitor.enabled=true", "gpu.count=1", "gpu.runtimeClassName=nvidia"]
EVERYTHING += ["rdma.resources.rdma/hca=1", "rdma.networks=roce"]


def helm(*arguments, values=()):
    program = programs.required("helm")
    return common.output(program, *arguments, CHART, *(f"--set={value}" for value in values))


def render(*values):
    documents = yaml.safe_load_all(helm("template", "--namespace", "ns", "kv", values=values))
    return {(document["kind"], document["metadata"]["name"]): document for document in documents}


def call(host, port, method, path, body=None):
    """The status is 0 if the node did not respond."""
    with contextlib.suppress(OSError), contextlib.closing(http.client.HTTPConnection(host, port, timeout=30)) as connection:
        connection.request(method, path, body, {"authorization": f"Bearer {TOKEN}"})
        response = connection.getresponse()
        return response.status, response.read()
    return 0, b""


class Pods:
    def __init__(self, binary, folder, objects):
        self.folder = folder
        self.spec = objects["StatefulSet", "kv"]["spec"]["template"]["spec"]
        self.network = f"127.{random.randrange(1, 255)}.{random.randrange(255)}."
        self.path = f"{pathlib.Path(binary).resolve().parent}:{os.environ['PATH']}"
        common.output(binary, "certs", "init", "--out", folder / "ca", "--cluster", "helm")
        self.files = {
            "kv": objects["ConfigMap", "kv"]["data"],
            "ultrakv-ca": {file.name: file.read_text() for file in (folder / "ca").iterdir()},
            "ultrakv-tokens": {"tokens": f"*:write,admin:write {TOKEN}\n"},
        }

    def host(self, ordinal):
        return f"{self.network}{int(ordinal) + 1}"

    def create_volumes(self, home):
        for volume in self.spec["volumes"]:
            shutil.rmtree(home / volume["name"], ignore_errors=True)
            (home / volume["name"]).mkdir(parents=True)
            source = volume.get("secret", {}).get("secretName") or volume.get("configMap", {}).get("name")
            for name, text in (self.files[source] if source else {}).items():
                (home / volume["name"] / name).write_text(text)
                (home / volume["name"] / name).chmod(0o440)

    def command(self, container, ordinal):
        pod = f"kv-{ordinal}"

        def localize(text):
            text = text.replace("$(POD)", pod).replace("0.0.0.0", self.host(ordinal))
            for mount in container["volumeMounts"]:
                text = text.replace(mount["mountPath"], str(self.folder / pod / mount["name"]))
            return re.sub(r"kv-(\d+)\.kv-peers\.ns\.svc", lambda match: self.host(match[1]), text)

        env = {variable["name"]: localize(variable.get("value", pod)) for variable in container["env"]}
        return [localize(word) for word in container["command"] + container.get("args", [])], env | {"PATH": self.path}

    @contextlib.contextmanager
    def run(self, ordinal):
        self.create_volumes(self.folder / f"kv-{ordinal}")
        command, env = self.command(*self.spec["initContainers"], ordinal)
        subprocess.run(command, env=env, check=True)
        command, env = self.command(*self.spec["containers"], ordinal)
        process = subprocess.Popen(command, env=env, cwd=self.folder)
        try:
            yield
        finally:
            process.terminate()
            try:
                assert process.wait(self.spec["terminationGracePeriodSeconds"]) == 0
            finally:
                process.kill()

    def await_probes(self, ordinal):
        (container,) = self.spec["containers"]
        ports = {port["name"]: port["containerPort"] for port in container["ports"]}
        for kind in ("startupProbe", "livenessProbe", "readinessProbe"):
            probe = container[kind]["httpGet"]
            request = self.host(ordinal), ports[probe["port"]], "GET", probe["path"]
            testbed.wait_until(lambda request=request: call(*request)[0] == 200, kind, 300)

    def await_members(self, count):
        """Returns the ids by name once the slots have settled on this many members."""

        def members():
            status, body = call(self.host(0), 7801, "GET", "/v1/cluster/layout")
            layout = json.loads(body) if status == 200 else {"nodes": []}
            owners = {node["name"]: node["node_id"] for node in layout["nodes"] if node["state"] == "up" and node["owned"]}
            return len(owners) == len(layout["nodes"]) == count and not layout["unsettled"] and owners

        for ordinal in range(count):
            self.await_probes(ordinal)
        return testbed.wait_until(members, "the slots to settle", 600)


@pytest.mark.parametrize("values", [[], EVERYTHING, ["gpu.shared=true"]])
def test_lint(values):
    helm("lint", "--strict", values=values)


def test_the_objects_refer_to_each_other():
    objects = render(*EVERYTHING)
    stateful_set, peers = objects["StatefulSet", "kv"]["spec"], objects["Service", "kv-peers"]
    labels, (container,) = stateful_set["template"]["metadata"]["labels"], stateful_set["template"]["spec"]["containers"]
    assert stateful_set["serviceName"] == peers["metadata"]["name"]
    assert peers["spec"]["selector"] == objects["Service", "kv"]["spec"]["selector"] == labels
    assert objects["PodDisruptionBudget", "kv"]["spec"]["selector"]["matchLabels"] == labels
    monitor = objects["ServiceMonitor", "kv"]["spec"]
    assert monitor["selector"]["matchLabels"] == peers["metadata"]["labels"]
    assert monitor["endpoints"][0]["port"] in [port["name"] for port in peers["spec"]["ports"]]
    assert container["resources"]["limits"] == {"memory": "2Gi", "nvidia.com/gpu": 1, "rdma/hca": 1}
    assert "--set=cluster.rdma=true" in container["args"]
    assert not [mount for mount in container["volumeMounts"] if mount["name"].startswith("ca")]


def test_nodes_beside_engines_reserve_no_gpu_and_share_the_examples_folder():
    node = render("gpu.shared=true")["StatefulSet", "kv"]["spec"]["template"]["spec"]
    engine = next(yaml.safe_load_all((CHART.parent / "vllm.yaml").read_text()))["spec"]["template"]["spec"]

    def shared_folder(pod):
        (volume,) = [volume for volume in pod["volumes"] if "hostPath" in volume]
        (mount,) = [mount for mount in pod["containers"][0]["volumeMounts"] if mount["name"] == volume["name"]]
        return volume["hostPath"]["path"], mount["mountPath"], pod["hostIPC"]

    (container,) = node["containers"]
    assert shared_folder(node) == shared_folder(engine) and container["resources"]["limits"] == {"memory": "2Gi"}
    assert f"--set=binary.socket={node['initContainers'][1]['command'][-1]}/ns.kv" in container["args"]
    assert node["initContainers"][1]["securityContext"]["runAsUser"] == 0


@pytest.mark.parametrize(("value", "image"), [("image.tag=2", "ultrakv:2"), ("image=registry/kv:3", "registry/kv:3")])
def test_the_image_is_a_name_or_its_parts(value, image):
    spec = render(value)["StatefulSet", "kv"]["spec"]["template"]["spec"]
    assert {container["image"] for container in spec["containers"] + spec["initContainers"]} == {image}


@pytest.fixture
def api_server(tmp_path, monkeypatch):
    """A Kubernetes API server without nodes, which `helm` then uses."""
    if not (shutil.which("kube-apiserver") and shutil.which("etcd")):
        programs.missing("kube-apiserver or etcd")
    (client, peer, port), (cert, key) = nodes.free_ports(3), testbed.certificate(tmp_path)
    store, url = f"http://127.0.0.1:{client}", f"https://127.0.0.1:{port}"
    (tmp_path / "tokens").write_text(f"{TOKEN},test,test,system:masters\n")
    etcd = f"etcd --data-dir={tmp_path}/etcd --listen-client-urls={store} --advertise-client-urls={store}"
    etcd += f" --listen-peer-urls=http://127.0.0.1:{peer}"
    server = f"kube-apiserver --etcd-servers={store} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --secure-port={port}"
    server += f" --endpoint-reconciler-type=none --tls-cert-file={cert} --tls-private-key-file={key} --token-auth-file={tmp_path}/tokens"
    server += f" --service-account-issuer={url} --service-account-key-file={cert} --service-account-signing-key-file={key}"
    for name, value in {"HELM_KUBEAPISERVER": url, "HELM_KUBETOKEN": TOKEN, "HELM_KUBECAFILE": cert, "KUBECONFIG": os.devnull}.items():
        monkeypatch.setenv(name, value)
    server += " --service-cluster-ip-range=10.0.0.0/24"
    with testbed.process(etcd.split(), client), testbed.process(server.split(), port, 120):
        install = ["helm", "install", "--dry-run=server", "probe", CHART]
        testbed.wait_until(lambda: subprocess.run(install, capture_output=True).returncode == 0, "the API server", 120)
        yield


def test_an_upgrade_accepts_another_storage_size_and_explains_how_to_resize(api_server):
    assert "kubectl patch" not in helm("install", "--create-namespace", "--namespace", "ns", "kv", values=["storage.size=10Gi"])
    assert "created with 10Gi" in helm("upgrade", "--namespace", "ns", "kv", values=["storage.size=30Gi", "image.tag=2"])


def test_three_pods_form_a_cluster_and_a_replaced_pod_is_the_same_member(binary, tmp_path):
    timeouts = [f"settings.cluster.{key}={value}" for key, value in testbed.LONG_TIMEOUTS.items()]
    pods = Pods(binary, tmp_path, render(*timeouts))
    with pods.run(1), pods.run(2):
        with pods.run(0):
            members = pods.await_members(3)
            assert sorted(members) == ["kv-0", "kv-1", "kv-2"]
            assert json.loads(call(pods.host(0), 7801, "GET", "/readyz?verbose")[1])["warnings"] == []
            assert call(pods.host(0), 7800, "PUT", "/v1/kv/entries/key", b"value")[0] in (200, 201)
        assert call(pods.host(1), 7800, "GET", "/v1/kv/entries/key") == (200, b"value")
        # The founder also loses its volume.
        shutil.rmtree(tmp_path / "kv-0")
        with pods.run(0):
            assert pods.await_members(3) == members
            assert call(pods.host(0), 7800, "GET", "/v1/kv/entries/key") == (200, b"value")


def test_one_pod_starts_with_every_option(binary, tmp_path):
    objects = render("replicas=1", *EVERYTHING)
    pods = Pods(binary, tmp_path, objects)
    with pods.run(0):
        pods.await_members(1)
        for port in objects["Service", "kv"]["spec"]["ports"]:
            assert call(pods.host(0), port["port"], "GET", "/health")[0] == 200
        tokens = tmp_path / "kv-0/tokens/tokens"
        tokens.unlink()
        tokens.write_text(f"*:write,admin:write other-{TOKEN}\n")
        testbed.wait_until(lambda: call(pods.host(0), 7800, "GET", "/v1/models")[0] == 401, "the removed token to be refused")
