"""Requests that only warm the cache, and durations that an engine would refuse. full/test_vllm_requests.py has vLLM's own validation."""

import json

import pytest
from fleet import client_of, send, settings
from harness import testbed
from model_server import Reply

USAGE = {"input_tokens": 900, "output_tokens": 1}
MESSAGE = {"id": "m1", "type": "message", "role": "assistant", "content": [{"type": "text", "text": "Y"}], "usage": USAGE}
RESPONSE = {"id": "r1", "object": "response", "status": "incomplete", "output": [MESSAGE], "usage": USAGE | {"total_tokens": 901}}


@pytest.fixture
def gateway(binary, serve):
    engine = serve("m")
    engine.play(lambda body, _: Reply(MESSAGE if "messages" in body else RESPONSE))
    with testbed.start_node(binary, settings(a=engine)) as node:
        yield node, engine


def test_a_prewarm_costs_one_token_and_returns_none(gateway):
    node, engine = gateway
    request = {"model": "m", "input": "hi", "max_output_tokens": 400, "extra_body": {"prompt_cache_options": {"prewarm": True}}}
    whole = client_of(node).responses.create(**request)
    *_, last = client_of(node).responses.create(**request, stream=True)
    assert last.type == "response.completed"
    for response in (whole, last.response):
        assert (response.status, response.output, response.usage.output_tokens, response.usage.total_tokens) == ("completed", [], 0, 900)
    sent = [(body["max_output_tokens"], body["store"], "stream" in body) for body in map(json.loads, engine.bodies)]
    assert sent == [(1, False, False)] * 2


def test_a_message_without_tokens_warms_the_cache(gateway):
    node, engine = gateway
    request = {"model": "m", "messages": [{"role": "user", "content": "hi"}], "max_tokens": 0}
    message = json.loads(send(node.http, "POST", "/v1/messages", request)[1])
    assert (message["content"], message["stop_reason"], message["usage"]) == ([], "max_tokens", {"input_tokens": 900, "output_tokens": 0})
    lines = send(node.http, "POST", "/v1/messages", request | {"stream": True})[1].splitlines()
    events = [json.loads(line.removeprefix("data: ")) for line in lines if line.startswith("data: ")]
    assert ([event["type"] for event in events], events[0]["message"]) == (["message_start", "message_delta", "message_stop"], message)
    assert [json.loads(body)["max_tokens"] for body in engine.bodies] == [1, 1]


@pytest.mark.parametrize(
    ("fields", "passed_on"),
    [
        ({"prompt_cache_options": {"ttl": "12h", "mode": "explicit"}}, {"prompt_cache_options": {"mode": "explicit"}}),
        ({"prompt_cache_options": {"prewarm": False}}, {"prompt_cache_options": {"prewarm": False}}),
        ({"prompt_cache_retention": "2h"}, {}),
        ({"prompt_cache_retention": "24h"}, {"prompt_cache_retention": "24h"}),
        ({"prompt_cache_retention": "in_memory"}, {"prompt_cache_retention": "in_memory"}),
    ],
)
def test_an_engine_gets_no_duration_that_it_would_refuse(gateway, fields, passed_on):
    node, engine = gateway
    status, text = send(node.http, "POST", "/v1/responses", {"input": "hi"} | fields)
    assert (status, json.loads(text)["output"]) == (200, [MESSAGE])
    assert {name: value for name, value in json.loads(engine.bodies[0]).items() if name.startswith("prompt_cache")} == passed_on


@pytest.mark.parametrize(("owner", "parameters"), [("vllm", {"ultrakv_save": False}), ("another", None)])
def test_without_salts_vllm_is_asked_to_save_no_prompt_that_must_stay_in_memory(binary, serve, owner, parameters):
    engine = serve("m", owned_by=owner)
    unsalted = settings(a=engine)
    unsalted["model"]["server_salt"] = False
    with testbed.start_node(binary, unsalted) as node:
        body = {"messages": [{"role": "user", "content": "hi"}], "prompt_cache_retention": "in_memory"}
        assert send(node.http, "POST", "/v1/chat/completions", body)[0] == 200
    assert json.loads(engine.bodies[0]).get("kv_transfer_params") == parameters


def test_a_thinking_budget_does_not_exceed_the_one_token(gateway):
    node, engine = gateway
    body = {"messages": [{"role": "user", "content": "hi"}], "max_tokens": 0, "thinking": {"type": "enabled", "budget_tokens": 2048}}
    assert send(node.http, "POST", "/v1/messages", body)[0] == 200
    assert json.loads(engine.bodies[0])["thinking"] == {"type": "adaptive"}
