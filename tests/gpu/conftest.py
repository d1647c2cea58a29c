"""Real nodes for the tests, on the driver that tests/gpu/run selects."""

import gpulib
import pytest
from harness import testbed


def pytest_configure(config):
    config.addinivalue_line("markers", "simulated: needs the test driver's devices or faults")


def pytest_runtest_setup(item):
    if item.get_closest_marker("simulated") and not gpulib.IS_SIMULATED:
        pytest.skip("needs the test driver")


@pytest.fixture(scope="session")
def binary():
    return testbed.binary()


@pytest.fixture(scope="session")
def node(binary):
    """A node with one GPU, which tests share. They use new keys, and leave it working."""
    with gpulib.start(binary, device="cuda:0") as node:
        yield node


@pytest.fixture
def client(node):
    with node.client() as client:
        yield client


@pytest.fixture
def memory():
    return gpulib.Memory()
