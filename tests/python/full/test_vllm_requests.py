"""What the gateway sends to an engine, validated by vLLM's own request classes."""

import pydantic
import pytest
from fleet import document, send, settings
from harness import testbed
from model_server import Reply, whole
from vllm.entrypoints.anthropic.protocol import AnthropicMessagesRequest
from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionRequest
from vllm.entrypoints.openai.responses.protocol import ResponsesRequest

CLASSES = {"chat/completions": ChatCompletionRequest, "messages": AnthropicMessagesRequest, "responses": ResponsesRequest}
NIXL = {"do_remote_prefill": True, "remote_block_ids": [[4, 9]], "remote_engine_id": "p"}


def user(**mark):
    return [{"role": "user", "content": [{"type": "text", "text": document()} | mark]}]


def requests():
    for ttl in ("45s", "5m", "30m", "1h", "12h", "24h"):
        control, breakpoint_ = {"type": "ephemeral", "ttl": ttl}, {"mode": "explicit", "ttl": ttl}
        for fields in ({"prompt_cache_options": {"ttl": ttl}}, {"prompt_cache_retention": ttl}, {"cache_control": control}):
            yield "responses", {"input": document()} | fields
            yield "chat/completions", {"messages": user()} | fields
            yield "messages", {"messages": user(), "max_tokens": 5} | fields
        yield "responses", {"input": user(type="input_text", prompt_cache_breakpoint=breakpoint_)}
        yield "chat/completions", {"messages": user(prompt_cache_breakpoint=breakpoint_)}
        yield "messages", {"messages": user(cache_control=control), "max_tokens": 0}
        yield "responses", {"input": document(), "stream": True, "prompt_cache_options": {"ttl": ttl, "prewarm": True}}


def validating(serve, **fields):
    def respond(body, _):
        try:
            CLASSES[server.path.removeprefix("/v1/")].model_validate(body)
        except pydantic.ValidationError as error:
            refusals.append(str(error))
            return Reply({"error": {"message": str(error)}}, 400)
        return Reply(whole({"content": "ok"}).body | fields)

    server, refusals = serve("m"), []
    server.play(respond)
    return server, refusals


@pytest.mark.parametrize("has_prefiller", [False, True])
def test_vllm_accepts_every_duration_and_both_ways_of_warming(binary, serve, has_prefiller):
    decoder, refused_by_decoder = validating(serve)
    prefiller, refused_by_prefiller = validating(serve, kv_transfer_params=NIXL)
    servers = {"d": decoder, "p": prefiller} if has_prefiller else {"d": decoder}
    with testbed.start_node(binary, settings(prefill=["p"], **servers)) as node:
        statuses = [send(node.http, "POST", f"/v1/{path}", {"model": "m"} | body)[0] for path, body in requests()]
    assert (refused_by_decoder, refused_by_prefiller, set(statuses)) == ([], [], {200})
    assert len(prefiller.bodies) == len(statuses) * has_prefiller
