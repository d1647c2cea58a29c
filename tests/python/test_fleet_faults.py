"""A gateway in front of servers that are broken, slow, full, too short or replaced, and what passes through it."""

import itertools
import json
import re
import ssl
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import openai
import pytest
from fleet import admin, client_of, document, route, send, server_of, settings, vllm_metrics
from harness import testbed
from harness.testbed import wait_until
from model_server import SNAPSHOT, Reply, chunk, compact, stream, whole

ERROR = Reply({"error": {"message": "the engine is dead"}}, 500)


def start(binary, servers, **each):
    """`each` has settings of every target."""
    config = settings(**servers)
    for target in config["outbound"]["targets"].values():
        target |= each
    return testbed.start_node(binary, config)


def chat(node, content="hello", **options):
    """The text, and the response's cache header."""
    create = client_of(node).chat.completions.with_raw_response.create
    raw = create(model="m", messages=[{"role": "user", "content": content}], temperature=0, **options)
    return raw.parse().choices[0].message.content, raw.headers.get("x-ultrakv-cache")


class Held:
    """A stream that stops after its first events until `released` is set."""

    def __init__(self, first, rest, released=None):
        self.first, self.rest, self.begun, self.released = first, rest, Event(), released or Event()

    def __iter__(self):
        yield from self.first
        self.begun.set()
        self.released.wait(120)
        yield from self.rest


@pytest.mark.parametrize("fault", [ERROR, [chunk({"role": "assistant"})]])
def test_a_failing_server_costs_no_request_and_returns_through_a_trial(binary, serve, fault):
    servers = {"a": serve("m"), "b": serve("m")}
    servers["b"].play(fault)
    with start(binary, servers) as node:
        wait_until(lambda: server_of(node, document()) == "a" and admin(node)["b"]["state"] == "down", "the ejection")
        servers["b"].play(whole({"content": "ok"}))
        wait_until(lambda: server_of(node, document()) == "b", "a trial")
        assert admin(node)["b"]["state"] == "up"


def test_a_request_that_fails_everywhere_reaches_three_servers_and_ejects_none(binary, serve):
    servers = {f"s{number}": serve("m") for number in range(6)}
    for server in servers.values():
        server.play(ERROR)
    with start(binary, servers) as node:
        for count in range(1, 6):
            with pytest.raises(openai.InternalServerError, match="engine is dead"):
                route(node, "poison")
            assert sum(len(server.bodies) for server in servers.values()) == 3 * count
        assert {server["state"] for server in admin(node).values()} == {"up"}


@pytest.mark.parametrize(
    ("path", "first", "rest"),
    [
        ("/v1/chat/completions", chunk({"role": "assistant"}), stream({"content": "ok"})),
        ("/v1/messages", {"type": "message_start"}, [{"type": "content_block_delta", "delta": {"text": "ok"}}, {"type": "message_stop"}]),
    ],
)
def test_a_server_that_hangs_after_its_first_event_loses_the_request_to_another(binary, serve, path, first, rest):
    servers, hung = {"a": serve("m"), "b": serve("m")}, Held([first], [])
    servers["a"].play(hung, Held([], [], hung.released))
    servers["b"].play([first, *rest])
    with start(binary, servers, timeout="2s") as node, ThreadPoolExecutor(1) as pool:
        admin(node, "PUT", "b", {"draining": True})
        response = pool.submit(send, node.http, "POST", path, {"model": "m", "messages": [], "stream": True})
        assert hung.begun.wait(60)
        admin(node, "PUT", "b", {"draining": False})
        status, text = response.result()
        hung.released.set()
    assert (status, text.count(compact(first)), text.count('"ok"')) == (200, 1, 1)


