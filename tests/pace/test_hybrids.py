"""Models with recurrent states or windows: what is saved, how often, and that a request reads the right pages and states."""

import functools

import pytest
from harness import testbed

from pace import QWEN_3_5, Cache, Engine, WrongPagesError, tiers, workloads
from pace.contents import Sequence
from pace.hybrids import SHAPES, crowded_turns, hybrid_engine

TURNS = 5


def conversation(shape):
    """Each turn adds more than a block."""
    each = max(SHAPES[shape][1], 512) + 70
    return [workloads.tokens("a conversation", turn * each) for turn in range(1, TURNS + 1)]


@pytest.mark.parametrize("shape", SHAPES)
def test_another_engine_loads_a_conversation_whose_turns_hit_on_the_gpu(shape):
    scale, block, _ = SHAPES[shape]
    prompts = conversation(shape)
    with Cache(scale=scale) as cache:
        with hybrid_engine(cache, shape) as writer:
            writer.run(workloads.one_by_one, prompts, output_tokens=2)
        with hybrid_engine(cache, shape) as reader:
            (answer,), counts = reader.run(workloads.batch, [prompts[-1] + workloads.tokens("next turn", 10)], output_tokens=2)
    assert answer.loaded >= len(prompts[-1]) // block * block
    assert counts["checked_tokens"] >= answer.loaded


@pytest.mark.parametrize("path", [{}, {"transport": "tcp"}], ids=["ipc", "tcp"])
@pytest.mark.parametrize(("shape", "unit"), [("kimi-k3", 128), ("kimi-k3-context", 128), ("qwen3.5", 176)])
def test_a_turn_resumes_inside_a_block(shape, unit, path):
    scale, block, _ = SHAPES[shape]
    # The first three end in one block, and the last rewrites the end of the fourth.
    prompts = [workloads.tokens("a conversation", 2 * block + units * unit + 5) for units in (1, 2, 4, 15)]
    prompts.append(prompts[-1][: -2 * unit] + workloads.tokens("rewritten", block))
    resumed = []
    with Cache(scale=scale) as cache, hybrid_engine(cache, shape, arguments={"prefix_match_unit": unit}, options=path) as engine:
        for prompt in prompts:
            engine.forget()
            (answer,), counts = engine.run(workloads.batch, [prompt], output_tokens=2)
            assert counts["checked_tokens"] >= answer.loaded
            resumed.append(answer.loaded)
    assert resumed[:4] == [0, *(len(prompt) - 5 for prompt in prompts[:3])]
    assert resumed[4] >= resumed[3]


def count_unlike(sequence, rank):
    return rank._contents.count_wrong(sequence)


def tokens_unlike(core, prompt, other):
    """Runs a prompt. Returns its loaded tokens, and how many of another prompt's tokens have other K/V in its pages."""
    answer = core.add(prompt, 3)
    while answer.seconds is None:
        core.step()
    tables = core.vllm.scheduler.kv_cache_manager.get_block_ids(next(iter(core.unanswered)))
    core.drain()
    count = functools.partial(count_unlike, Sequence(other, tables, len(other), {}))
    return answer.loaded, max(core.vllm.model_executor._call_ranks(count))


