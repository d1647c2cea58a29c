"""Each family of models gives the tokens of an engine without a connector, from a second engine that loads most of the prompt."""

from concurrent.futures import wait

import pytest
from engine import Engine, generate, prompt, scheduler, write_model
from harness import testbed, vllm_servers
from small_models import options_of, write_eagle

# A block of up to 64 tokens ends one token before this does, so a wrong convolution state shows too.
PROMPT = prompt(1, 577)
FAMILIES = ["llama", "mistral", "gemma3_text", "gemma4_text", "gpt_oss", "qwen3_5_text", "qwen3_next", "granitemoehybrid", "lfm2"]
SETUPS = {"plain": {}, "parallel and asynchronous": {"tensor_parallel_size": 2, "async_scheduling": True}}
# Where Triton's interpreter copies the Mamba states (see vllm_on_cpu.py), each token takes half a second.
CONVERSATIONS_SECONDS_MAX = 1800


def release(_):
    import vllm

    return vllm.__version_tuple__[:2]


def await_transfers(_):
    from vllm.distributed.kv_transfer import get_kv_transfer_group

    wait(get_kv_transfer_group()._worker.pending())


def capacity(llm):
    config = scheduler(llm).kv_cache_config
    return config.num_blocks, [str(group) for group in config.kv_cache_groups]


