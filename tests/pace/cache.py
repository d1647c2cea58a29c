"""Real nodes for paced engines. The first is on the engines' machine and has its test GPUs; the others are reached by TCP."""

import contextlib
import os
import pathlib
import tempfile
from collections import Counter
from unittest import mock

import gpulib
from harness import persistence, restarts, testbed
from harness.testbed import KIB, MIB

GPUS = {"ULTRAKV_TEST_GPUS": "8", "ULTRAKV_TEST_GPU_BYTES": str(80 << 30)}
SMALL_PIECE_BYTES = 256 * KIB


class Cache:
    """Each node stands for `gib` GiB. One byte stands for `scale`, which should divide the size of a head.

    `settings` go into the section `cache`, and `sections` are further ones. `environment` has more variables for the nodes.
    Engines without UltraKV's connector need no nodes. Each member of a cluster gets a folder in `memory_folder`, and in
    `disk_folder`.
    """

    def __init__(self, nodes=1, gib=64, scale=128, sections=None, environment=None, memory_folder=None, disk_folder=None, **settings):
        self.scale = scale
        self.small_bytes = SMALL_PIECE_BYTES // scale
        # Pages that the model has not written would shrink to nothing.
        section = {"bytes_max": int(gib * 1024 * MIB / scale), "entry_bytes_max": MIB, "shrink": False} | settings
        sections = {"cache": section} | (sections or {})
        binary = testbed.binary()
        with contextlib.ExitStack() as stack:
            self.control = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="ultrakv-pace-")))
            (self.control / "small-bytes").write_text(str(self.small_bytes))
            self.limit_bus(0)
            with self.on_test_gpus(), mock.patch.dict(os.environ, environment or {}):
                if nodes <= 1:
                    self.nodes = [stack.enter_context(testbed.start_node(binary, sections)) for _ in range(nodes)]
                else:
                    remote = {"binary": {"local": False}, "cache": section | {"device": "cpu"}}
                    overrides = {0: sections} | dict.fromkeys(range(1, nodes), remote)
                    if memory_folder:
                        for number, own in overrides.items():
                            overrides[number] = own | {"cache": own["cache"] | {"memory_path": f"{memory_folder}/{number}"}}
                    if disk_folder:
                        for number, own in overrides.items():
                            overrides[number] = own | {"persistence": sections["persistence"] | {"path": f"{disk_folder}/{number}"}}
                    cluster = testbed.start_cluster(binary, nodes, sections, overrides=overrides)
                    self._cluster = stack.enter_context(cluster)
                    self.nodes = cluster.nodes
            self._stack = stack.pop_all()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._stack.close()

    def on_test_gpus(self):
        return mock.patch.dict(os.environ, GPUS, ULTRAKV_TEST_GPU_CONTROL=str(self.control))

    def restart(self, node):
        """Stops a member cleanly, starts it at the same address, and waits until it has its slots again."""
        restarts.keep_address(node)
        persistence.stop(node)
        with self.on_test_gpus():
            node.start()
        self._cluster.settle()

    def limit_bus(self, gigabits, stretch=1):
        """Sets the speed of each GPU's bus in true Gbit/s, for engines with this stretch. 0 lifts the limit."""
        (self.control / "bus-speed").write_text(str(round(gigabits * 1e9 / 8 / self.scale / stretch)))

    def bus_seconds(self, size):
        """The real time that `size` shrunken bytes take on a bus."""
        speed = int((self.control / "bus-speed").read_text())
        return size / speed if speed else 0

    def _running_nodes(self):
        return [node for node in self.nodes if node.alive()]

    def _driver_counts(self):
        paths = [path for node in self._running_nodes() for path in self.control.glob(f"counts-*-{node.process.pid}")]
        return sum((Counter(gpulib.read_counts(path)) for path in paths), Counter())

    def counts(self):
        """The driver's counters for the running nodes, and the `requests` and `keys` that they received."""
        counts = self._driver_counts()
        for node in self._running_nodes():
            counts["requests"] += int(testbed.metric(node, "ultrakv_binary_requests_total"))
            counts["keys"] += int(testbed.metric(node, "ultrakv_binary_keys_total"))
        return counts

    def cpu_seconds(self):
        """The CPU time of the running nodes, outside the driver."""
        total = sum(testbed.cpu_seconds(node.process.pid) for node in self._running_nodes())
        return total - self._driver_counts()["cpu_nanoseconds"] / 1e9
