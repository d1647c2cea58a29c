"""Two nodes of which one holds all prompts, and an engine's client that loads them through the other."""

import contextlib
import dataclasses

from harness import common, testbed
from ultrakv import Client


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
def start(binary, settings, prompts, blocks, block_bytes, seconds=30):
    """The holder has no Unix socket, as if it were on another machine. No block moves or is copied."""
    keys = testbed.chain(blocks)

    def store(holder):
        with Client(testbed.url(holder), transport="tcp", timeout=seconds, response_timeout=seconds) as client:
            for prompt in range(prompts):
                payloads = [block(prompt, index, block_bytes) for index in range(blocks)]
                assert client.namespace(f"prompt-{prompt}").store(keys, payloads) == blocks

    settings = settings | {"cluster": {"copy_on_second_hit": False} | settings.get("cluster", {})}
    with (
        testbed.start_cluster(binary, 2, settings, overrides={0: {"binary": {"local": False}}}, founded=store) as cluster,
        Client(testbed.url(cluster.nodes[1]), transport="local", timeout=seconds, response_timeout=seconds) as client,
    ):
        yield RemoteHits(*cluster.nodes, client, keys, testbed.split(client.buffer(blocks * block_bytes), block_bytes))
