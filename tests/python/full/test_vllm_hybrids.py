"""A second engine loads a conversation of a model with windows or states."""

import pytest
from engine import Engine, prompt, scheduler, write_model
from harness import testbed, vllm_servers
from small_models import options_of

PROMPT = prompt(1, 577)
WITH_WINDOWS = ["gemma3_text", "gemma4_text", "gpt_oss"]
WITH_STATES = ["qwen3_5_text", "qwen3_next", "granitemoehybrid", "lfm2"]


@pytest.mark.parametrize("family", WITH_WINDOWS + WITH_STATES)
def test_a_second_engine_loads_a_conversation_whose_turns_hit_in_the_first(own_node, tmp_path, family):
    model, connector = write_model(family, tmp_path), vllm_servers.connector(testbed.url(own_node), lookup_timeout=30)
    turns = [PROMPT[:length] for length in (97, 217, 337, 457, 577)]
    with Engine(model, connector, **options_of(family)) as first:
        cached = [first.generate([turn], tokens=2).cached[0] for turn in turns]
        # From its own cache, so that both engines compute the same tokens.
        expected, block = first.generate([PROMPT]), first.run(lambda llm: scheduler(llm).block_size)
    assert cached[-1] > 0
    with Engine(model, connector, **options_of(family)) as second:
        result = second.generate([PROMPT])
    assert (result.tokens, result.cached) == (expected.tokens, [576 // block * block])


@pytest.mark.parametrize("family", ["qwen3_5_text", "lfm2"])
def test_a_second_engine_resumes_inside_a_block(own_node, tmp_path, family):
    model, connector = write_model(family, tmp_path), vllm_servers.connector(testbed.url(own_node), lookup_timeout=30)
    options = options_of(family) | {"block_size": 128, "prefix_match_unit": 16}
    earlier = PROMPT[:433]
    with Engine(model, connector, **options) as first:
        first.generate([earlier], tokens=2)
        with Engine(model, connector, **options) as second:
            result = second.generate([PROMPT])
        # From its own cache, so that both engines compute the same tokens.
        expected, block = first.generate([PROMPT]), first.run(lambda llm: scheduler(llm).block_size)
    assert 432 % block and block < 432
    assert (result.tokens, result.cached) == (expected.tokens, [432])
