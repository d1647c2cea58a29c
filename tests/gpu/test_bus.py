"""The test driver's bus, on which the measurements of tests/pace rest."""

import time

import gpulib
import pytest
from harness import testbed


@pytest.mark.simulated
def test_the_bus_counts_pieces_and_is_never_faster_than_its_speed(binary, memory):
    keys = testbed.chain(4)
    seconds = 0.25
    with gpulib.start(binary, 1, gpu_bytes_max=0) as node, node.client() as client, memory.export(client) as gpu:
        gpu.connect()
        node.inject("bus-speed").write_text(str(int(len(keys) * memory.BLOCK_BYTES / seconds)))
        before = node.counts()
        began = time.monotonic()
        assert client.namespace("bus").store_pages(keys, gpu, [0, 2, 4, 6]) == len(keys)
        assert time.monotonic() - began >= seconds
        # A page lies in two allocations.
        for name in ("pieces", "small_pieces"):
            assert node.counts()[name] - before[name] == 2 * len(keys)
