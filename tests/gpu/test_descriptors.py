"""Pages in mapped GPU memory, which reach the node by file descriptor."""

import contextlib
import logging
import os
import pathlib
import struct
from types import SimpleNamespace as Object

import fake_torch
import gpulib
import pytest
from harness import common, testbed
from harness.testbed import chain
from test_connector import begin_load, hand_over, save, start
from ultrakv import GpuTensor, RequestError, _connection, _cuda, _stream
from ultrakv.vllm import _access

PATH = "UltraKV reaches the K/V pages "


class Unexportable(fake_torch.MappedMemory):
    HANDLE_TYPES = 0


class MappedLayers(gpulib.MappedMemory):
    """Each layer has an allocation of its own."""

    ALLOCATIONS = 12
    BLOCK_BYTES = ALLOCATIONS * gpulib.Memory.PAGE_BYTES

    def __init__(self):
        super().__init__()
        self.layers = [GpuTensor(base, self.PAGE_BYTES, self.PAGE_BYTES) for base in self.bases]

    def clear(self):
        """New memory may hold anything."""


@pytest.fixture
def paths(caplog):
    """Returns the lines that say how pages travel, without their common start."""
    caplog.set_level(logging.INFO, "vllm.ultrakv")
    return lambda: [line.removeprefix(PATH) for line in caplog.messages if line.startswith(PATH)]


def files_of(memory):
    """The test driver keeps each physical allocation in a file. Returns their inodes."""
    inodes = set()
    for base in memory.bases:
        with open(_cuda.export_descriptor(base), "rb") as file:
            inodes.add(os.fstat(file.fileno()).st_ino)
    return inodes


