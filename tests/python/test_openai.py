"""The OpenAI API with real clients: in front of a model server, and with the embedded engine."""

import json
import socket
import time
import urllib.error
import urllib.request
import uuid
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier, Event
from types import SimpleNamespace

import openai
import pytest
from harness import testbed
from langchain_openai import ChatOpenAI, OpenAI
from model_server import SNAPSHOT, USAGE, ModelServer, Reply, chunk, stream, whole

# Longer than the timeout of the test and the grace that a connection gets after it.
FLOW_SECONDS = 10
SERVICES = ["bul", "business_agents", "content_redundancy", "export_ia", "gamma_app", "integration_system"]
CALL = {"id": "call_7", "type": "function", "function": {"name": "forecast", "arguments": '{"city": "Lima"}'}}
TOOL = {"type": "function", "function": {"name": "forecast", "description": "Weather.", "parameters": {"type": "object", "properties": {}}}}


@pytest.fixture(scope="module")
def server():
    with ModelServer("m", root=SNAPSHOT) as server:
        yield server
        server.shutdown()


def start_proxy(binary, server, timeout="30s", **settings):
    settings |= {"outbound": {"targets": {"up": {"url": server.url, "timeout": timeout}}}, "model": {"name": "m", "servers": ["up"]}}
    return testbed.start_node(binary, settings)


@pytest.fixture(scope="module")
def proxy(binary, server):
    with start_proxy(binary, server) as node:
        yield node


def base_url(node):
    return testbed.url(node) + "/v1"


def client_of(node):
    return openai.OpenAI(base_url=base_url(node), api_key="none", max_retries=0)


def chat_of(node):
    """Sends one new conversation, as often as it is called."""
    client, messages = client_of(node), [{"role": "user", "content": str(uuid.uuid4())}]
    return lambda **options: client.chat.completions.create(**{"model": "m", "messages": messages} | options)


def post(node, path, body):
    request = urllib.request.Request(testbed.url(node) + path, body, {"content-type": "application/json"})
    try:
        with urllib.request.urlopen(request) as response:
            return response.status, json.load(response)
    except urllib.error.HTTPError as error:
        return error.code, json.load(error)


def text_of(chunks):
    return "".join(choice.delta.content or "" for part in chunks for choice in part.choices)


def test_a_request_arrives_as_it_was_sent(proxy, server):
    server.play(whole({"content": "ok"}))
    schema = '{"properties": {"z": {"maximum": 1.50}, "a": {"const": 123456789012345678901234567890}}}'
    messages = '[{"role": "developer", "content": [{"type": "image_url", "image_url": {"url": "data:,"}}]}]'
    body = f'{{"model": "m", "messages": {messages}, "response_format": {schema}, "min_p": 0.1, "temperature": 7}}'
    assert post(proxy, "/v1/chat/completions", body.encode())[0] == 200
    (sent,) = server.bodies
    assert schema.encode() in sent
    assert json.loads(sent) | {"cache_salt": None} == json.loads(body) | {"cache_salt": None}


def test_a_response_arrives_whole_and_is_cached_in_both_forms(proxy, server):
    logprobs = {"content": [{"token": "a", "logprob": -0.00012153837078204378, "bytes": [97], "top_logprobs": []}]}
    reply = whole({"content": None, "reasoning_content": "Look it up.", "tool_calls": [CALL]}, "tool_calls", logprobs=logprobs)
    server.play(reply)
    chat = chat_of(proxy)
    fresh, cached = (chat(tools=[TOOL], temperature=0).to_dict() for _ in range(2))
    assert fresh["choices"] == cached["choices"] == reply.body["choices"]
    assert fresh["usage"] == USAGE | {"prompt_tokens_details": {"cached_tokens": 0}}
    assert (fresh["id"], cached["usage"]["prompt_tokens_details"]["cached_tokens"]) == ("own", 11)
    content, end = (part.choices[0] for part in chat(tools=[TOOL], temperature=0, stream=True))
    assert content.delta.tool_calls[0].to_dict() == CALL | {"index": 0}
    assert (content.delta.reasoning_content, content.logprobs.to_dict(), end.finish_reason) == ("Look it up.", logprobs, "tool_calls")
    assert len(server.bodies) == 1
    chat(tools=[TOOL], temperature=0, extra_body={"unknown": 1})
    assert len(server.bodies) == 2


def test_a_streamed_response_is_cached_for_a_client_that_does_not_stream(proxy, server):
    server.play(stream({"role": "assistant", "reasoning": "H"}, {"reasoning": "m"}, {"content": "4"}, {"content": "2"}))
    chat = chat_of(proxy)
    chunks = list(chat(seed=1, stream=True))
    assert (len(chunks), text_of(chunks)) == (5, "42")
    assert chat(seed=1).choices[0].message.to_dict() == {"role": "assistant", "reasoning": "Hm", "content": "42"}
    assert list(chat(seed=1, stream=True, stream_options={"include_usage": True}))[-1].usage.total_tokens == 16
    assert len(server.bodies) == 1


