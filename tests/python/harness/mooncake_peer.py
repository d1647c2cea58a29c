"""Mooncake Store as a contender of tests/show/benchmarks/block-throughput, which starts this in a new network namespace.

Each line of input is a JSON list of a method of `Peer` and its arguments, and each line of output is the result. Needs `unshare`, `ip`,
`mooncake-transfer-engine-non-cuda` from PyPI, and Debian's libibverbs1, libnuma1 and libcurl4.
"""

import contextlib
import ctypes
import importlib.util
import itertools
import json
import os
import pathlib
import sys
import traceback

from harness import common, testbed
from harness.testbed import MIB

HOST, MASTER_PORT, METRICS_PORT, HOLDER_PORT = "127.0.0.1", 7000, 7001, 7002
NO_SPACE = -200
ENVIRONMENT = {"MC_FORCE_TCP": "1", "MC_TCP_BIND_ADDRESS": HOST, "MC_STORE_CLIENT_METRIC": "0", "GLOG_minloglevel": "2"}
# The fastest settings that we found for each transport.
TUNING = {"local": {"MC_STORE_MEMCPY": "1"}, "tcp": {"MC_TCP_ENABLE_CONNECTION_POOL": "1", "MC_TCP_SLICE_SIZE": str(4 * MIB)}}


class Peer:
    def __init__(self, stack):
        self.stack = stack
        self.numbers = itertools.count()

    def start(self, name, listens, **flags):
        program = pathlib.Path(importlib.util.find_spec("mooncake").origin).with_name(name)
        program.chmod(program.stat().st_mode | 0o100)
        server = self.stack.enter_context(testbed.process([program, *(f"--{flag}={value}" for flag, value in flags.items())], listens))
        self.stack.callback(server.kill)
        return server.pid

    def prepare(self, transport, count, size, batches):
        """Starts a master and a process that holds the blocks, and stores the working set. Returns the ids of all processes."""
        os.environ.update(ENVIRONMENT | TUNING[transport])
        from mooncake.store import MooncakeDistributedStore

        # At least twice our budget: a full store refuses writes until its eviction has caught up.
        self.capacity = max(1024 * MIB, 4 * count * size)
        master = f"{HOST}:{MASTER_PORT}"
        master_flags = {"rpc_address": HOST, "rpc_port": MASTER_PORT, "metrics_port": METRICS_PORT, "enable_metric_reporting": "false"}
        holder_flags = {"host": HOST, "port": HOLDER_PORT, "protocol": "tcp", "metadata_server": "P2PHANDSHAKE"}
        pids = [
            os.getpid(),
            self.start("mooncake_master", MASTER_PORT, **master_flags),
            self.start("mooncake_client", HOLDER_PORT, **holder_flags, master_server_address=master, global_segment_size=self.capacity),
        ]
        self.store = MooncakeDistributedStore()
        if transport == "local":
            assert self.store.setup_dummy(0, 16 * MIB, f"{HOST}:{HOLDER_PORT}") == 0
            self.memory = (ctypes.c_char * (count * size)).from_address(self.store.alloc_from_mem_pool(count * size))
        else:
            assert self.store.setup(HOST, "P2PHANDSHAKE", 0, 16 * MIB, "tcp", "", master) == 0
            self.memory = ctypes.create_string_buffer(count * size)
        address = ctypes.addressof(self.memory)
        assert self.store.register_buffer(address, count * size) == 0
        self.addresses, self.sizes = list(range(address, address + count * size, size)), [size] * count
        self.block = os.urandom(size)
        for address in self.addresses:
            ctypes.memmove(address, self.block, size)
        assert all(self.write() == count for _ in range(batches))
        self.chains = itertools.cycle([self.keys(number) for number in range(batches)])
        return pids

    def keys(self, number):
        return [f"{number}/{at}" for at in range(len(self.sizes))]

    def write(self):
        codes = self.store.batch_put_from(self.keys(next(self.numbers)), self.addresses, self.sizes)
        assert set(codes) <= {0, NO_SPACE}, codes
        return codes.count(0)

    def read(self):
        assert self.store.batch_get_into(next(self.chains), self.addresses, self.sizes) == self.sizes, "a miss"
        return len(self.sizes)

    def check(self):
        ctypes.memset(self.memory, 0, len(self.memory))
        self.read()
        assert all(ctypes.string_at(address, len(self.block)) == self.block for address in self.addresses), "wrong bytes"

    def fill(self):
        for _ in range(self.capacity // len(self.memory) + 1):
            self.write()

    def run_round(self, operation, seconds):
        return testbed.timed(getattr(self, operation), seconds)


def serve():
    if common.output("ip", "link", "show", "up"):
        raise SystemExit("Mooncake listens on every address; run it in a new network namespace")
    common.output("ip", "link", "set", "lo", "up")
    # Mooncake's libraries and servers print to the standard output.
    results = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    with contextlib.ExitStack() as stack:
        peer = Peer(stack)
        try:
            for line in sys.stdin:
                method, *arguments = json.loads(line)
                print(json.dumps(getattr(peer, method)(*arguments)), file=results, flush=True)
        except Exception:
            traceback.print_exc()
    # The store's destructor would wait for the servers.
    os._exit(0)


if __name__ == "__main__":
    serve()
