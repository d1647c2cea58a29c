"""A full node whose ranks go on saving and loading prompts while an operator changes its memory."""

import contextlib
import ctypes
import json
import random
from typing import NamedTuple

import gpulib
from harness import common, persistence, testbed
from harness.testbed import MIB, wait_until
from ultrakv import GpuTensor

CHUNK_BYTES = 16 * MIB
# The limit keeps a spare chunk, and the budget ends inside another.
SLACK_BYTES = 2 * CHUNK_BYTES
PAGES = 12


class Outcome(NamedTuple):
    # The share of the loaded and saved bytes that the driver saw staged.
    staged: float
    # The prompts that loaded whole, with the right bytes.
    loaded: int


def start(binary, budget, gpus=1, data=None, **cache):
    settings = {"cache": {"bytes_max": budget, "entry_bytes_max": budget // 2, **cache}, "limits": persistence.LIMITS}
    if data:
        settings["node"] = {"data": str(data)}
    return gpulib.Node(binary, json.dumps(settings), gpus=gpus)


def has_caught_up(node, budget):
    """Whether all of the budget is pinned, and no more."""
    report = node.report()
    return report["unpinned_bytes"] == 0 and abs(report["pinned_bytes"] - budget) <= SLACK_BYTES


class Engine:
    """Ranks on the node's first GPUs. Each stores its own chains, whose bytes look like bfloat16 numbers."""

    def __init__(self, node, page_bytes, ranks=1):
        self.node = node
        self.page_bytes = page_bytes
        self.prompts = []
        self._numbers = random.Random(1)
        self._noise = bytearray(self._numbers.randbytes(page_bytes))
        self._noise[1::2] = self._noise[1::2].translate(bytes(byte & 0x81 | 0x3E for byte in range(256)))
        self._bases = [ctypes.c_uint64() for _ in range(ranks)]
        for rank, base in enumerate(self._bases):
            gpulib.use_gpu(rank)
            gpulib.cuda("cuMemAlloc_v2", ctypes.byref(base), ctypes.c_size_t(PAGES * page_bytes))

    @contextlib.contextmanager
    def connected(self):
        with self.node.client() as client, contextlib.ExitStack() as stack:
            self._cache = client.namespace("model", tokens=16)
            self._pages = []
            for rank, base in enumerate(self._bases):
                gpulib.use_gpu(rank)
                tensor = GpuTensor(base.value, self.page_bytes, self.page_bytes)
                self._pages.append(stack.enter_context(client.gpu_pages(rank, [tensor], PAGES)))
                self._pages[-1].connect()
            yield self

    def _bytes_of(self, keys):
        return b"".join(key[:16].ljust(16) + self._noise[16:] for key in keys)

    def save(self, rank, keys):
        gpulib.use_gpu(rank)
        written = self._bytes_of(keys)
        gpulib.cuda("cuMemcpyHtoD_v2", self._bases[rank], written, ctypes.c_size_t(len(written)))
        self._cache.store_pages(keys, self._pages[rank], range(len(keys)))

    def load(self, rank, keys):
        """Whether the prompt loads whole. What does load must have the right bytes."""
        count = self._cache.load_pages(keys, self._pages[rank], range(len(keys)))
        gpulib.use_gpu(rank)
        found = ctypes.create_string_buffer(count * self.page_bytes)
        if count:
            gpulib.cuda("cuMemcpyDtoH_v2", found, self._bases[rank], ctypes.c_size_t(len(found)))
        assert found.raw == self._bytes_of(keys[:count])
        return count == len(keys)

    def converse(self, total_bytes):
        """Saves new prompts and loads recent ones in turn, which mixes the eviction order with that of the pages."""
        while total_bytes > 0:
            keys = [self._numbers.randbytes(32) for _ in range(self._numbers.randint(4, PAGES))]
            self.prompts.append((self._numbers.randrange(len(self._bases)), keys))
            self.save(*self.prompts[-1])
            self.load(*self._numbers.choice(self.prompts[-20:]))
            total_bytes -= len(keys) * self.page_bytes

    def cached(self):
        return [(rank, keys) for rank, keys in self.prompts if self._cache.lookup(keys) == len(keys)]

    def _counts(self):
        counts = [self.node.counts(rank) for rank in range(len(self._bases))]
        return [sum(it[name] for it in counts for name in names) for names in (["staged", "pageable"], ["uploaded", "downloaded"])]

    def without_pinning(self, written_bytes):
        """Loads every cached prompt and then writes new ones, while the driver refuses to pin. So whatever would be pinned is staged."""
        faults = [self.node.inject(f"no-pin-{rank}") for rank in range(len(self._bases))]
        staged_before, moved_before = self._counts()
        loaded = sum(self.load(*prompt) for prompt in self.cached())
        self.converse(written_bytes)
        staged, moved = self._counts()
        for fault in faults:
            fault.unlink()
        return Outcome((staged - staged_before) / (moved - moved_before), loaded)


def set_budget(node, budget):
    common.output(node.command[0], "budget", "--bytes", budget, "--admin", node.admin)


def add_entries(node, total_bytes):
    api = persistence.Api(node)
    for number in range(total_bytes // (MIB // 2)):
        status, body = api.entry("PUT", f"entry-{number}?class=cached", bytes(MIB // 2))
        assert status < 300, body


def clear(node):
    assert node.post("/api/v1/kv-cache/clear", {})[0] == 200


def erase_a_user(node):
    assert node.post("/api/v1/kv-cache/erase", {"cache_salt": "ann"})[0] == 200


def catch_up(node, budget):
    wait_until(lambda: has_caught_up(node, budget), f"{budget // MIB} MiB to be pinned", 300)


def shrunk_blocks(node):
    return testbed.metric(node, "ultrakv_blocks_shrunk_total")
