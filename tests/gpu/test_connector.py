"""The vLLM connector on GPU pages, with stand-ins for vLLM and torch."""

from types import SimpleNamespace as Object
from unittest import mock

import fake_torch
import fake_vllm
import gpulib
import pytest
from harness import testbed
from harness.testbed import chain, wait_until
from test_vllm_connector import matched, new_request, unsettled
from ultrakv.vllm import UltraKVConnector, _copier, _worker

FALLBACK = "through pinned host memory"


@pytest.fixture(autouse=True)
def slices_of_two_pages(monkeypatch):
    monkeypatch.setattr(_copier, "_IPC_SLICE_BYTES", 2 * gpulib.Memory.BLOCK_BYTES)


def start(node, device=0, memory=fake_torch.Memory, **options):
    with mock.patch.object(fake_vllm, "Memory", lambda *_: memory(device)):
        return fake_vllm.Engine(testbed.url(node), fake_torch.Memory.GEOMETRY, **options)


def save(engine):
    """Returns the keys and the blocks, which the model computes only when something waits for it."""
    keys, pages, (memory,) = chain(3), [0, 1, 2, 3], engine.memories
    request = new_request(keys, skip_reading_prefix_cache=True)
    assert matched(engine, request) == 0
    engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks(pages), 0)
    fake_torch.pending.append(lambda: memory.fill(keys))
    engine.step({request.request_id: (request.num_tokens, pages)})
    return keys, [testbed.payload(key, memory.BLOCK_BYTES) for key in keys]


def begin_load(engine, keys, pages):
    request = new_request(keys)
    assert matched(engine, request) == 4 * len(keys)
    engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks(pages), 4 * len(keys))
    return request.request_id


def hand_over(writer, reader):
    keys, blocks = save(writer)
    begin_load(reader, keys, [9, 7, 8])
    assert not reader.step()
    assert [reader.memories[0].read(page) for page in (9, 7, 8)] == blocks


def test_engines_with_and_without_ipc_share_blocks(node, caplog):
    with start(node) as direct:
        assert not fake_torch.pinned
        with start(node, gpu_ipc=False) as staged:
            hand_over(direct, staged)
            hand_over(staged, direct)
            assert len(fake_torch.pinned) == 3
    assert FALLBACK not in caplog.text and not fake_torch.pinned


def test_a_load_in_slices_sends_no_keys_unless_its_handle_has_ended(node):
    with start(node) as engine:
        keys, blocks = save(engine)
        for pages, has_ended in (([9, 7, 8], False), ([4, 5, 6], True)):
            begin_load(engine, keys, pages)
            if has_ended:
                (by_node,) = engine.scheduler._scheduler._step.keys[0].handles.values()
                by_node.update({name: handle._replace(number=1) for name, handle in by_node.items()})
            before = node.metrics()["ultrakv_binary_keys_total"]
            assert not engine.step()
            assert list(map(engine.memories[0].read, pages)) == blocks
            assert (node.metrics()["ultrakv_binary_keys_total"] > before) == has_ended


@pytest.mark.simulated
@pytest.mark.parametrize("gpu_ipc", [True, False])
def test_a_rank_uses_its_own_gpu_and_one_stream(binary, gpu_ipc):
    fake_torch.contexts.clear()
    with gpulib.start(binary) as node, start(node, 1, gpu_ipc=gpu_ipc) as engine:
        for _ in range(2):
            hand_over(engine, engine)
        assert [node.counts(device)["memory"] > 0 for device in range(2)] == [False, gpu_ipc]
    assert fake_torch.contexts == {1}
    assert sum(stream.device.index == 1 for stream in fake_torch.streams) <= 1


def test_without_a_node_for_its_gpu_the_connector_stages_and_warns_once(binary, caplog):
    with gpulib.start(binary, device="cpu") as node, start(node) as engine:
        hand_over(engine, engine)
    (warning,) = caplog.messages
    assert warning.startswith("UltraKV reaches the K/V pages through host memory: no node on this machine")


@pytest.mark.simulated
def test_the_connector_goes_on_when_the_node_loses_its_gpu(binary, caplog):
    with gpulib.start(binary, 1) as node, start(node) as local:
        hand_over(local, local)
        assert FALLBACK not in caplog.text
        node.inject("lost-0")
        hand_over(local, local)
    assert caplog.text.count(FALLBACK) == 1


@pytest.mark.simulated
def test_a_stalled_load_fails_its_request_and_keeps_its_pages_until_it_ends(node, monkeypatch):
    with start(node) as engine:
        keys, _ = save(engine)
        name, calls = begin_load(engine, keys, [9, 7, 8]), node.counts()["calls"]
        with node.stalled():
            assert not engine.step(call=unsettled)
            # The node polls its copy.
            wait_until(lambda: node.counts()["calls"] > calls + 1000, "the copy to start")
            monkeypatch.setattr(_worker, "monotonic", lambda: float("inf"))
            assert [engine.step(call=unsettled) for _ in range(3)] == [set(), {name}, set()]
            assert engine.pool.held() == [7, 9] and engine.manager.reset_prefix_cache()
        wait_until(lambda: engine.step() or not engine.pool.held(), "the release")


@pytest.mark.parametrize(
    ("device", "is_hybrid", "tokens", "layout"),
    [("cuda", False, 16, "BLHNC"), ("cuda", False, 64, "BLHNC"), ("cuda", True, 16, None), ("cuda", False, 128, "LBHNC")],
)
def test_pages_that_span_layers_are_requested_where_vllm_allows_them(device, is_hybrid, tokens, layout):
    model, cache = Object(is_hybrid=is_hybrid, use_mla=False), Object(block_size=tokens, kv_cache_dtype_skip_layers=[])
    config = Object(device_config=Object(device_type=device), model_config=model, cache_config=cache)
    assert UltraKVConnector.get_required_kvcache_layout(config) == layout
