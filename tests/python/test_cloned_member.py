"""A machine that is cloned with its certificate and data folder is refused while the original answers."""

import json
import pathlib
import shutil
import signal

import pytest
from harness import diagnosis, launcher, nodes, persistence, testbed


def settings_of(node):
    return json.loads(pathlib.Path(node.folder.name, "node.yaml").read_text())


def argument(node, flag):
    return node.command[node.command.index(flag) + 1]


def boot_ids(node):
    return sorted(member["boot_id"] for member in persistence.status(node)["cluster"]["members"])


def clone_of(binary, original, folder):
    """Returns a process that has not started, and its address."""
    original.process.send_signal(signal.SIGSTOP)
    try:
        for flag in ("--certs", "--data"):
            shutil.copytree(argument(original, flag), folder / flag.strip("-"))
    finally:
        original.process.send_signal(signal.SIGCONT)
    settings = settings_of(original)
    control, bulk = (f"127.0.0.1:{port}" for port in nodes.free_ports(2))
    settings["cluster"] |= {"bind": control, "bulk_bind": bulk}
    (folder / "node.yaml").write_text(json.dumps(settings))
    folders = ["--config", folder / "node.yaml", "--certs", folder / "certs", "--data", folder / "data"]
    return launcher.Process(binary, *folders, "--http", "127.0.0.1:0", "--admin", "127.0.0.1:0"), control


@pytest.mark.parametrize("leads", [False, True])
def test_a_clone_is_refused_and_doctor_names_both(binary, tmp_path, leads):
    with testbed.start_cluster(binary, 3) as cluster:
        testbed.wait_until(lambda: persistence.status(cluster.nodes[0])["cluster"]["quorum"]["reachable"] == 3, "three voters")
        original = next(node for node in cluster.nodes if bool(testbed.metric(node, "ultrakv_raft_is_leader")) == leads)
        members = boot_ids(original)
        clone, address = clone_of(binary, original, tmp_path)
        with clone:
            clone.wait_for_log("member_there")
            finding = testbed.wait_until(lambda: diagnosis.finding(original, "member_there"), "the finding")
            assert address in finding["detail"] and settings_of(original)["cluster"]["bind"] in finding["detail"]
            clone.wait_for_log("not_joined")
            cluster.settle()
            api = persistence.Api(original)
            assert {api.entry("PUT", f"order-{number}", b"paid")[0] for number in range(50)} == {200}
            assert [boot_ids(node) for node in cluster.nodes] == [members] * 3