@pytest.mark.parametrize(
    ("reason", "options"), [("abort", {"temperature": 0}), ("content_filter", {"seed": 1}), ("stop", {}), ("stop", {"seed": -1})]
)
def test_only_a_reproducible_response_with_a_normal_end_is_cached(proxy, server, reason, options):
    server.play(whole({"content": "Half"}, reason), whole({"content": "Whole"}))
    chat = chat_of(proxy)
    assert chat(**options).choices[0].finish_reason == reason
    assert chat(**options).choices[0].message.content == "Whole"


def test_the_process_route_completes_an_aborted_response(proxy, server):
    server.play(stream({"reasoning": "Hm"}, {"content": "Ha"}, reason="abort"), stream({"content": "Half"}, {"content": " and more"}))
    status, body = post(proxy, "/api/v1/kv-cache/process", b'{"text": "abort", "temperature": 0}')
    assert (status, body["result"]) == (200, "Half and more")


def test_a_broken_stream_continues_without_repeating_itself(proxy, server):
    first = {"role": "assistant", "content": "One, t"}
    server.play([chunk(first)], stream({"role": "assistant", "content": "One,"}, {"content": " two"}))
    assert text_of(chat_of(proxy)(temperature=0, stream=True)) == "One, two"
    server.play([chunk({"tool_calls": [CALL | {"index": 0}]})], stream({"content": "Other"}))
    with pytest.raises(openai.APIError):
        list(chat_of(proxy)(temperature=0, stream=True))
    assert len(server.bodies) == 1


@pytest.mark.parametrize("is_stream", [False, True])
@pytest.mark.parametrize("status", [400, 404, 422, 429])
def test_a_rejection_reaches_the_client(proxy, server, status, is_stream):
    error = {"message": "no", "type": "own_type", "param": "tools", "code": "own_code"}
    server.play(Reply({"error": error}, status, {"retry-after": "3"}))
    with pytest.raises(openai.APIStatusError) as raised:
        chat_of(proxy)(stream=is_stream)
    assert (raised.value.status_code, raised.value.body, raised.value.response.headers["retry-after"]) == (status, error, "3")
    assert len(server.bodies) == 1


def test_an_error_inside_a_stream_reaches_the_client(proxy, server):
    error = {"error": {"message": "too long", "code": 400}}
    server.play([error])
    with pytest.raises(openai.BadRequestError, match="too long"):
        chat_of(proxy)(stream=True)
    server.play([chunk({"content": "a"}), error])
    with pytest.raises(openai.APIError, match="too long"):
        list(chat_of(proxy)(stream=True))


@pytest.mark.parametrize(("models_status", "circuit"), [(200, "closed"), (404, "closed"), (500, "open")])
def test_failing_requests_open_the_circuit_only_if_the_server_fails_too(binary, server, models_status, circuit):
    server.play(Reply({"error": {"message": "roles must alternate"}}, 500), models_status=models_status)
    with start_proxy(binary, server) as node, ThreadPoolExecutor(8) as pool:
        errors = [call.exception() for call in [pool.submit(chat_of(node)) for _ in range(8)]]
        with urllib.request.urlopen(f"http://{node.admin}/v1/outbound") as response:
            (target,) = json.load(response)["targets"]
    assert target["circuit"] == circuit
    assert all(error.status_code in (500, 503) for error in errors)
    assert circuit == "open" or all("roles must alternate" in str(error) for error in errors)


def test_a_slow_response_is_awaited_and_a_hung_one_is_retried(binary, server):
    probed, ended = Event(), Event()

    def after(event, text):
        event.wait(60)
        yield from stream({"content": text})

    def canary():
        probed.set()
        yield from stream({"content": "."})

    with start_proxy(binary, server, timeout="4s") as node:
        server.play(after(probed, "slow"), canary())
        assert chat_of(node)().choices[0].message.content == "slow"
        server.play(after(ended, "hung"), after(ended, "."), whole({"content": "retried"}))
        assert chat_of(node)().choices[0].message.content == "retried"
        ended.set()
    assert json.loads(server.bodies[1])["max_tokens"] == 1


def test_many_generations_run_at_once(proxy, server):
    barrier = Barrier(24, timeout=60)

    def together():
        barrier.wait()
        yield from stream({"content": "ok"})

    server.play(*(together() for _ in range(barrier.parties)))
    with ThreadPoolExecutor(barrier.parties) as pool:
        assert set(pool.map(lambda _: text_of(chat_of(proxy)(stream=True)), range(barrier.parties))) == {"ok"}


