"""A model with states in SGLang's real server."""

import pytest
from harness import sglang_servers, testbed
from small_models import write_model

# Without its GPU kernels, SGLang keeps states only beside pages of one token.
FLAGS = "--page-size 1 --max-mamba-cache-size 64"
TURNS = 4
# SGLang loads no less than 256 tokens.
MESSAGE_TOKENS = 70


@pytest.mark.parametrize("ranks", [1, 2])
def test_a_conversation_whose_turns_hit_in_sglang_is_stored_once_and_loads(own_node, tmp_path, ranks):
    model = write_model("lfm2", tmp_path / "model", num_key_value_heads=1)
    history = []
    with sglang_servers.serve(tmp_path, model, sglang_servers.ultrakv(own_node), ranks, FLAGS) as server:
        for turn in range(TURNS):
            prompt = history + sglang_servers.tokens(turn, MESSAGE_TOKENS)
            answer = server.generate(prompt)
            assert (answer.cached, answer.loaded) == (max(0, len(history) - 1), 0)
            history = prompt + answer.tokens
        last = history + sglang_servers.tokens("last", 2)
        expected = server.generate(last)
        server.forget()
        again = server.generate(last)
    assert (again.loaded, again.tokens) == (len(history) - 1, expected.tokens)
    # Only a page counts tokens, and the ranks have equal ones.
    computed = len(last) + len(expected.tokens) - 1
    testbed.wait_until(lambda: testbed.metric(own_node, "ultrakv_tokens_used") >= again.loaded, "the node's gauge")
    assert testbed.metric(own_node, "ultrakv_tokens_used") <= computed
