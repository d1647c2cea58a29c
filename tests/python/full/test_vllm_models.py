"""Each family of models gives the tokens of an engine without a connector, from a second engine that loads most of the prompt."""

import clientlib
import pytest
import vllmlib
from engine import Engine, generate, prompt, scheduler, write_model

# A block of every family ends one token before this does, so a wrong convolution state shows too.
PROMPT = prompt(1, 577)
FAMILIES = ["llama", "mistral", "gemma3_text", "gemma4_text", "gpt_oss", "qwen3_5_text", "qwen3_next", "granitemoehybrid", "lfm2"]
SETUPS = {"plain": {}, "parallel and asynchronous": {"tensor_parallel_size": 2, "async_scheduling": True}}


def options_of(family):
    return {"dtype": "bfloat16"} if family.startswith("qwen") else {}


def capacity(llm):
    config = scheduler(llm).kv_cache_config
    return config.num_blocks, [str(group.kv_cache_spec) for group in config.kv_cache_groups]


@pytest.mark.parametrize("setup", SETUPS)
@pytest.mark.parametrize("family", FAMILIES)
def test_a_second_engine_loads_the_prompt_and_gives_the_same_tokens(cluster, tmp_path, family, setup):
    model, options = write_model(family, tmp_path), options_of(family) | SETUPS[setup]
    with Engine(model, **options) as alone:
        expected, pages = alone.generate([PROMPT]), alone.run(capacity)
    for node, cached in zip(cluster.nodes, (0, 576), strict=False):
        with Engine(model, vllmlib.connector(clientlib.url(node), lookup_timeout=30), **options) as engine:
            result = engine.generate([PROMPT])
            assert (result.tokens, result.cached, engine.run(capacity)) == (expected.tokens, [cached], pages)


@pytest.mark.parametrize("family", ["mistral", "gemma4_text", "granitemoehybrid"])
def test_windows_and_states_are_stored_where_prompts_end_and_part(own_node, tmp_path, family):
    model, prompts = write_model(family, tmp_path), [prompt(1, 384) + prompt(seed, 193) for seed in (2, 3, 4)]
    with Engine(model) as alone:
        expected = [alone.generate([one], cache_salt=str(at)).tokens for at, one in enumerate(prompts)]
    with Engine(model, vllmlib.connector(clientlib.url(own_node), lookup_timeout=30)) as engine:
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
    for _ in range(2):
        with Engine(model, vllmlib.connector(clientlib.url(node), lookup_timeout=30), max_num_batched_tokens=1024) as engine:
            results += engine.run(pages_of_the_prompt)
    assert results[::2] == [[0], [576]] and any(results[1][0][0]) and results[1] == results[3]


def test_a_state_model_without_prefix_caching_is_refused_with_the_remedy(node, tmp_path):
    with pytest.raises(ValueError, match="--enable-prefix-caching"):
        Engine(write_model("lfm2", tmp_path), vllmlib.connector(clientlib.url(node)), enable_prefix_caching=False)