def test_a_full_server_on_which_probes_wait_gets_a_request_once(binary, serve):
    server = serve("m")
    queue = Held([], stream({"content": "ok"}))
    server.play(queue)
    with start(binary, {"a": server}, timeout="2s") as node, ThreadPoolExecutor(1) as pool:
        response = pool.submit(chat, node, "essay")
        wait_until(lambda: len(server.bodies) >= 4, "three probes, which take longer than the timeout")
        queue.released.set()
        assert response.result()[0] == "ok"
    assert sum(b"essay" in body for body in server.bodies) == 1


@pytest.mark.parametrize(("path", "step", "served_by"), [("/health_generate", 1, "a"), ("/metrics", 1, "a"), ("/metrics", 0, "b")])
def test_an_engines_progress_tells_a_full_server_from_a_hung_one(binary, serve, path, step, served_by):
    servers = {"a": serve("m"), "b": serve("m")}
    queue = Held([], stream({"content": "ok"}))
    tokens = itertools.count(7, step)
    servers["a"].play(queue)
    servers["a"].pages[path] = lambda: vllm_metrics(next(tokens)) if path == "/metrics" else ""
    with start(binary, servers, timeout="3s") as node, ThreadPoolExecutor(1) as pool:
        admin(node, "PUT", "b", {"draining": True})
        response = pool.submit(server_of, node, "essay")
        assert queue.begun.wait(60)
        admin(node, "PUT", "b", {"draining": False})
        wait_until(lambda: response.done() or len(servers["a"].bodies) >= 4, "three probes")
        queue.released.set()
        assert response.result() == served_by


def test_servers_with_tls_relay_streams_and_fail_over(binary, serve, tmp_path, monkeypatch):
    cert, key = testbed.certificate(tmp_path, "-addext", "basicConstraints=critical,CA:FALSE")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(cert, key)
    monkeypatch.setenv("SSL_CERT_FILE", cert)
    servers, held = {"a": serve("m", tls=tls), "b": serve("m", tls=tls)}, Held([chunk({"content": "first"})], stream({"content": "last"}))
    servers["a"].play(ERROR)
    with start(binary, servers) as node:
        wait_until(lambda: route(node, document()) == "b; reason=failover", "a failover")
        servers["b"].play(held)
        with client_of(node).chat.completions.create(model="m", messages=[], stream=True) as chunks:
            assert next(chunks).choices[0].delta.content == "first"
            held.released.set()
            assert "".join(it.choices[0].delta.content or "" for it in chunks) == "last"


def test_a_full_model_has_its_own_queue(binary, serve):
    servers, held = {"a": serve("m"), "b": serve("second")}, Held([chunk({"content": "x"})], stream())
    servers["a"].play(held, whole({"content": "ok"}))
    with start(binary, servers, calls_max=1) as node, ThreadPoolExecutor(4) as pool:
        with client_of(node).chat.completions.create(model="m", messages=[], stream=True) as running:
            waiting = [pool.submit(server_of, node, document()) for _ in range(4)]
            assert [server_of(node, document(), model="second") for _ in range(4)] == ["b"] * 4
            assert len(servers["a"].bodies) == 1
            held.released.set()
            list(running)
        assert [call.result() for call in waiting] == ["a"] * 4


def test_a_long_prompt_goes_to_a_long_context_and_only_then_to_a_short_one(binary, serve):
    servers = {"short": serve("m", max_model_len=2048), "long": serve("m", max_model_len=32768)}
    with start(binary, servers) as node:
        assert {server_of(node, document()) for _ in range(12)} == {"long"}
        servers["long"].play(ERROR)
        assert route(node, document()) == "short; reason=failover"


def test_a_server_that_cannot_list_its_models_any_more_is_the_last_resort(binary, serve):
    server = serve("m")
    with start(binary, {"a": server}) as node:
        server.play(whole({"content": "ok"}), models_status=503)
        wait_until(lambda: admin(node)["a"]["state"] == "down", "the failed listing")
        assert server_of(node, "hello") == "a"


