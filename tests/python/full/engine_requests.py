"""Requests with every kind of mark, and stand-ins that validate what they get with an engine's own request classes."""

import pydantic
from fleet import document, send, settings
from harness import testbed
from model_server import Reply, whole


def user(**mark):
    return [{"role": "user", "content": [{"type": "text", "text": document()} | mark]}]


def requests():
    yield "messages", {"messages": user(), "max_tokens": 0, "thinking": {"type": "enabled", "budget_tokens": 2048}}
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


def validating(server, classes, **fields):
    """Makes a scripted server refuse what the classes refuse. Its responses have these further fields."""

    def respond(body, _):
        try:
            classes[server.path.removeprefix("/v1/")].model_validate(body)
        except pydantic.ValidationError as error:
            server.refusals.append(str(error))
            return Reply({"error": {"message": str(error)}}, 400)
        return Reply(whole({"content": "ok"}).body | fields)

    server.refusals = []
    server.play(respond)
    return server


def assert_all_are_accepted(binary, decoder, prefiller=None):
    servers = {"d": decoder} | ({"p": prefiller} if prefiller else {})
    with testbed.start_node(binary, settings(prefill=["p"], **servers)) as node:
        statuses = [send(node.http, "POST", f"/v1/{path}", {"model": "m"} | body)[0] for path, body in requests()]
    for server in servers.values():
        assert server.refusals == []
        assert len(server.bodies) == len(statuses)
    assert set(statuses) == {200}
