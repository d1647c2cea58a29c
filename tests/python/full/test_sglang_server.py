"""The backend in SGLang's real server, whose own caches are on."""

import json

import pytest
from harness import sglang_servers, testbed
from harness.sglang_servers import PAGE_TOKENS, tokens
from small_models import write_model

SETUPS = {"default": (1, ""), "two ranks": (2, ""), "no host cache": (1, "--hicache-host-memory-mode buffer_only")}


@pytest.fixture(scope="module")
def node(binary):
    """A node that counts only this module's misses."""
    with testbed.start_node(binary) as node:
        yield node


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return write_model("llama", tmp_path_factory.mktemp("model"))


@pytest.fixture(scope="module", params=SETUPS)
def server(request, node, model, tmp_path_factory):
    with sglang_servers.serve(tmp_path_factory.mktemp("sglang"), model, sglang_servers.ultrakv(node), *SETUPS[request.param]) as server:
        yield server


@pytest.fixture
def prompt(request):
    """Twenty pages and a token, which no other test has."""
    return tokens(request.node.name, 20 * PAGE_TOKENS + 1)


def erase(node, cache_salt):
    status, body = node.post("/api/v1/kv-cache/erase", {"cache_salt": cache_salt})
    assert status == 200, body


@pytest.mark.parametrize("held_pages", [[], [1], [6], [5, 10, 15]])
def test_the_rest_of_a_prompt_loads_whatever_sglang_holds(server, prompt, held_pages):
    computed = server.generate(prompt)
    server.forget()
    for pages in held_pages:
        server.generate(prompt[: pages * PAGE_TOKENS + 1])
    answer = server.generate(prompt)
    assert answer.cached == 20 * PAGE_TOKENS
    assert answer.loaded == (20 - max(held_pages, default=0)) * PAGE_TOKENS
    assert answer.tokens == computed.tokens


def test_an_erasure_removes_the_pages_of_one_user(server, node, prompt):
    users = [f"erased at {server.address}", "another", None]
    for expected in (0, 20 * PAGE_TOKENS):
        assert [server.generate(prompt, cache_salt=user).loaded for user in users] == [expected] * 3
        server.forget()
    erase(node, users[0])
    assert [server.generate(prompt, cache_salt=user).loaded for user in users] == [0, 20 * PAGE_TOKENS, 20 * PAGE_TOKENS]


def test_a_first_page_that_ends_with_generated_tokens_is_stored(server, prompt):
    opening = prompt[: PAGE_TOKENS - 2]
    conversation = opening + server.generate(opening, cache_salt="user").tokens + prompt
    server.forget()
    server.generate(conversation, cache_salt="user")
    server.forget()
    assert server.generate(conversation, cache_salt="user").loaded == 21 * PAGE_TOKENS


def test_misses_are_counted_under_the_served_name(server, node, prompt):
    server.generate(prompt)
    misses = testbed.wait_until(lambda: json.loads(node.get("/v1/overview", "admin")[1])["misses"], "the miss")
    assert {row["model"] for row in misses} == {sglang_servers.MODEL}
