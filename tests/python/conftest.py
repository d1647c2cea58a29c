"""Real nodes for the tests. `ULTRAKV_BIN` names the binary."""

import contextlib

import pytest
from harness import prompts, testbed
from model_server import ModelServer, whole
from ultrakv import Client

pytest.register_assert_rewrite("harness.misbehaving", "harness.resp", "fake_vllm")
# Tests of results must not depend on the speed of a debug build on a busy machine.
PATIENT = {"timeout": 120, "response_timeout": 60}


@pytest.fixture(scope="session")
def binary():
    return testbed.binary()


@pytest.fixture(scope="session")
def node(binary):
    """A node that tests share. They use new keys, and do not stop it."""
    with testbed.start_node(binary) as node:
        yield node


@pytest.fixture
def own_node(binary):
    with testbed.start_node(binary) as node:
        yield node


@pytest.fixture(scope="module")
def guarded(binary, tmp_path_factory):
    """A node with the tokens of `misbehaving`."""
    from harness import misbehaving  # Not before its assertions are registered for rewriting.

    with testbed.start_node(binary, misbehaving.settings(tmp_path_factory.mktemp("guarded"))) as node:
        yield node


@pytest.fixture(scope="module")
def cluster(binary):
    with testbed.start_cluster(binary, 3) as cluster:
        yield cluster


@pytest.fixture
def connect():
    """Creates clients of a node or of URLs, and closes them after the test."""
    clients = []

    def connect(target, *arguments, **options):
        url = target if isinstance(target, str | list) else testbed.url(target)
        clients.append(Client(url, *arguments, **PATIENT | options))
        return clients[-1]

    yield connect
    for client in clients:
        client.close()


@pytest.fixture(params=["tcp", "local"])
def client(request, node, connect):
    return connect(node, transport=request.param)


@pytest.fixture(scope="module")
def model():
    """A scripted model server that the tests of a module share."""
    with ModelServer("m") as server:
        yield server
        server.shutdown()


@pytest.fixture
def serve():
    """Starts scripted model servers, and stops them after the test."""

    def serve(*models, **options):
        server = stack.enter_context(ModelServer(*models, **options))
        stack.callback(server.shutdown)
        server.play(whole({"content": "ok"}))
        return server

    with contextlib.ExitStack() as stack:
        yield serve


@pytest.fixture
def start_gateway(binary):
    """Starts a gateway with an engine behind it."""

    def start(settings=None):
        engine = stack.enter_context(prompts.Engine())
        merged = engine.settings() | prompts.SERVICES
        for section, values in (settings or {}).items():
            merged[section] = merged.get(section, {}) | values
        node = stack.enter_context(testbed.start_node(binary, merged))
        engine.connect(node)
        return node, engine

    with contextlib.ExitStack() as stack:
        yield start