def test_a_flowing_stream_outlives_the_default_timeout_but_not_the_clients(binary, server):
    def flowing(seconds):
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            yield chunk({"content": "x"})
            time.sleep(0.05)  # The pace of the model.
        yield from stream({"content": "!"})

    with start_proxy(binary, server, limits={"request_timeout": "3s"}) as node:
        server.play(flowing(FLOW_SECONDS), flowing(FLOW_SECONDS))
        assert text_of(chat_of(node)(stream=True)).endswith("x!")
        with pytest.raises(openai.APIError, match="time"):
            list(chat_of(node)(stream=True, extra_headers={"x-request-timeout": "1"}))


def test_a_server_that_names_no_label_is_constrained_to_the_labels(binary, server):
    services = {name: {"port": 0} for name in SERVICES}
    with start_proxy(binary, server, service_doors={"open": True}, services=services) as node:

        def sentiment(*replies):
            server.play(*replies)
            detector = SimpleNamespace(http=node.doors["content_redundancy"])
            return post(detector, "/ai/sentiment", json.dumps({"content": str(uuid.uuid4())}).encode())

        status, body = sentiment(stream({"content": "Positive."}))
        assert (status, body["data"]["sentiment"], body["data"]["confidence"], len(server.bodies)) == (200, "positive", None, 1)
        status, body = sentiment(stream({"content": "Hard to say."}), whole({"content": '{"label": "negative"}'}))
        assert (status, body["data"]["sentiment"]) == (200, "negative")
        schema = json.loads(server.bodies[1])["response_format"]["json_schema"]["schema"]
        assert schema["properties"]["label"]["enum"] == ["negative", "neutral", "positive"]
        for second in (whole({"content": "Hard to say."}), Reply({"error": {"message": "unknown response_format"}}, 400)):
            status, body = sentiment(stream({"content": "Hard to say."}), second)
            assert (status, body["code"]) == (501, "label_not_recognized")


def test_langchain_calls_a_tool(proxy, server):
    server.play(stream({"role": "assistant", "tool_calls": [CALL | {"index": 0}]}, reason="tool_calls"), whole({"content": "Sunny."}))
    model = ChatOpenAI(base_url=base_url(proxy), api_key="none", model="m", max_retries=0).bind_tools([TOOL])
    first, *rest = model.stream("Weather?")
    call = sum(rest, first)
    assert [(it["name"], it["args"]) for it in call.tool_calls] == [("forecast", {"city": "Lima"})]
    assert model.invoke([("user", "Weather?"), call, {"role": "tool", "tool_call_id": "call_7", "content": "25"}]).content == "Sunny."
    assert json.loads(server.bodies[1])["messages"][2] == {"role": "tool", "tool_call_id": "call_7", "content": "25"}


def test_the_embedded_engine_takes_a_list_of_prompts(node):
    client, prompts = client_of(node), ["It is a truth", "My dear"]
    options = {"model": client.models.list().data[0].id, "temperature": 0, "max_tokens": 6}
    alone = [client.completions.create(prompt=prompt, **options).choices[0].text for prompt in prompts]
    assert alone[0] != alone[1]
    assert OpenAI(base_url=base_url(node), api_key="none", **options).batch(prompts) == alone
    *chunks, last = client.completions.create(prompt=prompts, stream=True, stream_options={"include_usage": True}, **options)
    assert ["".join(part.choices[0].text for part in chunks if part.choices[0].index == index) for index in range(2)] == alone
    assert last.usage.completion_tokens == 12


def test_the_embedded_engine_applies_filters_and_ignores_labels(node):
    client = client_of(node)
    options = {"model": client.models.list().data[0].id, "prompt": "She was", "temperature": 0, "max_tokens": 48}

    def complete(**more):
        return client.completions.create(**options | more).choices[0].text

    greedy = complete()
    assert complete(temperature=2, extra_body={"top_k": 1}) == greedy
    assert complete(extra_body={"prompt_cache_key": "thread", "metadata": {"a": "b"}, "store": True}) == greedy
    assert len(set(complete(frequency_penalty=2))) > len(set(greedy))
    assert complete(presence_penalty=2) != greedy


def test_a_body_with_too_many_parts_is_refused_before_it_has_arrived(node):
    with socket.create_connection(testbed.address(node), timeout=60) as connection:
        head = (
            f"POST /v1/chat/completions HTTP/1.1\r\nhost: {node.http}\r\ncontent-type: application/json\r\ncontent-length: 30000000\r\n\r\n"
        )
        connection.sendall(head.encode() + b'{"messages": [' + b"{}," * 100_001)
        assert connection.recv(12) == b"HTTP/1.1 400"
