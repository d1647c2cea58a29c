"""What the gateway sends to an engine, validated by vLLM's own request classes."""

import pytest
from engine_requests import assert_all_are_accepted, validating
from vllm.entrypoints.anthropic.protocol import AnthropicMessagesRequest
from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionRequest
from vllm.entrypoints.openai.responses.protocol import ResponsesRequest

CLASSES = {"chat/completions": ChatCompletionRequest, "messages": AnthropicMessagesRequest, "responses": ResponsesRequest}
NIXL = {"do_remote_prefill": True, "remote_block_ids": [[4, 9]], "remote_engine_id": "p"}


@pytest.mark.parametrize("has_prefiller", [False, True])
def test_vllm_accepts_every_duration_and_both_ways_of_warming(binary, serve, has_prefiller):
    prefiller = validating(serve("m"), CLASSES, kv_transfer_params=NIXL) if has_prefiller else None
    assert_all_are_accepted(binary, validating(serve("m"), CLASSES), prefiller)
