"""What an engine reports that the cache saves it, and what an erasure leaves in vLLM's own cache."""

import contextlib
import queue
import random
import threading
from types import SimpleNamespace

import pytest
from harness import prompts, testbed

from pace import Cache, Engine, workloads
from pace.hybrids import SHAPES, hybrid_engine


def turns(seed):
    """The turns of four chats, which grow to about 40 000 tokens."""
    draw = random.Random(seed)
    for chat in range(4):
        history = []
        for turn in range(5):
            history = history + workloads.tokens(f"{chat} {turn}", draw.randrange(2_000, 14_000))
            yield history


def chat_without_own_cache(core):
    """Each turn comes to an engine that has lost the earlier ones."""
    for prompt in turns(1):
        core.add(prompt, 8)
        core.forget()


@pytest.mark.parametrize("shape", ["llama", "kimi-k3", "qwen3.5", "gemma-3"])
def test_the_seconds_saved_are_near_the_prefill_time_that_a_run_without_the_connector_adds(shape):
    scale, _, fields = SHAPES.get(shape, (128, 16, {}))
    seconds = []
    with Cache(gib=256, scale=scale) as cache:
        for connector in {"connector": None}, {}:
            with Engine(cache, **fields | connector) as engine:
                _, counts = engine.run(chat_without_own_cache)
            seconds.append(counts["model_seconds"] * fields.get("ranks", 1))
        (reported,) = prompts.overview(cache.nodes[0])["models"]
    print(f"{shape}: reported {reported['saved_gpu_seconds']:.1f} s, added {seconds[0] - seconds[1]:.1f} s")
    assert reported["hit_tokens"] == counts["hit_tokens"] > 0
    assert reported["saved_gpu_seconds"] == pytest.approx(seconds[0] - seconds[1], rel=0.25)


def cached_pages(core):
    return {block.block_id for block in core.vllm.scheduler.kv_cache_manager.block_pool.blocks if block.block_hash is not None}


def erase_during_a_request(core, address, block):
    """Returns the erasure's report, and the cached pages before the user's first request and after their last."""
    core.add(workloads.tokens("kept", 2 * block + 600), 2, cache_salt="bob")
    core.drain()
    before = cached_pages(core)
    prompt = workloads.tokens("erased", 2 * block + 600)
    core.add(prompt, 2, cache_salt="ann")
    core.drain()
    assert cached_pages(core) > before
    core.add(prompt + workloads.tokens("next turn", 3 * block + 600), 200, cache_salt="ann")
    core.step()
    reports = []
    erasure = threading.Thread(target=lambda: reports.append(prompts.erase(SimpleNamespace(http=address), "ann")))
    erasure.start()
    while erasure.is_alive():
        with contextlib.suppress(queue.Empty):
            core.vllm._handle_client_request(*core.vllm.input_queue.get(timeout=0.01))
    assert core.unanswered
    core.drain()
    return reports[0], before, cached_pages(core)


@pytest.mark.parametrize(("shape", "unit"), [*((shape, None) for shape in SHAPES), ("kimi-k3", 128)])
def test_an_erasure_leaves_no_page_or_state_of_the_user(shape, unit):
    scale, block, _ = SHAPES[shape]
    with Cache(scale=scale) as cache, hybrid_engine(cache, shape, arguments={"prefix_match_unit": unit}) as engine:
        testbed.wait_until(lambda: prompts.overview(cache.nodes[0])["engines"], "the engine's report")
        (report, before, after), _ = engine.run(erase_during_a_request, cache.nodes[0].http, block)
    assert report["confirmed_engines"] == 1
    assert after == before != set()