@pytest.mark.parametrize("setup", SETUPS)
@pytest.mark.parametrize("family", FAMILIES)
def test_a_second_engine_loads_the_prompt_and_gives_the_same_tokens(cluster, tmp_path, family, setup):
    model, options = write_model(family, tmp_path), options_of(family) | SETUPS[setup]
    with Engine(model, **options) as alone:
        expected, pages, block = alone.generate([PROMPT]), alone.run(capacity), alone.run(lambda llm: scheduler(llm).block_size)
    for node, cached in zip(cluster.nodes, (0, 576 // block * block), strict=False):
        # Without the salt, an engine would load what the other set-up has stored.
        with Engine(model, vllm_servers.connector(testbed.url(node), lookup_timeout=30, salt=setup), **options) as engine:
            result = engine.generate([PROMPT])
            assert (result.tokens, result.cached, engine.run(capacity)) == (expected.tokens, [cached], pages)


def test_an_engine_in_its_callers_process_saves_without_a_further_step(own_node, tmp_path):
    model, connector = write_model("llama", tmp_path), vllm_servers.connector(testbed.url(own_node), lookup_timeout=30)
    with Engine(model, connector) as first, Engine(model, connector) as second:
        first.generate([PROMPT], tokens=1, drain=False)
        first.run(await_transfers)
        assert second.generate([PROMPT]).cached == [576]


@pytest.mark.parametrize("family", ["mistral", "gemma4_text", "granitemoehybrid"])
def test_windows_and_states_are_stored_where_prompts_end_and_diverge(own_node, tmp_path, family):
    model, prompts = write_model(family, tmp_path), [prompt(1, 384) + prompt(seed, 193) for seed in (2, 3, 4)]
    with Engine(model) as alone:
        expected = [alone.generate([one], cache_salt=str(at)).tokens for at, one in enumerate(prompts)]
    with Engine(model, vllm_servers.connector(testbed.url(own_node), lookup_timeout=30)) as engine:
        for one, tokens, cached in zip(prompts, expected, (0, 0, 384), strict=True):
            engine.reset()
            result = engine.generate([one])
            assert (result.tokens, result.cached) == (tokens, [cached])
        # vLLM's own cache has the shared part, and the cluster the rest.
        result = engine.generate(prompts[:1])
        assert (result.tokens, result.cached) == (expected[0], [576])
        # What only vLLM's own cache has is stored again.
        assert own_node.post("/api/v1/kv-cache/clear", {})[0] == 200
        engine.generate(prompts[:1])
        engine.reset()
        result = engine.generate(prompts[:1])
        assert (result.tokens, result.cached) == (expected[0], [576])


def test_latent_pages_arrive_with_the_same_bytes(node, tmp_path):
    """vLLM's CPU kernel for MLA does not repeat its own tokens."""

    def pages_of_the_prompt(llm):
        connector, tables = scheduler(llm).connector, []
        finished = connector.request_finished_all_groups
        connector.request_finished_all_groups = lambda request, pages: tables.extend(pages) or finished(request, pages)
        cached = generate(llm, [PROMPT], tokens=1).cached
        pages = tables[0][: 576 // scheduler(llm).block_size]
        return cached, llm.collective_rpc(lambda worker: [layer[pages].numpy().tobytes() for layer in worker.model_runner.kv_caches])

    model, results = write_model("deepseek_v3", tmp_path), []
    connector = vllm_servers.connector(testbed.url(node), lookup_timeout=30)
    for _ in range(2):
        # On a processor with AMX, the default backend refuses float32.
        with Engine(model, connector, max_num_batched_tokens=1024, attention_backend="CPU_MLA") as engine:
            results += engine.run(pages_of_the_prompt)
    assert results[::2] == [[0], [576]] and any(results[1][0][0]) and results[1] == results[3]


def test_a_state_model_without_prefix_caching_is_refused_with_the_remedy(node, tmp_path):
    with pytest.raises(ValueError, match="--enable-prefix-caching"):
        Engine(write_model("lfm2", tmp_path), vllm_servers.connector(testbed.url(node)), enable_prefix_caching=False)


@pytest.mark.parametrize(("family", "pages"), [("gemma3_text", 48), ("granitemoehybrid", 13)])
def test_conversations_that_are_preempted_keep_their_tokens(own_node, tmp_path, family, pages):
    def converse(llm):
        prompts, cached = [prompt(1, 130) + prompt(seed, 10 * seed) for seed in range(2, 8)], 0
        for turn in range(3):
            assert llm.reset_prefix_cache()
            result = generate(llm, prompts, tokens=70)
            prompts, cached = [old + new + prompt(turn, 9) for old, new in zip(prompts, result.tokens, strict=True)], min(result.cached)
        return prompts, cached, next(metric.value for metric in llm.get_metrics() if metric.name == "vllm:num_preemptions")

    model, options = write_model(family, tmp_path), {"max_model_len": 448, "max_num_batched_tokens": 64, "disable_log_stats": False}
    with Engine(model, **options) as alone:
        expected, *_ = alone.run(converse, CONVERSATIONS_SECONDS_MAX)
    connector = vllm_servers.connector(testbed.url(own_node), lookup_timeout=30)
    with Engine(model, connector, num_gpu_blocks_override=pages, async_scheduling=True, **options) as engine:
        texts, cached, preemptions = engine.run(converse, CONVERSATIONS_SECONDS_MAX)
    assert texts == expected
    assert cached >= 192 and preemptions > 0


@pytest.mark.parametrize("setup", ["eagle", "pipeline"])
def test_with_a_draft_model_or_a_pipeline(node, tmp_path, setup):
    model, options, hit = write_model("gemma3_text" if setup == "pipeline" else "llama", tmp_path / "model"), {}, 576
    with Engine(model) as alone:
        expected = alone.generate([PROMPT]).tokens
        if setup == "eagle":
            alone.run(lambda _: write_eagle(model, tmp_path / "draft"))
            options["speculative_config"] = {"method": "eagle", "model": str(tmp_path / "draft"), "num_speculative_tokens": 2}
            # Before 0.34 the last block is recomputed.
            hit = 544 if alone.run(release) < (0, 34) else 576
        else:
            options["pipeline_parallel_size"] = 2
    for cached in (0, hit):
        with Engine(model, vllm_servers.connector(testbed.url(node), lookup_timeout=30), **options) as engine:
            if setup == "pipeline":  # A later stage allocates its input during the warm-up, which an eager CPU engine skips.
                engine.run(lambda llm: llm.collective_rpc(lambda worker: worker.model_runner.profile_run()))
            result = engine.generate([PROMPT])
            assert (result.tokens, result.cached) == (expected, [cached])
