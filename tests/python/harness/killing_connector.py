"""Our vLLM connector, which kills the holder between the first two chunks of its first load. A kill from outside can miss a short load.

`NODE_PIDS` lists the process ids of the nodes. None of them may map an earlier client's memory.
"""

import os
import select
import signal

from ultrakv.client import Namespace
from ultrakv.vllm import UltraKVConnector

from harness import testbed

KILL_SECONDS_MAX = 30
load_async = Namespace.load_async


def load_and_kill(*arguments, **options):
    Namespace.load_async = load_async
    load = load_async(*arguments, **options)
    assert load.result(), "the first chunk is loaded"
    # A node maps the staging memory when it serves its first block.
    (holder,) = filter(testbed.process_maps_client_memory, map(int, os.environ["NODE_PIDS"].split()))
    descriptor = os.pidfd_open(holder)
    signal.pidfd_send_signal(descriptor, signal.SIGKILL)
    ended, _, _ = select.select([descriptor], [], [], KILL_SECONDS_MAX)
    os.close(descriptor)
    assert ended, "the holder ends"
    return load


class KillingConnector(UltraKVConnector):
    def register_kv_caches(self, *arguments, **options):
        super().register_kv_caches(*arguments, **options)
        Namespace.load_async = load_and_kill