@pytest.mark.parametrize("path", [{}, {"transport": "tcp"}], ids=["ipc", "tcp"])
@pytest.mark.parametrize(("shape", "unit"), [("kimi-k3", 128), ("kimi-k3-context", 128), ("qwen3.5", 176)])
def test_a_tail_has_nothing_of_the_tokens_after_it(shape, unit, path):
    scale, block, fields = SHAPES[shape]
    shared = workloads.tokens("shared", block + 2 * unit)
    private = workloads.tokens("private", 100)
    with Cache(scale=scale) as cache:
        with hybrid_engine(cache, shape, arguments={"prefix_match_unit": unit}, options=path) as writer:
            writer.run(workloads.batch, [shared + private])
        with hybrid_engine(cache, shape, arguments={"prefix_match_unit": unit}, options=path) as reader:
            (loaded, unlike), _ = reader.run(tokens_unlike, shared + workloads.tokens("own", 1), shared + private)
    assert (loaded, unlike) == (len(shared), len(private) // fields.get("context_ranks", 1))


@pytest.mark.parametrize("arguments", [{}, {"prefix_match_unit": 128}], ids=["blocks", "tails"])
def test_old_checkpoints_do_not_crowd_out_another_conversation(arguments):
    scale, block, _ = SHAPES["kimi-k3"]
    idle = workloads.tokens("an idle conversation", 3 * block + 200)
    busy = [workloads.tokens("a busy conversation", turn * block + 200) for turn in range(1, 8)]
    # Five checkpoints fit, and all pages.
    with Cache(gib=3, scale=scale) as cache, hybrid_engine(cache, "kimi-k3", arguments=arguments) as engine:
        engine.run(workloads.one_by_one, [idle, *busy])
        assert testbed.metric(cache.nodes[0], "ultrakv_blocks_evicted_total") > 0, "the node was full"
        engine.forget()
        loaded, _ = engine.run(workloads.one_by_one, [idle, busy[-1]])
    assert [tokens // block for tokens in loaded] == [3, 7]


@pytest.mark.parametrize("path", [{}, {"transport": "tcp"}], ids=["ipc", "tcp"])
@pytest.mark.parametrize("shape", ["kimi-k3", "qwen3.5", "gemma-4"])
def test_what_is_equal_on_several_ranks_is_stored_once(shape, path):
    scale, block, fields = SHAPES[shape]
    prompt = workloads.prompt(max(2048, 6 * block))
    with Cache(scale=scale) as cache, hybrid_engine(cache, shape, options=path) as engine:
        _, saved = engine.run(workloads.batch, [prompt])
        engine.forget()
        (answer,), _ = engine.run(workloads.batch, [prompt])
    assert answer.loaded == len(prompt) - 1
    needed = answer.loaded * fields["model"].token_bytes + fields["model"].checkpoint_bytes
    assert saved["save_bytes"] * scale == pytest.approx(needed, rel=0.01)


@pytest.mark.parametrize(
    ("shape", "gpu_tokens", "gib", "arguments"),
    [("qwen3.5", 32_000, 3, {}), ("qwen3.5", 32_000, 2, {"prefix_match_unit": 176}), ("gemma-4", 100_000, 8, {})],
    ids=["states", "states inside blocks", "windows"],
)
def test_a_crowd_beside_a_full_node_reads_the_right_pages_and_leaks_none(shape, gpu_tokens, gib, arguments):
    scale, block, _ = SHAPES[shape]
    with Cache(gib=gib, scale=scale) as cache, hybrid_engine(cache, shape, gpu_tokens, arguments=arguments) as engine:
        (aborts, preemptions), counts = engine.run(crowded_turns, 1, max(block, 512))
        assert aborts and preemptions and counts["hit_tokens"]
        assert testbed.metric(cache.nodes[0], "ultrakv_blocks_evicted_total") > 0, "the node was full"
        assert engine.run(tiers.leaked_pages)[0] == 0


def spoil_states(core):
    """Flips a bit of the first layer's state in each page that holds one. Other groups' pages share that memory."""
    manager = core.vllm.scheduler.kv_cache_manager
    layer = core.vllm.model_executor._own_rank._contents._layers[0]
    for page in manager.block_pool.blocks:
        if page.block_hash and int.from_bytes(page.block_hash[-4:]) == layer._group:
            layer.array[page.block_id, 0, 0, 0] ^= 1


def test_the_check_notices_a_wrong_state():
    prompt = workloads.prompt(QWEN_3_5.page_tokens(1))
    with Cache(nodes=0, scale=256) as cache, Engine(cache, model=QWEN_3_5, connector=None, checks_pages=True) as engine:
        engine.run(workloads.batch, [prompt])
        engine.run(spoil_states)
        with pytest.raises(WrongPagesError):
            engine.run(workloads.batch, [prompt])


def capacity(core):
    return core.vllm.vllm_config.cache_config.kv_cache_size_tokens


@pytest.mark.parametrize("shape", ["gemma-3", "gemma-4", "deepseek-v4"])
def test_the_connector_takes_nothing_from_vllms_cache(shape):
    with Cache(scale=SHAPES[shape][0]) as cache:
        sizes = []
        for connector in ({"connector": None}, {}):
            with hybrid_engine(cache, shape, ranks=1, **connector) as engine:
                sizes.append(engine.run(capacity)[0])
    assert sizes[1] >= sizes[0] > 0
