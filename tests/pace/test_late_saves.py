"""The engine's own cache as the first tier, in lockstep. tests/show/faults/pace-late-saves adds faults."""

from collections import Counter

import pytest

from pace import Cache, Engine, tiers, workloads

LENGTH = 2048
PROMPT = workloads.prompt(LENGTH)
# The node holds four prompts, and the GPU three.
NODE_GIB = 1
GPU_TOKENS = 3 * LENGTH + 256


def others(first, count):
    return [workloads.prompt(LENGTH, seed) for seed in range(first, first + count)]


def small_engine(cache, **fields):
    return Engine(cache, **{"gpu_tokens": GPU_TOKENS, "checks_pages": True} | fields)


def flood(cache, first=100):
    """A pure prefiller holds nothing."""
    with small_engine(cache, first_gpu=7, role="kv_producer") as prefiller:
        prefiller.run(workloads.one_by_one, others(first, 8))


def loaded_by_a_new_engine(cache, prompt=PROMPT, **fields):
    with small_engine(cache, **fields) as reader:
        (loaded,), _ = reader.run(workloads.one_by_one, [prompt], saves=False)
    return loaded


@pytest.fixture
def cache():
    """It is full, which an engine learns with its first request."""
    with Cache(gib=NODE_GIB, policy="lru") as cache:
        flood(cache, 200)
        yield cache


@pytest.mark.parametrize(("ranks", "late_saves"), [(1, True), (2, True), (1, False)])
def test_a_prompt_that_the_node_has_evicted_is_saved_before_the_engine_drops_it(cache, ranks, late_saves):
    with small_engine(cache, ranks=ranks, options={"late_saves": late_saves}) as engine:
        engine.run(workloads.batch, [PROMPT])
        flood(cache)
        _, counts = engine.run(workloads.one_by_one, others(0, 3), saves=False)
        assert engine.run(tiers.leaked_pages)[0] == 0
    assert (counts["late_save_tokens"] >= LENGTH) == late_saves
    assert loaded_by_a_new_engine(cache, ranks=ranks) == LENGTH * late_saves


def test_with_enough_memory_nothing_is_saved_twice():
    with Cache(gib=16) as cache, small_engine(cache) as engine:
        _, counts = engine.run(workloads.one_by_one, others(0, 8))
        _, at_the_stop = engine.run(tiers.stop)
    assert counts["downloaded"] == 8 * LENGTH * 131_072 // cache.scale
    assert at_the_stop["downloaded"] == 0


def test_a_full_node_and_a_full_engine_hold_different_prompts(cache):
    """Five prompts in turn overflow either of them, and under LRU would never hit."""
    with small_engine(cache) as engine:
        engine.run(workloads.one_by_one, others(0, 5) * 3)
        _, counts = engine.run(workloads.one_by_one, others(0, 5))
    assert counts["prefilled_tokens"] < LENGTH


def test_an_engine_that_stops_saves_what_only_it_has(cache):
    with small_engine(cache) as engine:
        engine.run(workloads.batch, [PROMPT])
        flood(cache)
        engine.run(tiers.stop)
    assert loaded_by_a_new_engine(cache) == LENGTH


def stop_during_a_long_answer(core):
    """Returns the tokens that were saved late before that answer ended."""
    core.add(workloads.tokens("a long answer", 20), 200)
    while core.unanswered:
        saved = core._meter.read()["late_save_tokens"]
        core.begin_stop()
        core.step()
    return saved


def test_a_busy_engine_saves_from_the_moment_of_its_stop_request(cache):
    with small_engine(cache, vllm_arguments={"shutdown_timeout": 20}) as engine:
        engine.run(workloads.batch, [PROMPT])
        flood(cache)
        saved, _ = engine.run(stop_during_a_long_answer)
    assert saved >= LENGTH
    assert loaded_by_a_new_engine(cache) == LENGTH


