"""Real nodes for the tests. `ULTRAKV_BIN` names the binary."""

import clientlib
import nodes
import pytest
from ultrakv import Client

pytest.register_assert_rewrite("misbehaving", "fake_vllm", "resplib")
# Tests of results must not depend on the speed of a debug build on a busy machine.
PATIENT = {"timeout": 120, "response_timeout": 60}


@pytest.fixture(scope="session")
def binary():
    return clientlib.binary()


@pytest.fixture(scope="session")
def node(binary):
    """A node that tests share. They use new keys, and do not stop it."""
    with clientlib.start_node(binary) as node:
        yield node


@pytest.fixture
def own_node(binary):
    with clientlib.start_node(binary) as node:
        yield node


@pytest.fixture(scope="module")
def cluster(binary):
    with nodes.Cluster(binary, 3, {"cluster": clientlib.PATIENT_CLUSTER}) as cluster:
        yield cluster


@pytest.fixture
def connect():
    """Creates clients of a node or of URLs, and closes them after the test."""
    clients = []

    def connect(target, *arguments, **options):
        url = target if isinstance(target, str | list) else clientlib.url(target)
        clients.append(Client(url, *arguments, **PATIENT | options))
        return clients[-1]

    yield connect
    for client in clients:
        client.close()


@pytest.fixture(params=["tcp", "local"])
def client(request, node, connect):
    return connect(node, transport=request.param)
