"""Two nodes of which one holds all prompts, and an engine's client that loads them through the other."""

import contextlib
import dataclasses
import time

from ultrakv import Client

from harness import common, testbed


@dataclasses.dataclass
class RemoteHits:
    holder: common.Node
    reader: common.Node
    client: Client
    keys: list[bytes]
    buffers: list[memoryview]

    def load(self, prompt, **options):
        return self.client.namespace(f"prompt-{prompt}").load(self.keys, self.buffers, **options)

    def clear(self):
        for buffer in self.buffers:
            buffer[:] = bytes(len(buffer))

    def is_right(self, prompt, index):
        return self.buffers[index].tobytes() == block(prompt, index, len(self.buffers[index]))


def block(prompt, index, size):
    """Bytes that differ from every other block's on each page."""
    return (testbed.payload(f"{prompt}/{index}", 4093) * (size // 4093 + 1))[:size]


@contextlib.contextmanager
def start(binary, settings, prompts, blocks, block_bytes, seconds=30, *, settle=True, is_block_member=False):
    """The holder has no Unix socket, as if it were on another machine. The reader keeps no copies, so every load is remote."""
    keys = testbed.chain(blocks)

    def store(holder):
        with Client(testbed.url(holder), transport="tcp", timeout=seconds, response_timeout=seconds) as client:
            for prompt in range(prompts):
                payloads = [block(prompt, index, block_bytes) for index in range(blocks)]
                assert client.namespace(f"prompt-{prompt}").store(keys, payloads) == blocks

    settings = settings | {"cluster": settings["cluster"] | {"copy_on_second_hit": False}}
    overrides = {0: {"binary": {"local": False}}, 1: {"cluster": {"blocks_only": is_block_member}}}
    cluster = testbed.start_cluster(binary, 2, settings, overrides=overrides, founded=store)
    with contextlib.ExitStack() as stack:
        stack.push(cluster)
        if settle:
            cluster.settle()
        client = stack.enter_context(Client(testbed.url(cluster.nodes[1]), transport="local", timeout=seconds, response_timeout=seconds))
        last = client.namespace(f"prompt-{prompts - 1}")
        testbed.wait_until(lambda: last.lookup(keys) == blocks or time.sleep(0.5), "the reader to find the prompts", seconds)
        yield RemoteHits(*cluster.nodes, client, keys, testbed.split(client.buffer(blocks * block_bytes), block_bytes))