def order_around_late_saves(core):
    before = tiers.free_pages(core)
    tiers.release_all(core)
    core.drain()
    return before, tiers.free_pages(core)


def test_a_page_keeps_its_place_in_the_order_of_eviction(cache):
    system = workloads.tokens("system prompt", 512)
    with small_engine(cache) as engine:
        engine.run(workloads.one_by_one, [workloads.prompt(512, seed) for seed in range(4)])
        engine.run(workloads.one_by_one, [system + workloads.prompt(512, seed) for seed in range(4)])
        # Hits alone, which vLLM frees in its own order.
        engine.run(workloads.one_by_one, [workloads.prompt(512, seed) for seed in range(4)])
        engine.run(workloads.one_by_one, [system + workloads.prompt(512, seed) for seed in range(4)])
        flood(cache)
        (before, after), counts = engine.run(order_around_late_saves)
    assert counts["late_save_tokens"] >= 9 * 512
    assert before == after


def a_long_prompt_waits(core):
    """It fits only once the first request has ended, whose reply takes the coldest pages."""
    core.add(workloads.tokens("a long reply", 64), LENGTH, saves=False)
    core.add(workloads.tokens("a long prompt", GPU_TOKENS - 64), saves=False)


def test_a_request_that_would_not_fit_anyway_ends_no_late_save(cache):
    with small_engine(cache) as engine:
        engine.run(workloads.batch, [PROMPT])
        engine.run(workloads.one_by_one, others(0, 1), saves=False)
        flood(cache)
        engine.run(a_long_prompt_waits)
    assert loaded_by_a_new_engine(cache) == LENGTH


def pauses_with_a_backlog_of_saves(core):
    half = core.vllm.scheduler.connector._scheduler
    causes = []
    half.saves.is_full = lambda: True
    half._health.late.trip = lambda cause, _: causes.append(cause)
    workloads.one_by_one(core, others(0, 3), saves=False)
    return causes


def test_holding_pauses_when_late_saves_are_skipped(cache):
    with small_engine(cache) as engine:
        engine.run(workloads.one_by_one, [workloads.prompt(256, seed) for seed in range(12)])
        flood(cache)
        causes, _ = engine.run(pauses_with_a_backlog_of_saves)
    assert causes == ["too many of them were skipped or have failed"]


def test_a_reset_leaves_nothing_to_save_late(cache):
    with small_engine(cache) as engine:
        engine.run(workloads.batch, [PROMPT])
        flood(cache)
        engine.forget()
        _, counts = engine.run(tiers.stop)
    assert counts["late_save_tokens"] == 0


def change_weights_and_stop(core):
    core.vllm.model_executor.collective_rpc("update_weights")
    core.add(workloads.tokens("the next step", 32), saves=False)
    core.drain()
    tiers.stop(core)


def test_pages_of_earlier_weights_are_not_saved_late(cache):
    with small_engine(cache) as engine:
        engine.run(workloads.batch, [PROMPT])
        flood(cache)
        _, counts = engine.run(change_weights_and_stop)
    assert counts["downloaded"] == 0


def most_pages_read_in_a_step(core):
    queue = core.vllm.scheduler.kv_cache_manager.block_pool.free_block_queue
    iterate = queue.iter_blocks_after
    read = Counter()

    def count(cursor):
        for page in iterate(cursor):
            read[core.vllm.scheduler.connector._scheduler._step.number] += 1
            yield page

    queue.iter_blocks_after = count
    workloads.one_by_one(core, others(1000, 16))
    return max(read.values())


def test_the_schedulers_work_does_not_grow_with_the_engines_cache():
    read = []
    for prompts in (70, 280):
        with Cache(gib=256, scale=2048) as cache, Engine(cache, gpu_tokens=prompts * LENGTH) as engine:
            engine.run(workloads.batch, others(0, prompts))
            read.append(engine.run(most_pages_read_in_a_step)[0])
    assert 0 < read[1] <= read[0]
