"""An engine's GPU pages, stored and loaded through CUDA IPC."""

import contextlib
import ctypes
import json
import os
import pathlib
import random
import signal
import struct
import subprocess
import sys
import threading
from time import monotonic

import counting
import gpulib
import numpy as np
import pytest
from gpulib import Memory
from harness import testbed
from harness.testbed import KIB, MIB, chain, wait_until
from ultrakv import GpuTensor, Keys, RequestError, UltraKVError, UnavailableError
from ultrakv._connection import LOAD, STORE, Chain

EMPTY = bytes(Memory.BLOCK_BYTES)


def loaded(cache, keys):
    buffers = [bytearray(Memory.BLOCK_BYTES) for _ in keys]
    return buffers[: cache.load(keys, buffers)]


def completed_requests(node, operation):
    requests = [count for name, count in node.metrics().items() if name.startswith("ultrakv_binary_requests") and f'"{operation}"' in name]
    return sum(requests)


def test_stored_pages_have_the_bytes_of_buffers_and_are_loaded_within_the_gpu(node, client, memory):
    cache, keys = client.namespace("pages"), chain(6)
    blocks = memory.fill(keys)

    def is_loaded_within_the_gpu():
        for page in (15, 8, 9, 12):
            memory.write(page, EMPTY)
        hits = node.total("hits")
        assert cache.load_pages([*keys, b"missing"], gpu, [15, 8, 9, 12, 10], 2) == 4
        assert [memory.read(page) for page in (15, 8, 9, 12)] == blocks[2:]
        return node.total("hits") == hits + 4

    with memory.export(client) as gpu:
        assert cache.store_pages(keys, gpu, range(6)) == 6
        wait_until(is_loaded_within_the_gpu, "the promotions")
    assert loaded(cache, keys) == blocks
    assert [memory.read(page) for page in (7, 10, 11, 13, 14)] == [EMPTY] * 5


@pytest.mark.simulated
@pytest.mark.parametrize(("model", "spans_layers"), [("8B", True), ("70B", False), ("MLA", False)])
def test_each_byte_crosses_the_bus_once_in_few_calls(binary, model, spans_layers):
    pages = 150 * MIB // counting.block_bytes(model)
    for operation, stats in counting.measure(binary, model, pages, spans_layers).items():
        assert (stats.crossings, stats.cpu_copies, stats.kernels, stats.other_contexts) == (1, 0, 0, 0), operation
        # A page is one copy, unless it lies across two steps or chunks.
        assert stats.pieces <= pages + counting.MODELS[model][0] * stats.bytes / (16 * MIB) / 2, operation
        # A batch has many whole pages, but a pitched copy one. A GPU's health is read once a second, in four calls.
        assert stats.calls <= stats.bytes / (2 * MIB) + (0 if spans_layers else 1.2 * pages) + 4 * (stats.seconds + 1), operation


@pytest.mark.simulated
def test_without_pitched_copies_each_layer_is_a_piece(binary):
    for operation, stats in counting.measure(binary, "70B", 4, False, faults=[f"no-pitch-{counting.RANK}"]).items():
        assert (stats.crossings, stats.pieces) == (1, 4 * 80), operation