def held_by(pid, inodes):
    """Those of the allocations' files that a process has open or mapped."""
    process = pathlib.Path(f"/proc/{pid}")
    held = {int(line.split()[4]) for line in (process / "maps").read_text().splitlines() if "memfd:" in line}
    for link in (process / "fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            if "memfd:" in os.readlink(link):
                held.add(link.stat().st_ino)
    return held & inodes


def test_the_requests_are_those_of_the_golden_file(monkeypatch):
    frames = []

    def call(kind, body, fd=None):
        frames.append(_stream.frame(kind, body))
        return b'{"reserve_bytes": 0}'

    monkeypatch.setattr(_connection, "_PAGES_REGION", 7)
    connection = object.__new__(_connection.Connection)
    connection._call = call
    gpu = bytes(range(16))
    connection.open_gpu(gpu)
    connection.map_allocation(gpu, 2 << 20, 0)
    connection.register_mapped_pages(gpu, struct.pack("<IIIQQQ", 16, 1, 0, 4096, 1024, 2048))
    assert b"".join(frames) == (common.ROOT / "wire/src/client-gpu-pages-v2.bin").read_bytes()
    connection.leave_to_engine(gpu, 1 << 30)
    assert frames[-1] == (common.ROOT / "wire/src/client-gpu-leave-v2.bin").read_bytes()


def test_blocks_pass_between_mapped_and_classic_memory(client, memory):
    mapped = gpulib.MappedMemory()
    cache = client.namespace("descriptors")
    with mapped.export(client) as by_descriptor, memory.export(client) as by_handle:
        assert (by_descriptor.by_descriptor, by_handle.by_descriptor) == (True, False)
        for source, writer, target, reader in ((mapped, by_descriptor, memory, by_handle), (memory, by_handle, mapped, by_descriptor)):
            keys = chain(3)
            blocks = source.fill(keys)
            assert cache.store_pages(keys, writer, [0, 1, 2]) == 3
            assert cache.load_pages(keys, reader, [15, 7, 8]) == 3
            assert [target.read(page) for page in (15, 7, 8)] == blocks


@pytest.mark.simulated
@pytest.mark.parametrize(("faults", "copies"), [([], 1), (["no-pitch-0"], MappedLayers.ALLOCATIONS)], ids=["pitched", "refused"])
def test_one_copy_moves_a_page_whose_layers_are_separate_allocations(binary, faults, copies):
    memory = MappedLayers()
    keys = chain(1)
    with gpulib.start(binary, faults=faults) as node, node.client() as client, memory.export(client) as gpu:
        cache = client.namespace("layers")
        blocks = memory.fill(keys)
        assert cache.store_pages(keys, gpu, [0]) == 1
        before = node.counts()["pieces"]
        assert cache.load_pages(keys, gpu, [5]) == 1
        assert node.counts()["pieces"] - before == copies
    assert [memory.read(5)] == blocks


def test_a_tensor_across_two_allocations_is_refused(client):
    first, second = gpulib.MappedMemory().bases
    with pytest.raises(RequestError, match="gpu_pages_invalid"):
        client.gpu_pages(0, [GpuTensor(first, 4096, second - first)], 2)


@pytest.mark.simulated
def test_closing_frees_the_memory_in_both_processes(node, client):
    memory = gpulib.MappedMemory()
    files = files_of(memory)
    gpu = memory.export(client)
    for _ in range(2):
        gpu.connect()
    memory.release()
    assert held_by(node.process.pid, files) == held_by(os.getpid(), files) == files
    assert gpu.close()
    assert held_by(node.process.pid, files) == held_by(os.getpid(), files) == set()


@pytest.mark.simulated
def test_the_node_frees_the_memory_of_an_engine_that_is_gone(node, client):
    memory = gpulib.MappedMemory()
    files = files_of(memory)
    with memory.export(client) as gpu:
        gpu.connect()
        assert held_by(node.process.pid, files) == files
        gpu._idle.pop().close()
        testbed.wait_until(lambda: not held_by(node.process.pid, files), "the node to unmap the pages")


def test_closing_reports_a_silent_node(node, client):
    gpu = gpulib.MappedMemory().export(client)
    gpu.connect()
    with testbed.paused(node):
        assert not gpu.close(0.1)


def test_engines_on_all_three_paths_share_blocks(node, paths):
    with start(node, memory=fake_torch.MappedMemory) as mapped, start(node) as classic:
        hand_over(mapped, classic)
        hand_over(classic, mapped)
        assert not fake_torch.pinned
        with start(node, memory=fake_torch.MappedMemory, gpu_ipc=False) as staged:
            hand_over(mapped, staged)
            hand_over(staged, mapped)
    assert paths() == ["by file descriptor", "by CUDA IPC handle", "through host memory: gpu_ipc is false"]


@pytest.mark.simulated
@pytest.mark.parametrize("cause", ["cuMemExportToShareableHandle", "gpu_ipc_unavailable"], ids=["export", "import"])
def test_pages_that_cannot_be_mapped_are_staged_with_one_warning(binary, caplog, cause):
    memory = Unexportable if cause.startswith("cuMem") else fake_torch.MappedMemory
    faults = ["no-import-0"] if cause == "gpu_ipc_unavailable" else []
    with gpulib.start(binary, faults=faults) as node, start(node, memory=memory) as engine:
        hand_over(engine, engine)
        # As after the pause that follows a failure.
        for ipc in engine.workers[0]._worker._shard.copier._ipc.values():
            ipc._retry_at = 0
        hand_over(engine, engine)
    (warning,) = caplog.messages
    assert warning.startswith(f"{PATH}through host memory: ") and cause in warning


@pytest.mark.simulated
def test_the_node_follows_a_cache_that_is_released_and_restored(node, paths):
    with start(node, memory=fake_torch.MappedMemory) as engine:
        (connector,), (memory,) = engine.workers, engine.memories
        keys, blocks = save(engine)
        files = files_of(memory)
        for _ in range(2):
            connector.unregister_kv_caches()
        memory.release()
        assert held_by(node.process.pid, files) == held_by(os.getpid(), files) == set()
        memory.commit()
        for _ in range(2):
            connector.restore_kv_caches()
        begin_load(engine, keys, [9, 7, 8])
        assert not engine.step()
        assert [memory.read(page) for page in (9, 7, 8)] == blocks
        hand_over(engine, engine)
        assert not fake_torch.pinned
    assert paths() == ["by file descriptor"]


def test_a_release_warns_of_a_silent_node_and_goes_on(node, caplog):
    with start(node, memory=fake_torch.MappedMemory) as engine:
        (connector,) = engine.workers
        connector._worker._shard.copier._timeout = 0.1
        with testbed.paused(node):
            connector.unregister_kv_caches()
    assert "holds the K/V memory until it resumes" in caplog.text


def transfers_weights(config, is_extensible=True):
    config.weight_transfer_config = Object()
    config.cache_config.enable_extensible_kv_cache = is_extensible


@pytest.mark.parametrize(
    ("change", "path"),
    [
        (lambda config: setattr(config.model_config, "enable_sleep_mode", True), "through host memory: sleep mode"),
        (lambda config: setattr(config.model_config, "enable_cumem_allocator", True), "through host memory: the cumem"),
        (transfers_weights, "through host memory: a weight update"),
        (lambda config: transfers_weights(config, is_extensible=False), "by file descriptor"),
    ],
    ids=["sleep", "cumem", "weight transfer", "weight transfer that releases nothing"],
)
def test_pages_that_vllm_may_release_are_not_exported(node, paths, change, path):
    with start(node, memory=fake_torch.MappedMemory, change=change) as engine:
        hand_over(engine, engine)
        assert bool(fake_torch.pinned) == path.startswith("through")
    assert paths()[0].startswith(path)


def test_pages_on_rocm_are_not_exported(node, paths, monkeypatch):
    monkeypatch.setattr(_access.current_platform, "is_rocm", lambda: True)
    with start(node):
        assert paths() == ["through host memory: ROCm has no CUDA IPC"]
