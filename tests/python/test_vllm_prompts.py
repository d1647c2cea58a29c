"""The vLLM connector keeps prompts."""

import json

import fake_vllm
import pytest
from fake_vllm import Engine
from harness import testbed
from harness.testbed import chain
from test_vllm_connector import BY_LAYER, matched, new_request


@pytest.mark.parametrize(
    ("parameters", "outcome", "tokens"),
    [
        ({"ultrakv_keep": 60}, "kept; tokens=24; ttl=60", [24]),
        ({"ultrakv_keep": 60, "ultrakv_keep_tokens": -14}, "kept; tokens=12; ttl=60", [12]),
        ({"ultrakv_keep": 60, "ultrakv_save": False}, "refused; reason=retention_not_cached", []),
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
    assert listed["bytes"].get("default", 0) == sum(tokens) // 4 * 2 * 1024