@pytest.mark.simulated
def test_a_full_cache_stays_pinned_while_services_take_turns_and_one_is_cleared(binary):
    sizes = {"small": 160 * KIB, "large": 512 * KIB}
    settings = {"cache": {"bytes_max": 64 * MIB, "strategy": "lru", "shrink": False}, "services": {name: {"weight": 1} for name in sizes}}
    numbers = random.Random(1)
    base = ctypes.c_uint64()
    gpulib.use_gpu()
    gpulib.cuda("cuMemAlloc_v2", ctypes.byref(base), ctypes.c_size_t(4 * MIB))
    with gpulib.Node(binary, json.dumps(settings)) as node, contextlib.ExitStack() as stack:
        engines = []
        for service, size in sizes.items():
            client = stack.enter_context(node.client(service=service))
            gpu = stack.enter_context(client.gpu_pages(0, [GpuTensor(base.value, size, size)], 8))
            gpu.connect()
            engines.append((client.namespace("model"), gpu, size))
        staged = node.counts()["staged"]
        for turn in range(120):
            (cache, gpu, size), (other, *_) = numbers.sample(engines, 2)
            keys = chain(numbers.randint(2, 8))
            pages = range(len(keys))
            written = bytes([turn]) * size * len(keys)
            gpulib.cuda("cuMemcpyHtoD_v2", base, written, ctypes.c_size_t(len(written)))
            assert cache.store_pages(keys, gpu, pages) == cache.load_pages(keys, gpu, pages) == len(keys)
            buffers = [bytearray(size) for _ in keys]
            assert other.load(keys, buffers) == 0
            assert cache.load(keys, buffers) == len(keys) and b"".join(buffers) == written
            if turn == 80:
                assert node.post("/api/v1/kv-cache/clear", {}, {"x-ultrakv-service": "small"})[0] == 200
        assert node.counts()["staged"] == staged
        assert testbed.metric(node, "ultrakv_bytes_resident") <= 64 * MIB


@pytest.mark.simulated
def test_default_loads_launch_no_kernel_and_count_one_use_for_a_transfer(binary, memory):
    with gpulib.start(binary) as node, node.client() as client, memory.export(client) as gpu:
        cache = client.namespace("slices")
        keys = Keys(chain(8))
        blocks = memory.fill(keys)
        assert cache.store_pages(keys, gpu, range(8)) == 8
        kernels = node.counts()["kernels"]
        for start in [0, 2, 4, 6] * 3:
            assert cache.load_pages(keys, gpu, [8 + start, 9 + start], start) == 2
        assert [memory.read(page) for page in range(8, 16)] == blocks
        assert node.counts()["kernels"] == kernels and node.total("limit_bytes") == 0
        wait_until(lambda: testbed.metric(node, "ultrakv_block_hits_total") == 3 * 8, "the hits to be counted")


