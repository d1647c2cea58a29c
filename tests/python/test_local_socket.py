"""How clients find the Unix socket of their machine's node, and what they report while they cannot."""

import stat
from types import SimpleNamespace

import pytest
from harness import diagnosis, nodes, testbed
from harness.testbed import KIB, chain
from ultrakv import Client, RequestError, _cluster, _local


def codes(node):
    return [finding["code"] for finding in diagnosis.diagnose(node)["findings"]]


def test_a_socket_on_a_shared_volume_is_used_from_another_address(binary, tmp_path, monkeypatch):
    monkeypatch.setattr(_cluster, "ipaddress", SimpleNamespace(ip_address=lambda _: SimpleNamespace(is_loopback=False)))
    with testbed.start_node(binary, {"binary": {"socket": str(tmp_path / "node")}}, http="127.0.0.2:0") as node:
        with Client(testbed.url(node), transport="local") as client:
            assert client.nearest_node().is_local
        tmp_path.chmod(0o1777)
        monkeypatch.setattr(_local, "_listening_user", lambda _: 54321)
        with Client(testbed.url(node), transport="local") as client, pytest.raises(RequestError, match="local_unavailable"):
            client.nearest_node()
        with Client(testbed.url(node)) as client:
            assert not client.nearest_node().is_local
            testbed.wait_until(lambda: "socket_denied" in diagnosis.problems(node), "the client's report")


def test_the_node_of_this_machine_is_found_through_any_other(binary, tmp_path, monkeypatch):
    monkeypatch.setattr(_local, "is_this_machine", lambda _: False)
    sockets = {number: {"binary": {"socket": str(tmp_path / str(number))}} for number in range(2)}
    with nodes.Cluster(binary, 2, {"cluster": testbed.LONG_TIMEOUTS}, overrides=sockets) as cluster:
        seed, neighbour = cluster.nodes
        # The path that the seed names leads to this machine's node.
        (tmp_path / "0").unlink()
        (tmp_path / "0").symlink_to(tmp_path / "1")

        def is_stored_through_shared_memory():
            with Client(testbed.url(seed)) as client:
                buffer = client.buffer(KIB)
                assert client.namespace("volume").store(chain(1), [buffer]) == 1
                assert not testbed.maps_client_memory(seed)
                return testbed.maps_client_memory(neighbour)

        # Members learn each other's addresses and loads in the background.
        testbed.wait_until(is_stored_through_shared_memory, "a store on the neighbour")
        with Client(testbed.url(seed), transport="local") as client:
            assert client.namespace("volume").store(chain(1), [b"block"]) == 1


def test_a_client_on_tcp_warns_once_reports_it_and_finds_a_socket_that_appears(binary, tmp_path, monkeypatch, caplog, connect):
    monkeypatch.setattr(_local, "SEARCH_SECONDS", 0.01)
    path = tmp_path / "node"
    with testbed.start_node(binary, {"binary": {"socket": str(path)}}) as node:
        hidden = path.rename(tmp_path / "hidden")
        client = connect(node)
        assert client.namespace("late").store(chain(1), [bytes(3)]) == 1
        testbed.wait_until(lambda: client.nearest_node() and testbed.metric(node, "ultrakv_binary_fallbacks_total") > 2, "three reports")
        assert "socket_absent" in codes(node) and caplog.text.count("by TCP") == 1

        hidden.rename(path)
        testbed.wait_until(lambda: client.nearest_node().is_local, "the socket")
        assert client.namespace("late").store(chain(1), [bytes(5)]) == 1
        assert [testbed.metric(node, f'ultrakv_binary_transport_bytes_total{{transport="{it}"}}') for it in ("tcp", "unix")] == [3, 5]


@pytest.mark.parametrize("has_tokens", [False, True])
def test_the_socket_is_open_to_all_users_only_behind_tokens(binary, tmp_path, has_tokens):
    (tmp_path / "tokens").write_text("*:write a-token-of-the-tests-0001\n")
    auth = {"token_file": str(tmp_path / "tokens")} if has_tokens else {}
    with testbed.start_node(binary, {"binary": {"socket": str(tmp_path / "node")}, "auth": auth}):
        assert (stat.S_IMODE((tmp_path / "node").stat().st_mode) == 0o666) == has_tokens
