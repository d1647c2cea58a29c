"""What the connector's work amounts to at a GPU's pace, counted in lockstep."""

import pytest

from pace import LLAMA_8B, LLAMA_70B, Cache, Engine, workloads
from pace.models import PAGE_TOKENS

SIZES = {"8B on 1": (LLAMA_8B, 1), "70B on 4": (LLAMA_70B, 4), "70B on 8": (LLAMA_70B, 8)}


@pytest.fixture
def engine():
    with Cache() as cache, Engine(cache) as engine:
        yield engine


def save_and_load(engine, length):
    """The counts of each."""
    prompts = [workloads.prompt(length)]
    _, save = engine.run(workloads.batch, prompts)
    engine.forget()
    _, load = engine.run(workloads.batch, prompts)
    assert load["prefilled_tokens"] == 1
    return save, load


def test_a_turn_of_a_chat_takes_few_requests(engine):
    _, counts = engine.run(workloads.chats, 64)
    assert counts["downloaded"] > 0
    assert 0 < counts["requests"] <= 6 * counts["prompts"]


@pytest.mark.parametrize("size", SIZES)
def test_a_page_of_a_rank_crosses_the_bus_once_and_in_one_piece(size):
    model, ranks = SIZES[size]
    length = 4096
    pages = ranks * length // PAGE_TOKENS
    with Cache() as cache, Engine(cache, model=model, ranks=ranks) as engine:
        for counts in save_and_load(engine, length):
            assert counts["uploaded"] + counts["downloaded"] == length * model.token_bytes // cache.scale
            # A page is cut in two where a pinned range of the node's memory ends.
            assert 0 < counts["pieces"] <= 1.01 * pages
            assert counts["small_pieces"] <= 0.01 * pages
            assert counts["staged"] + counts["pageable"] == 0


def test_ten_times_the_prompt_sends_ten_times_the_keys(engine):
    for short, long in zip(save_and_load(engine, 12_800), save_and_load(engine, 128_000), strict=True):
        assert 0 < long["keys"] <= 12 * short["keys"]


def test_repeated_loads_launch_no_kernel(engine):
    prompts = [workloads.prompt(2048)]
    engine.run(workloads.batch, prompts)
    for _ in range(5):
        engine.forget()
        _, counts = engine.run(workloads.batch, prompts)
        assert counts["prefilled_tokens"] == 1
        assert counts["kernels"] == 0


@pytest.mark.parametrize("gpu_ipc", [True, False])
def test_no_fence_spins(gpu_ipc):
    with Cache() as cache, Engine(cache, options={"gpu_ipc": gpu_ipc}) as engine:
        save_and_load(engine, 2048)
        assert engine.counts()["spinning_waits"] == 0


def test_a_hit_on_a_busy_engine_takes_few_steps(engine):
    prompt = workloads.prompt(32_768)
    engine.run(workloads.batch, [prompt])
    engine.forget()
    answer, counts = engine.run(workloads.first_token, prompt, is_busy=True)
    assert counts["hit_tokens"] == 32_768
    # The step that runs at its arrival, and one each for the lookup, the load and the last token.
    assert answer.steps <= 4
