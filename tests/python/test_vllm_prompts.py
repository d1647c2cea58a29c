"""The vLLM connector keeps prompts, and withdraws the KV events of blocks that are gone."""

import json
from types import SimpleNamespace as Object

import fake_vllm
import pytest
from fake_vllm import Engine
from harness import prompts, testbed
from harness.testbed import chain, wait_until
from test_vllm_connector import BY_LAYER, compute, matched, new_request
from ultrakv.vllm import _events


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


def test_an_erased_users_blocks_are_missed_and_announced_as_removed(own_node, monkeypatch):
    def stored_events(parts, manager, request, start, end):
        yield Object(group_idx=0, block_size=4, block_hashes=request.block_hashes[start:end])

    monkeypatch.setattr(_events, "_stored_events", stored_events)
    monkeypatch.setattr(_events.kv_events, "BlockRemoved", Object)
    keys = {user: chain(3) for user in ("ann", "bob")}
    with Engine(testbed.url(own_node), BY_LAYER) as engine:
        engine.scheduler._scheduler._has_events = True
        for user in keys:
            compute(engine, keys[user], cache_salt=user)
        assert [event.block_hashes for event in engine.scheduler.take_events()] == list(keys.values())
        prompts.send(own_node, {"cache_salt": "ann"}, "/api/v1/kv-cache/erase")
        assert [event.block_hashes for event in wait_until(engine.scheduler.take_events, "the removal")] == [keys["ann"][::-1]]
        assert [matched(engine, new_request(keys[user], cache_salt=user)) for user in keys] == [0, 12]
