"""What the Helm chart renders and refuses. Needs `helm`. The scripts tests/show/*/kubernetes-* run it."""

import json
import subprocess

import programs
import pytest
import yaml
from harness import common

CHART = common.ROOT / "deploy/helm"
MONITORING = [f"{name}.enabled=true" for name in ("serviceMonitor", "prometheusRule", "grafanaDashboard")]
LARGE = ["gpu.shared=true", "resources.limits.memory=1Ti", "resources.requests.cpu=16", "rdma.resources.rdma/hca=1", "nodeSelector.gpu=a"]
POD_VALUES = """image image.tag image.pullPolicy priorityClassName affinity.a podAnnotations.a podLabels.a extraVolumes[0].name env[0].name
extraVolumeMounts[0].name envFrom[0].prefix serviceAccount.name podSecurityContext.a securityContext.a tolerations[0].key
topologySpreadConstraints[0].topologyKey extraPodSpec.schedulerName extraContainerSpec.workingDir secrets.tls rdma.networks"""


def helm(*arguments, values):
    command = [programs.required("helm"), *arguments, CHART, *(f"--set={value}" for value in values)]
    return subprocess.run(command, capture_output=True, text=True)


def render(*values):
    done = helm("template", "--namespace=ns", "kv", values=values)
    assert done.returncode == 0, done.stderr
    return {(document["kind"], document["metadata"]["name"]): document for document in yaml.safe_load_all(done.stdout)}


def pods(*values):
    """The full members' pod, and then the block members'."""
    objects = render(*values)
    return [objects[key]["spec"]["template"] for key in [("StatefulSet", "kv"), ("DaemonSet", "kv-blocks")] if key in objects]


def container(pod):
    return pod["spec"]["containers"][0]


def settings(pod):
    return yaml.safe_load(pod["metadata"]["annotations"]["ultrakv/settings"])


@pytest.mark.parametrize("values", [[], ["businessServices=true", "gpu.count=1", "secrets.tls=tls", *MONITORING], LARGE])
def test_lint(values):
    done = helm("lint", "--strict", values=values)
    assert done.returncode == 0, done.stdout


@pytest.mark.parametrize(("values", "cores"), [([], "5"), (["resources.requests.cpu=3"], 3), (["resources.limits.cpu=2"], "1")])
def test_a_block_member_requests_the_cores_that_its_gpus_need(values, cores):
    _, blocks = pods("gpu.shared=true", *values)
    assert container(blocks)["resources"]["requests"] == {"cpu": cores}


def test_voters_take_nothing_that_is_meant_for_gpu_machines():
    voter, blocks = pods(*LARGE, "settings.cache.bytes_max=900GiB", "hostNetwork=true")
    assert container(voter)["resources"] == {"requests": {"cpu": "2"}, "limits": {"memory": "4096Mi"}}
    assert [settings(pod)["cache"]["bytes_max"] for pod in (voter, blocks)] == [str(2 << 30), "900GiB"]
    assert container(blocks)["resources"]["limits"] == {"memory": "1Ti", "rdma/hca": 1}
    for pod, is_blocks in (voter, False), (blocks, True):
        assert {field in pod["spec"] for field in ("nodeSelector", "hostNetwork", "hostIPC")} == {is_blocks}
        assert {key in settings(pod)["cluster"] for key in ("rdma", "blocks_only")} == {is_blocks}
        assert settings(pod)["persistence"]["enabled"] != is_blocks


def test_only_the_issuer_has_the_cas_key_and_it_avoids_the_gpu_machines():
    objects = render(*LARGE, "secrets.ca=my-ca", "voters.nodeSelector.pool=system")
    assert [key for key, it in objects.items() if "my-ca" in json.dumps(it)] == [("Deployment", "kv-issuer")]
    assert objects["Deployment", "kv-issuer"]["spec"]["template"]["spec"]["nodeSelector"] == {"pool": "system"}


@pytest.mark.parametrize(("values", "is_plain"), [([], False), (["settings.auth.allow_plain=true"], True), (["settings=null"], False)])
def test_every_listener_has_tls_and_takes_plain_connections_only_on_request(values, is_plain):
    for found in map(settings, pods(*LARGE, *values)):
        assert found["http"]["tls_cert"] and found["admin"]["tls_cert"]
        assert found.get("auth", {}).get("allow_plain", False) == is_plain


@pytest.mark.parametrize(
    ("value", "folder", "is_privileged"),
    [
        ("blocks=null", "/run/ultrakv-memory", True),
        ("blocks.memoryFolders={/dev/shm/ultrakv,/run/ultrakv-memory}", "/run/ultrakv-memory", True),
        ("blocks.memoryFolders={/dev/shm,/mnt/mine}", "/mnt/mine", False),
        ("blocks.keepMemory=false", "/run/ultrakv-memory", False),
    ],
)
def test_the_memory_folder_is_never_in_dev_shm(value, folder, is_privileged):
    spec = pods(*LARGE, value)[1]["spec"]
    assert [it["hostPath"]["path"] for it in spec["volumes"] if it["name"].startswith("memory")] == [f"{folder}/ns.kv"]
    assert any(it["securityContext"].get("privileged") for it in spec["initContainers"]) == is_privileged
    users = [it["name"] for it in spec["initContainers"] + spec["containers"] if any(m["name"] == "shared" for m in it["volumeMounts"])]
    assert users == ["free"]