def test_without_a_budget_pages_are_loaded_from_the_host_and_decoded_on_the_gpu(binary, memory):
    cache = {"device": "cuda:0", "gpu_bytes_max": 0, "strategy": "quantized", "quantization_bits": 8}
    with gpulib.Node(binary, json.dumps({"cache": cache, "services": {"default": {"error_max": 0.05}}})) as node, node.client() as client:
        layout = {"dtype": "float16", "layers": 1, "heads": 1, "head_size": 96, "tokens": 64}
        cache, keys = client.namespace("quantized", layout), chain(2)
        blocks = [np.random.default_rng(seed).normal(size=Memory.BLOCK_BYTES // 2).astype(np.float16).tobytes() for seed in (1, 2)]
        assert cache.store(keys, blocks) == 2
        with memory.export(client) as gpu:
            assert cache.load_pages(keys, gpu, [3, 1]) == 2
        decoded_on_the_host = node.metrics().get('ultrakv_codec_bytes_total{operation="decode",form="plain"}', 0)
        assert [memory.read(3), memory.read(1)] == loaded(cache, keys) != blocks
        assert decoded_on_the_host == 0
        assert node.total("promoted") == 0


@pytest.mark.parametrize(
    ("offset", "value", "code"),
    [
        (0, b"no such GPU here", "gpu_ipc_unavailable"),
        (16, struct.pack("<I", 1 << 20), "gpu_pages_invalid"),
        (24, struct.pack("<I", 513), "frame_invalid"),
        (28, bytes(64), "gpu_ipc_unavailable"),
        (-28, struct.pack("<I", 2), "gpu_pages_invalid"),
        (-24, struct.pack("<Q", (1 << 64) - 1), "gpu_pages_invalid"),
        (-16, struct.pack("<Q", 0), "frame_invalid"),
        (-8, struct.pack("<Q", 1 << 63), "gpu_pages_invalid"),
    ],
    ids=["gpu", "page count", "tensor count", "handle", "handle index", "offset", "page bytes", "stride"],
)
def test_the_node_checks_a_registration(client, memory, offset, value, code):
    with memory.export(client) as gpu:
        body = bytearray(gpu._registration)
        at = offset % len(body)
        body[at : at + len(value)] = value
        gpu._registration = bytes(body)
        with pytest.raises(UltraKVError) as refusal:
            gpu.connect()
    assert (refusal.value.code, refusal.value.status is None) == (code, False)


@pytest.mark.parametrize("kind", [LOAD, STORE])
@pytest.mark.parametrize(("page", "length"), [(Memory.PAGES, Memory.BLOCK_BYTES), (0, Memory.BLOCK_BYTES + 1)])
def test_the_node_checks_every_item(client, memory, kind, page, length):
    connection = memory.export(client)._register(monotonic() + 60)
    with pytest.raises(RequestError, match="gpu_pages_invalid"):
        connection.transfer_pages(kind, Chain(b'{"model":"m"', chain(1)), 0, [page], length)
    connection.close()


def test_a_block_of_another_length_is_not_loaded(client, memory):
    cache, keys = client.namespace("lengths"), chain(1)
    cache.store(keys, [b"x" * (Memory.BLOCK_BYTES + 1)])
    with memory.export(client) as gpu, pytest.raises(RequestError, match="gpu_pages_invalid"):
        cache.load_pages(keys, gpu, [0])
    assert memory.read(0) == EMPTY


@pytest.mark.simulated
@pytest.mark.parametrize("operation", ["load", "store"])
def test_an_engine_that_dies_in_a_request_does_no_harm(node, client, memory, operation):
    command = [sys.executable, pathlib.Path(__file__).with_name("dying_engine.py"), testbed.url(node), operation]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment) as engine:
        assert engine.stdout.readline() == b"2\n"
        before = completed_requests(node, operation)
        with node.stalled():
            engine.stdin.close()
            assert engine.wait(60) == -signal.SIGKILL
    wait_until(lambda: completed_requests(node, operation) > before, "the node to end the request")
    cache, keys = client.namespace(f"dying/{operation}"), [b"a", b"b", b"c", b"d"]
    with memory.export(client) as gpu:
        assert cache.load_pages(keys, gpu, range(4)) == 2
    assert [memory.read(page) for page in range(2)] == [testbed.payload(key, Memory.BLOCK_BYTES) for key in keys[:2]]
    assert node.report()["status"] == "healthy"


@pytest.mark.simulated
def test_pages_that_are_reused_after_a_timeout_are_not_stored(node, client, memory):
    cache, keys, before = client.namespace("late"), chain(1), completed_requests(node, "store")
    with memory.export(client) as gpu:
        gpu.connect()
        with node.stalled(), pytest.raises(UnavailableError):
            cache.store_pages(keys, gpu, [0], timeout=0.3)
        wait_until(lambda: completed_requests(node, "store") > before, "the node to end the request")
    assert cache.lookup(keys) == 0


@pytest.mark.simulated
def test_the_node_does_not_write_after_a_load_has_timed_out(node, client, memory):
    cache, keys = client.namespace("late"), chain(1)
    cache.store(keys, [b"x" * Memory.BLOCK_BYTES])
    with memory.export(client) as gpu:
        gpu.connect()
        fault = node.inject("stall-0")
        resume = threading.Timer(1, fault.unlink)
        resume.start()
        with contextlib.suppress(UnavailableError):
            cache.load_pages(keys, gpu, [0], timeout=0.3)
        on_return = memory.read(0)
        resume.join()
    # A later copy ends after any that the load has left behind.
    with memory.export(client) as gpu:
        assert cache.load_pages(keys, gpu, [1]) == 1
    assert memory.read(0) == on_return
