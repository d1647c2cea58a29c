"""Saves and loads a prompt with the page shapes of real models, and counts what the node's driver does for it."""

import ctypes
import json
import random
import time
from typing import NamedTuple

import gpulib
from harness import testbed
from harness.testbed import KIB, MIB
from ultrakv import GpuTensor

# Layers, and the bytes of 16 tokens in each: Llama 3 8B, a rank of Llama 3 70B on eight GPUs, and DeepSeek-V3.
MODELS = {"8B": (32, 64 * KIB), "70B": (80, 8 * KIB), "MLA": (61, 18 * KIB)}
RANK = 1


class Stats(NamedTuple):
    bytes: int
    # For each byte.
    crossings: float
    cpu_copies: float
    kernels: int
    calls: int
    pieces: int
    other_contexts: int
    seconds: float


def block_bytes(model):
    layers, page_bytes = MODELS[model]
    return layers * page_bytes


def pieces(base, size, seed):
    """Addresses with contents, which differ between any two pages. They look like bfloat16 numbers of similar size."""
    noise = bytearray(random.Random(seed).randbytes(2 * MIB))
    noise[1::2] = noise[1::2].translate(bytes(byte & 0x81 | 0x3E for byte in range(256)))
    for number, at in enumerate(range(0, size, MIB)):
        yield ctypes.c_uint64(base.value + at), bytes(noise[2 * number :][: min(MIB, size - at)])


def write(base, size, seed):
    for address, piece in pieces(base, size, seed):
        gpulib.cuda("cuMemcpyHtoD_v2", address, piece, ctypes.c_size_t(len(piece)))


def holds(base, size, seed):
    def read(address, length):
        gpulib.cuda("cuMemcpyDtoH_v2", buffer := ctypes.create_string_buffer(length), address, ctypes.c_size_t(length))
        return buffer.raw

    return all(read(address, len(piece)) == piece for address, piece in pieces(base, size, seed))


def counted(node, size, transfer):
    before, began = node.counts(RANK), time.monotonic()
    transfer()
    more = {name: count - before[name] for name, count in node.counts(RANK).items()}
    crossings, cpu_copies = (more["uploaded"] + more["downloaded"]) / size, (more["staged"] + more["pageable"]) / size
    other_contexts = int(node.counts(0)["memory"] > 0)
    return Stats(size, crossings, cpu_copies, more["kernels"], more["calls"], more["pieces"], other_contexts, time.monotonic() - began)


def measure(binary, model, count, spans_layers, strategy="adaptive", faults=()):
    """The stats of a save of `count` pages into an empty node, and of their load. A codec is given the layout."""
    (layers, page_bytes), size, base = MODELS[model], count * block_bytes(model), ctypes.c_uint64()
    gpulib.use_gpu(RANK)
    gpulib.cuda("cuMemAlloc_v2", ctypes.byref(base), ctypes.c_size_t(size))
    layer_stride, page_stride = (page_bytes, layers * page_bytes) if spans_layers else (count * page_bytes, page_bytes)
    tensors = [GpuTensor(base.value + layer * layer_stride, page_bytes, page_stride) for layer in range(layers)]
    layout = {"dtype": "bfloat16", "layers": layers, "heads": page_bytes // 2048, "head_size": 32, "tokens": 16}
    keys, pages = testbed.chain(count), random.Random(1).sample(range(count), count)
    settings = {"cache": {"bytes_max": max(size + size // 4, 512 * MIB), "strategy": strategy}}
    with (
        gpulib.Node(binary, json.dumps(settings), faults=faults) as node,
        node.client() as client,
        client.gpu_pages(RANK, tensors, count) as gpu,
    ):
        cache, moved = client.namespace(model, None if strategy == "adaptive" else layout, tokens=16), []
        gpu.connect()
        testbed.wait_until(lambda: not node.report()["unpinned_bytes"], "the memory to be pinned", 300)
        write(base, size, 1)
        stats = {"save": counted(node, size, lambda: moved.append(cache.store_pages(keys, gpu, pages)))}
        write(base, size, 2)
        stats["load"] = counted(node, size, lambda: moved.append(cache.load_pages(keys, gpu, pages)))
        assert moved == [count, count] and holds(base, size, 1) and node.total("promoted") == 0
    gpulib.cuda("cuMemFree_v2", base)
    return stats
