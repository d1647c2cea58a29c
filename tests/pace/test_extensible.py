"""The connector on vLLM's extensible K/V cache."""

import os
from types import SimpleNamespace
from unittest import mock

import gpulib
import pytest
import torch
from vllm.v1.worker import extensible_kv_cache, gpu_worker

from pace import LLAMA_70B, Cache, Engine, workloads

LENGTH = 1024
PROMPT = workloads.prompt(LENGTH)


@pytest.fixture
def cache():
    with Cache(gib=16) as cache:
        yield cache


def checking_engine(cache, **options):
    # Each layer outgrows its first physical allocation.
    return Engine(cache, options=options, gpu_tokens=80_000, checks_pages=True)


def is_extensible(core):
    return core.vllm.vllm_config.cache_config.enable_extensible_kv_cache


def assert_loads(engine, prompt=PROMPT):
    _, counts = engine.run(workloads.batch, [prompt])
    assert (counts["prefilled_tokens"], counts["checked_tokens"]) == (1, LENGTH)
    return counts


@pytest.mark.parametrize("layout", ["BLHNC", "LBHNC", "LBNHC"])
def test_blocks_are_the_same_by_descriptor_by_handle_and_staged(cache, monkeypatch, layout):
    monkeypatch.setenv("VLLM_KV_CACHE_LAYOUT", layout)
    with checking_engine(cache) as writer:
        extensible, _ = writer.run(is_extensible)
        _, counts = writer.run(workloads.batch, [PROMPT])
        assert extensible and counts["downloaded"] and not counts["staged"]
    with checking_engine(cache, gpu_descriptors=False) as classic:
        assert not classic.run(is_extensible)[0] and not assert_loads(classic)["staged"]
    with checking_engine(cache, gpu_ipc=False) as staged:
        counts = assert_loads(staged)
        # A copy has all layers, although each has a storage of its own.
        assert staged.run(is_extensible)[0] and counts["staged"] and counts["pieces"] <= LENGTH // 16


@pytest.mark.parametrize("descriptors", [True, False])
def test_small_layers_that_lie_apart_take_one_copy_for_each_page(cache, monkeypatch, descriptors):
    monkeypatch.setenv("VLLM_KV_CACHE_LAYOUT", "LBHNC")
    ranks = 8
    with Engine(cache, model=LLAMA_70B, ranks=ranks, gpu_tokens=20_000, options={"gpu_descriptors": descriptors}) as engine:
        engine.run(workloads.batch, [PROMPT])
        engine.forget()
        _, counts = engine.run(workloads.batch, [PROMPT])
        assert engine.run(is_extensible)[0] == descriptors
    assert (counts["prefilled_tokens"], counts["pieces"]) == (1, ranks * LENGTH // 16)


def test_a_driver_without_exportable_memory_gets_classic_handles(cache):
    (cache.control / "no-export-0").touch()
    with mock.patch.dict(os.environ, ULTRAKV_TEST_GPU_CONTROL=str(cache.control)), checking_engine(cache) as engine:
        engine.run(workloads.batch, [PROMPT])
        engine.forget()
        assert not engine.run(is_extensible)[0] and not assert_loads(engine)["staged"]


def lend_to_a_weight_update(core):
    cache = core.vllm.model_executor._own_rank.model_runner.extensible_kv_cache
    with (
        mock.patch.object(extensible_kv_cache, "max_layer_reload_bytes", lambda _: 1 << 50),
        mock.patch.object(extensible_kv_cache, "current_platform", SimpleNamespace(free_device_memory=int)),
        mock.patch.multiple(torch.accelerator, memory_reserved=int, memory_allocated=int, empty_cache=int),
        extensible_kv_cache.kv_cache_lent_for_weight_update(cache, None, reclaimable=True, fail_if_short=True),
    ):
        assert not cache.physical_bytes


def test_loads_reach_the_new_memory_after_a_weight_update_has_borrowed_the_old(cache):
    with checking_engine(cache) as engine:
        engine.run(workloads.batch, [PROMPT])
        engine.forget()
        engine.run(lend_to_a_weight_update)
        assert not assert_loads(engine)["staged"]


def measure(core):
    """The free memory that vLLM's worker is shown for its final size, and the free memory afterwards."""
    cache = core.vllm.model_executor._own_rank.model_runner.extensible_kv_cache
    free = []

    def free_device_memory(_device):
        free.append(gpulib.free_bytes())
        return free[-1]

    with (
        mock.patch.object(extensible_kv_cache, "current_platform", SimpleNamespace(free_device_memory=free_device_memory)),
        mock.patch.multiple(torch.accelerator, memory_reserved=lambda _: 0, empty_cache=int),
        mock.patch.object(torch.cuda, "memory_reserved", int),
        mock.patch.object(cache, "set_torch_memory_limit"),
    ):
        gpu_worker.measure_kv_cache_blocks(cache, core.vllm.vllm_config, None, init_free_memory=80 << 30, requested_memory=80 << 30)
    return free[0], gpulib.free_bytes()


def test_vllms_measurement_leaves_the_nodes_budget_free():
    budget = 1 << 30
    with Cache(gib=16, gpu_bytes_max=budget) as cache, checking_engine(cache) as engine:
        (measured, afterwards), _ = engine.run(measure)
        assert afterwards - measured + cache.counts()["memory"] >= budget
