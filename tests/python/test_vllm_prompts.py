"""The vLLM connector keeps prompts."""

import json

import conversations
import fake_vllm
import pytest
from fake_vllm import Engine
from harness import prompts, testbed
from harness.testbed import chain
from test_vllm_connector import BY_LAYER, matched, new_request


@pytest.mark.parametrize(
    ("parameters", "outcome", "tokens"),
    [
        ({"ultrakv_keep": 60}, "kept; tokens=24; ttl=60", [24]),
        ({"ultrakv_keep": 60, "ultrakv_keep_tokens": -14}, "kept; tokens=12; ttl=60", [12]),
        ({"ultrakv_keep": 60, "ultrakv_save": False}, "refused; reason=retention_not_cached", []),
        ({"ultrakv_keep": 60, "ultrakv_keep_marks": [[60, 2, 7], [30, 0, None]]}, "kept; tokens=24; ttl=30", [8, 24]),
        ({"ultrakv_keep": 60, "ultrakv_keep_marks": [[60, "all"]]}, "refused; reason=retention_invalid", []),
        ({"ultrakv_keep": "1h"}, "refused; reason=retention_invalid", []),
    ],
)
def test_the_parts_of_all_ranks_are_kept_as_one_prompt(own_node, parameters, outcome, tokens):
    with Engine(testbed.url(own_node), BY_LAYER, ranks=2) as engine:
        request, pages = new_request(chain(6), kv_transfer_params=parameters), list(range(1, 8))
        assert matched(engine, request) == 0
        engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks(pages), 0)
        engine.step({request.request_id: (request.num_tokens, pages)})
        engine.scheduler._scheduler.state(request).retention.result(60)
        assert engine.scheduler.request_finished(request, pages) == (False, {"ultrakv_retention": outcome})
    listed = json.loads(own_node.get("/v1/prompts", "admin")[1])
    assert [row["tokens"] for row in listed["prompts"]] == tokens
    assert listed["bytes"].get("default", 0) == max(tokens, default=0) // 4 * 2 * 1024


def test_the_outcome_is_known_before_the_prompt_is_computed(binary, own_node):
    prompts.command(binary, own_node, "quota", "set", "default", "--pinned-bytes", "9KiB").check_returncode()
    with Engine(testbed.url(own_node), BY_LAYER, ranks=2) as engine:
        request = new_request(chain(6), kv_transfer_params={"ultrakv_keep": 60})
        pages = list(range(1, 8))
        assert matched(engine, request) == 0
        state = engine.scheduler._scheduler.state(request)
        assert str(state.reservation.result(60)) == "kept; tokens=16; ttl=60; limit=retention_quota"
        engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks(pages), 0)
        engine.step({request.request_id: (request.num_tokens, pages)})
        assert state.retention.result(60) == state.reservation.result()


def test_tokens_in_the_engines_own_cache_are_not_missed(own_node):
    with Engine(testbed.url(own_node), conversations.GEOMETRY) as engine:
        conversations.run_turn(engine, conversations.Conversation().extended(40), local_blocks=30)
        testbed.wait_until(lambda: prompts.missed(own_node) == {"never_seen": 10 * 16 + 1}, "the computed tokens")