def test_voters_keep_the_budgets_of_entries_and_disks():
    voter, _ = pods(*LARGE, "settings.cache.entry_bytes_max=4GiB", "settings.persistence.bytes_max=2TiB")
    assert container(voter)["resources"]["limits"] == {"memory": "16384Mi"}
    assert (settings(voter)["cache"]["entry_bytes_max"], settings(voter)["persistence"]["bytes_max"]) == ("4GiB", "2TiB")


def test_the_example_engine_mounts_the_sockets_folder_and_waits_for_no_node():
    def socket_folder(pod):
        volume = next(volume for volume in pod["spec"]["volumes"] if "hostPath" in volume)
        (mount,) = [mount for mount in container(pod)["volumeMounts"] if mount["name"] == volume["name"]]
        return volume["hostPath"], mount["mountPath"], pod["spec"]["hostIPC"]

    engine = next(yaml.safe_load_all((CHART.parent / "vllm.yaml").read_text()))["spec"]["template"]
    assert socket_folder(pods(*LARGE)[1]) == socket_folder(engine) and "affinity" not in engine["spec"]


@pytest.mark.parametrize(("value", "is_shared"), [("true", True), ("null", True), ("false", False)])
def test_block_members_use_the_hosts_namespaces_unless_that_is_turned_off(value, is_shared):
    _, blocks = pods(*LARGE, f"blocks.hostNamespaces={value}")
    assert {blocks["spec"].get(field, False) for field in ("hostIPC", "hostPID")} == {is_shared}
    assert "topologySpreadConstraints" not in blocks["spec"]


@pytest.mark.parametrize(
    ("value", "name"),
    [("blocks=null", "ultrakv.ns.kv"), ("priorityClassName=mine", "mine"), ("blocks.createPriorityClass=false", None)],
)
def test_block_members_have_the_charts_priority_class_unless_they_get_another_or_none(value, name):
    assert pods(*LARGE, value)[1]["spec"].get("priorityClassName") == name
    created = [name for kind, name in render(*LARGE, value) if kind == "PriorityClass"]
    assert created == ["ultrakv.ns.kv"] * (name == "ultrakv.ns.kv")


def test_no_member_asks_for_gpus_that_it_has_not_reserved():
    for pod in pods(*LARGE):
        assert not settings(pod)["cache"].keys() & {"device", "use_cuda", "gpu_bytes_max"}


@pytest.mark.parametrize("key", POD_VALUES.split())
def test_a_value_reaches_the_pod(key):
    assert "my-value" in json.dumps(pods(f"{key}=my-value"))


def test_scaling_restarts_nothing():
    assert pods(*LARGE, "replicas=1") == pods(*LARGE, "replicas=5", "forceNewCluster=kv-1")


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ("replica=5", "replica"),
        ("gpu.share=true", "share"),
        ("blocks.hostNamespaces=no", "boolean"),
        ("voters.resources.limit.memory=1Gi", "limit"),
        ("settings.cache.bytes_max=92GiB", "does not fit a memory limit of 2Gi"),
        ("settings.cache.bytes_max=448MiB,resources.limits.memory=512Mi", "allows 256MiB"),
        ("settings.cache.bytes_max=1.9 GB", "allows 1760MiB"),
        ("settings.cache.bytes_max=1845493761", "allows 1760MiB"),
        ("settings.cache.bytes_max=much", "not a size"),
    ],
)
def test_a_mistake_is_refused(values, message):
    done = helm("template", values=[values])
    assert done.returncode and message in done.stderr


def test_the_monitoring_has_the_files_of_deploy_and_finds_every_pod():
    objects = render(*MONITORING)
    assert objects["PrometheusRule", "kv"]["spec"] == yaml.safe_load((CHART.parent / "prometheus/alerts.yml").read_text())
    assert objects["ConfigMap", "kv-dashboard"]["data"]["ultrakv.json"] == (CHART.parent / "grafana/dashboard.json").read_text()
    monitor = objects["ServiceMonitor", "kv"]["spec"]
    peers = objects["Service", "kv-peers"]
    assert monitor["selector"]["matchLabels"] == peers["metadata"]["labels"]
    assert monitor["endpoints"][0]["port"] in [port["name"] for port in peers["spec"]["ports"]]


@pytest.mark.parametrize(("values", "name"), [([], "ns.kv"), (["serviceMonitor.cluster=eu: $1"], "eu: $$1")])
def test_the_monitoring_names_the_cluster_by_the_label_that_the_dashboard_reads(values, name):
    objects = render(*MONITORING, *values)
    (rule,) = objects["ServiceMonitor", "kv"]["spec"]["endpoints"][0]["relabelings"]
    assert rule["replacement"] == name
    dashboard = json.loads(objects["ConfigMap", "kv-dashboard"]["data"]["ultrakv.json"])
    assert dashboard["templating"]["list"][1]["query"] == f'label_values(up{{job="ultrakv"}}, {rule["targetLabel"]})'
