"""Makes requests and tasks fail in different ways, and returns what their users know of each failure."""

import contextlib
import dataclasses
import http.client
import json
import threading
import uuid
from collections.abc import Callable, Iterator
from typing import Any

from model_server import ModelServer, Reply, chunk, stream

from harness import common, testbed
from harness.services import AGENTS, BUL, Services

CHAT = "/v1/chat/completions"
# No line may contain this, although all prompts do.
PRIVATE = "confidential"
BROKEN = Reply({"error": {"message": "out of memory"}}, 500)


@dataclasses.dataclass
class Failure:
    """The ids that a user has, and the code that the log must give. `code` is the one in the response, where that has one."""

    request: str = dataclasses.field(default_factory=lambda: f"support-{uuid.uuid4()}")
    trace: str = dataclasses.field(default_factory=lambda: uuid.uuid4().hex)
    task: str | None = None
    code: str = ""

    def headers(self) -> dict[str, str]:
        return {"x-request-id": self.request, "traceparent": f"00-{self.trace}-{'f0' * 8}-01"}


def prompt() -> str:
    return f"Write a {PRIVATE} letter about {uuid.uuid4()}"


def chat(**fields: Any) -> dict[str, Any]:
    return {"model": "m", "messages": [{"role": "user", "content": prompt()}]} | fields


def invalid_chat(node: common.Node, _model: ModelServer) -> Failure:
    failure = Failure()
    _, body = node.post(CHAT, chat(stream=PRIVATE), failure.headers())
    failure.code = body["error"]["code"]
    return failure


def chat_that_the_engine_refuses(node: common.Node, model: ModelServer) -> Failure:
    model.play(Reply({"error": {"message": "the prompt is too long"}}, 400))
    failure = Failure(code="upstream_error")
    status, _ = node.post(CHAT, chat(), failure.headers())
    assert status == 400, status
    return failure


def chat_that_the_engine_fails(node: common.Node, model: ModelServer) -> Failure:
    model.play(BROKEN)
    failure = Failure(code="model_server_failed")
    status, _ = node.post(CHAT, chat(), failure.headers())
    assert status >= 500, status
    return failure


def chat_that_breaks_off(node: common.Node, model: ModelServer) -> Failure:
    model.play([chunk({"content": "Dear"})])
    failure = Failure()
    _, body = node.post(CHAT, chat(stream=True), failure.headers())
    last_event = body.strip().rpartition(b"data: ")[2]
    failure.code = json.loads(last_event)["error"]["code"]
    return failure


def chat_with_an_error_in_its_stream(node: common.Node, model: ModelServer) -> Failure:
    model.play([chunk({"content": "Dear"}), {"error": {"message": "out of memory", "code": 500}}])
    failure = Failure(code="generation_failed")
    _, body = node.post(CHAT, chat(stream=True), failure.headers())
    assert body.count(b'"error"') == 1, body
    return failure


def chat_that_the_engine_ends_as_failed(node: common.Node, model: ModelServer) -> Failure:
    model.play(stream({"content": "Dear"}, reason="error"))
    failure = Failure(code="generation_failed")
    _, body = node.post(CHAT, chat(stream=True), failure.headers())
    assert body.count(b'"error"') == 1 and body.endswith(b"[DONE]\n\n"), body
    return failure


def chat_that_its_client_abandons(node: common.Node, model: ModelServer) -> Failure:
    has_arrived = threading.Event()
    may_end = threading.Event()

    def wait(*_: object) -> Reply:
        has_arrived.set()
        may_end.wait(120)
        return BROKEN

    model.play(wait)
    failure = Failure(code="request_abandoned")
    with contextlib.closing(http.client.HTTPConnection(node.http)) as connection:
        connection.request("POST", CHAT, json.dumps(chat()), {"content-type": "application/json"} | failure.headers())
        assert has_arrived.wait(120)
    try:
        testbed.wait_until(lambda: failure.request in node.log.read_text(), "the node to notice", 20)
    finally:
        may_end.set()
    return failure


def order_without_text(node: common.Node, model: ModelServer) -> Failure:
    model.play(stream({"content": ""}))
    failure = Failure()
    status = Services.of(node).document({"query": prompt()}, **failure.headers())
    failure.task = status["task_id"]
    failure.code = status["error"]["code"]
    return failure


def run_workflow(node: common.Node, headers: dict[str, str]) -> tuple[str, Any]:
    """Runs a workflow of one step, and returns the run's id and its last status."""
    services = Services.of(node)
    step = {"name": "letter", "step_type": "document_generation", "parameters": {"title": "Letter", "description": prompt()}}
    created = services.json(f"{AGENTS}/workflows", {"name": "Offer", "steps": [step | {"max_retries": 0}]})
    path = f"{AGENTS}/workflows/{created['workflow_id']}"
    run = services.json(f"{path}/execute", {"inputs": {}}, **headers)
    return run["execution_id"], services.ended(f"{path}/status")


def workflow_without_text(node: common.Node, model: ModelServer) -> Failure:
    model.play(stream({"content": ""}))
    failure = Failure()
    failure.task, status = run_workflow(node, failure.headers())
    failure.code = status["error"]["code"]
    return failure


def invalid_order(node: common.Node, _model: ModelServer) -> Failure:
    failure = Failure()
    response = Services.of(node).send(f"{BUL}/documents/generate", {"query": [PRIVATE]}, **failure.headers())
    failure.code = response.json()["code"]
    return failure


def invalid_entry(node: common.Node, _model: ModelServer) -> Failure:
    failure = Failure()
    with contextlib.closing(http.client.HTTPConnection(node.http, timeout=120)) as connection:
        connection.request("PUT", f"/v1/kv/entries/{PRIVATE}?ack=nobody", b"value", failure.headers())
        failure.code = json.load(connection.getresponse())["code"]
    return failure


Cause = Callable[[common.Node, ModelServer], Failure]
# The first ones are logged at the level `info`, and the others as warnings.
OF_CLIENTS: list[Cause] = [invalid_chat, invalid_order, invalid_entry, chat_that_the_engine_refuses, chat_that_its_client_abandons]
OF_SERVERS: list[Cause] = [order_without_text, workflow_without_text, chat_that_breaks_off, chat_with_an_error_in_its_stream]
OF_SERVERS += [chat_that_the_engine_ends_as_failed, chat_that_the_engine_fails]


def lines(node: common.Node) -> Iterator[dict[str, Any]]:
    """The complete lines of a node's log of JSON lines."""
    return map(json.loads, node.log.read_text().split("\n")[:-1])
