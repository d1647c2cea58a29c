"""What the gateway sends to an engine, validated by SGLang's own request classes."""

import json

from engine_requests import assert_all_are_accepted, validating
from sglang.srt.entrypoints.anthropic.protocol import AnthropicMessagesRequest
from sglang.srt.entrypoints.openai.protocol import ChatCompletionRequest, ResponsesRequest

CLASSES = {"chat/completions": ChatCompletionRequest, "messages": AnthropicMessagesRequest, "responses": ResponsesRequest}


def sglang(serve, mode):
    server = serve("m", owned_by="sglang")
    info = {"dp_size": 1, "disaggregation_mode": mode, "disaggregation_bootstrap_port": 8998}
    server.pages["/server_info"] = lambda: json.dumps(info)
    return validating(server, CLASSES)


def test_sglang_accepts_every_duration_and_both_ways_of_warming(binary, serve):
    assert_all_are_accepted(binary, sglang(serve, "null"))


def test_both_halves_accept_them_with_the_fields_of_a_hand_over(binary, serve):
    decoder = sglang(serve, "decode")
    prefiller = sglang(serve, "prefill")
    assert_all_are_accepted(binary, decoder, prefiller)
    fields = {name for body in decoder.bodies for name in json.loads(body) if name.startswith(("bootstrap_", "disagg_"))}
    # The classes ignore a field that they do not know.
    assert fields and all(fields <= request.model_fields.keys() for request in CLASSES.values())
