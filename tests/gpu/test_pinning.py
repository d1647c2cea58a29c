"""Host memory is pinned ahead of use, and stays pinned."""

import damage
import gpulib
import pinning
import pytest
from harness import common, persistence, restarts
from harness.testbed import KIB, MIB, chain, wait_until
from ultrakv import UnavailableError

pytestmark = pytest.mark.simulated

BUDGET = 192 * MIB
PAGE_BYTES = 320 * KIB


def fallbacks(node):
    return [fallback["code"] for fallback in node.report()["fallbacks"]]


def test_the_rest_stays_pinned_when_the_budget_falls_entries_grow_and_blocks_are_deleted(binary):
    with pinning.start(binary, BUDGET) as node, pinning.Engine(node, PAGE_BYTES).connected() as engine:
        pinning.catch_up(node, BUDGET)
        engine.converse(BUDGET * 3 // 2)
        resident = node.resident_bytes()

        pinning.set_budget(node, 128 * MIB)
        fitting = len(engine.cached())
        pinning.catch_up(node, 128 * MIB)
        wait_until(lambda: node.resident_bytes() < resident - 32 * MIB, "the memory to be returned")
        outcome = engine.without_pinning(32 * MIB)
        assert outcome.staged == 0 and outcome.loaded >= fitting - 2 > 30

        pinning.add_entries(node, 50 * MIB)
        pinning.catch_up(node, 78 * MIB)
        assert engine.without_pinning(32 * MIB).staged == 0

        pinning.erase_a_user(node)
        assert engine.without_pinning(64 * MIB).staged == 0

        pinning.clear(node)
        wait_until(lambda: node.report()["pinned_bytes"] == 128 * MIB, "the entries' chunks to be pinned again")
        assert engine.without_pinning(64 * MIB).staged == 0
        assert pinning.shrunk_blocks(node) == 0 and fallbacks(node) == []


def test_memory_that_was_released_is_pinned_again_when_the_budget_returns(binary):
    with pinning.start(binary, 64 * MIB) as node, pinning.Engine(node, PAGE_BYTES).connected() as engine:
        for _ in range(2):
            engine.converse(64 * MIB)
            pinning.set_budget(node, 8 * MIB)
            wait_until(lambda: node.report()["pinned_bytes"] <= pinning.SLACK_BYTES, "the chunks to be unpinned")
            pinning.set_budget(node, 64 * MIB)
            wait_until(lambda: node.report()["pinned_bytes"] == 64 * MIB, "the chunks to be pinned")
        assert engine.without_pinning(64 * MIB).staged == 0


def test_an_erasure_leaves_no_byte_in_pinned_memory(binary, memory):
    with pinning.start(binary, 64 * MIB) as node, node.client() as client, memory.export(client) as gpu:
        keys = chain(4)
        blocks = memory.fill(keys)
        assert client.namespace("erased").for_user("ann").store_pages(keys, gpu, range(4)) == 4
        assert damage.find(node, blocks[2])
        pinning.erase_a_user(node)
        assert not any(damage.find(node, block) for block in blocks)


def test_no_load_pins_after_a_warm_restart(binary, tmp_path):
    with restarts.memory_folder() as folder, pinning.start(binary, 96 * MIB, data=tmp_path, memory_path=str(folder)) as node:
        engine = pinning.Engine(node, PAGE_BYTES)
        with engine.connected():
            engine.converse(64 * MIB)
        persistence.stop(node)
        node.start()
        with engine.connected():
            pinning.catch_up(node, 96 * MIB)
            assert engine.without_pinning(0) == (0, len(engine.prompts))


def test_a_requested_gpu_is_opened_at_the_start_and_no_other(binary):
    with gpulib.start(binary, device="cuda:1", bytes_max=64 * MIB) as node:
        pinning.catch_up(node, 64 * MIB)
        assert [node.counts(device)["memory"] > 0 for device in range(2)] == [False, True]


def test_a_refusal_to_pin_is_one_warning_and_only_its_own_memory_is_staged(binary):
    with pinning.start(binary, 32 * MIB, entry_bytes_max=MIB) as node, pinning.Engine(node, PAGE_BYTES).connected() as engine:
        wait_until(lambda: node.report()["pinned_bytes"] == 32 * MIB, "the chunks to be pinned")
        node.inject("no-pin-0")
        pinning.set_budget(node, 64 * MIB)
        wait_until(lambda: fallbacks(node) == ["gpu_pinning_refused"], "the refusal")
        engine.converse(128 * MIB)
        staged = node.total("staged_bytes")
        assert 0.3 < engine.without_pinning(0).staged < 0.7 and node.total("staged_bytes") > staged
        assert node.log.read_text().count("gpu_pinning_refused") == 1
        assert "gpu_pinning_refused" in common.output(binary, "doctor", "--json", "--admin", node.admin)


def test_the_node_takes_nothing_from_a_gpu_that_is_nearly_full(binary, memory):
    with gpulib.start(binary, 1, faults=["nearly-full-0"], bytes_max=32 * MIB, entry_bytes_max=MIB) as node, node.client() as client:
        with memory.export(client) as gpu:
            with pytest.raises(UnavailableError, match="gpu_ipc_unavailable"):
                gpu.connect()
            wait_until(lambda: node.counts()["memory"] == 0, "the context to end")
            node.inject("nearly-full-0").unlink()
            gpu.connect()
            wait_until(lambda: node.report()["pinned_bytes"] == 32 * MIB, "the chunks to be pinned")
        fault = node.inject("nearly-full-0")
        wait_until(lambda: node.total("free_bytes") < 4 * MIB, "the node to probe the GPU")
        pinning.set_budget(node, 64 * MIB)
        wait_until(lambda: fallbacks(node) == ["gpu_memory_low"], "the refusal")
        assert node.report()["pinned_bytes"] == 32 * MIB
        fault.unlink()
        wait_until(lambda: node.report()["pinned_bytes"] == 64 * MIB, "the chunks to be pinned")
        wait_until(lambda: fallbacks(node) == [], "the notice to end")


def test_the_node_takes_none_of_the_engines_headroom(binary, monkeypatch):
    monkeypatch.setattr("ultrakv.gpu._HEADROOM_INTERVAL_SECONDS", 0)
    with gpulib.start(binary, 1, bytes_max=32 * MIB, entry_bytes_max=MIB) as node, node.client() as client:
        with gpulib.MappedMemory().export(client) as gpu:
            gpu.connect()
            wait_until(lambda: node.report()["pinned_bytes"] == 32 * MIB, "the chunks to be pinned")
        with gpulib.MappedMemory().export(client) as gpu:
            gpu._leave_to_engine(lambda: 1 << 40)
            gpu.connect()
            pinning.set_budget(node, 64 * MIB)
            wait_until(lambda: fallbacks(node) == ["gpu_memory_low"], "the refusal")
            assert node.report()["pinned_bytes"] == 32 * MIB
            gpu._leave_to_engine(lambda: 0)
            assert client.namespace("headroom").store_pages(chain(1), gpu, [0]) == 1
            wait_until(lambda: node.report()["pinned_bytes"] == 64 * MIB, "the chunks to be pinned")