@pytest.mark.parametrize("status", [404, 501])
def test_a_missing_route_is_no_fault_of_the_server(binary, serve, status):
    servers = {"a": serve("m"), "b": serve("m")}
    servers["a"].play(Reply({"error": {"message": "no reranking"}}, status))
    with start(binary, servers) as node:
        assert {send(node.http, "POST", "/v1/rerank", {"query": document()})[0] for _ in range(16)} == {200}
        assert admin(node)["a"]["state"] == "up"
        servers["b"].replies = servers["a"].replies
        assert send(node.http, "POST", "/v1/rerank", {"query": "q"})[0] == status


def test_a_response_is_cached_only_under_certain_weights_or_on_request(binary, serve):
    server, stale = serve("m", root=SNAPSHOT), {"extra_headers": {"cache-control": "max-stale"}}
    picture = [{"type": "image_url", "image_url": {"url": "https://example.com/today.png"}}]
    with start(binary, {"a": server}) as node:
        assert [chat(node, content)[1] for content in ("hello", "hello", picture, picture)] == [None, "hit", None, None]
        server.card["root"] = "/model"
        server.play(whole({"content": "new"}))
        assert [chat(node), chat(node)] == [("new", None)] * 2
        wait_until(lambda: chat(node, **stale) == ("new", "hit"), "a hit")
        server.play(*(Reply(whole({"content": "newer"}).body | {"system_fingerprint": name}) for name in "12"))
        for _ in range(2):
            route(node, "another")
        assert chat(node, **stale) == ("newer", None)


def test_headers_the_query_and_bytes_pass_but_credentials_do_not(binary, serve):
    server, data = serve("m"), {"9": -1.5, "1": -2.5, "long": "x" * (17 << 20)}
    server.play(Reply(data, headers={"x-engine": "7", "set-cookie": "a=1"}))
    secret = dict.fromkeys(["cookie", "api-key", "x-forwarded-access-token", "cf-access-client-secret"], "hidden")
    headers = {"content-type": "application/json", "anthropic-beta": "b", "x-routing-key": "k", "authorization": "Bearer hidden"} | secret
    with start(binary, {"a": server}) as node:
        request = urllib.request.Request(f"{testbed.url(node)}/v1/embeddings?beta=true&api_key=hidden", b'{"input": "a"}', headers)
        with urllib.request.urlopen(request) as response:
            assert (response.headers["x-engine"], response.headers["set-cookie"]) == ("7", None)
            is_same = response.read() == json.dumps(data).encode()
        assert is_same and "hidden" not in str(server.headers)
        assert (server.path, server.headers["anthropic-beta"], server.headers["x-routing-key"]) == ("/v1/embeddings?beta=true", "b", "k")
        assert send(node.http, "POST", "/v1/embeddings?" + "'" * 23_000, {"input": "a"})[0] == 400


def test_only_the_listed_routes_reach_a_server_and_errors_have_their_shape(binary, serve):
    servers = {"a": serve("m"), "b": serve("second")}
    servers["b"].play(Reply({"text": "hi"}))
    with start(binary, servers) as node:
        for path in ("/v1/messages/count_tokens", "/tokenize", "/detokenize", "/v1/rerank", "/v1/score"):
            assert (send(node.http, "POST", path, {"model": "second"}), servers["b"].path) == ((200, '{"text": "hi"}'), path)
        assert client_of(node).audio.transcriptions.create(model="second", file=("a.wav", b"RIFF\xff")).text == "hi"
        assert re.search(rb"\r\n\r\nRIFF\xff\r\n", servers["b"].bodies[-1])
        for path in ("/v1/load_lora_adapter", "/sleep", "/reset_prefix_cache"):
            assert send(node.http, "POST", path, {"model": "second"})[0] == 404
        assert (len(servers["a"].bodies), len(servers["b"].bodies)) == (0, 6)
        error = json.loads(send(node.http, "POST", "/v1/messages", {"model": "third"})[1])
        assert (error["type"], error["error"]["type"]) == ("error", "not_found_error")
