"""What a request's span says, and how it reaches a collector that is busy, or before a stop."""

import email.utils
import json
import threading
import time

import pytest
from fleet import client_of, document, settings
from harness import failures, testbed
from harness.services import SETTINGS, Services
from harness.testbed import wait_until
from model_server import Reply, chunk, stream

SAMPLED = {"traceparent": f"00-{'4b' * 16}-{'f0' * 8}-01"}


@pytest.fixture
def collector(serve):
    return serve()


@pytest.fixture
def server(serve):
    return serve("m", "second")


@pytest.fixture
def traced(binary, server, collector):
    config = settings(a=server) | SETTINGS | {"model": settings(a=server)["model"], "log": {"trace_target": "otel"}}
    config["outbound"]["targets"]["otel"] = {"url": collector.url}
    with testbed.start_node(binary, config) as node:
        yield node


def spans(collector):
    """With their attributes among their fields."""
    for body in list(collector.bodies):
        for span in json.loads(body)["resourceSpans"][0]["scopeSpans"][0]["spans"]:
            yield span | {it["key"]: value for it in span["attributes"] for value in it["value"].values()}


def span_of(collector, name):
    return wait_until(lambda: next((span for span in spans(collector) if span["name"] == name), None), name)


@pytest.mark.parametrize("breaks", [False, True])
def test_a_span_covers_its_stream_and_has_model_tokens_and_reason(traced, server, collector, breaks):
    may_end = threading.Event()

    def events():
        yield chunk({"content": "first"})
        may_end.wait(120)
        yield from [] if breaks else stream({"content": "last"})

    server.play(events())
    create = client_of(traced).chat.completions.with_streaming_response.create
    with create(model="second", messages=[{"role": "user", "content": document()}], stream=True, extra_headers=SAMPLED) as response:
        traced.get("/v1/models", headers=SAMPLED)
        meanwhile = span_of(collector, "GET /v1/models")
        may_end.set()
        response.read()
    span = span_of(collector, "POST /v1/chat/completions")
    assert int(span["endTimeUnixNano"]) > int(meanwhile["endTimeUnixNano"])
    assert (span["gen_ai.request.model"], span["gen_ai.operation.name"], span["ultrakv.miss.reason"]) == ("second", "chat", "never_seen")
    tokens = [span.get(f"gen_ai.usage.{name}_tokens") for name in ("input", "cache_read.input", "output")]
    assert (span["status"]["code"], tokens) == ((2, [None] * 3) if breaks else (0, ["11", "0", "5"]))


# A date holds whole seconds, and the exporter rounds the wait for it down. Each takes up to a second off the wait.
@pytest.mark.parametrize(
    ("status", "retry_after", "seconds"),
    [(502, str, 0.5), (503, lambda: "3", 3), (429, lambda: email.utils.formatdate(time.time() + 5, usegmt=True), 3)],
)
def test_a_batch_is_sent_again_after_the_wait_that_the_collector_asks_for(traced, collector, status, retry_after, seconds):
    times = []

    def collect(*_):
        times.append(time.monotonic())
        return Reply({}, status, {"retry-after": retry_after()}) if len(times) == 1 else Reply({})

    collector.play(collect)
    traced.get("/v1/models", headers=SAMPLED)
    wait_until(lambda: len(times) == 2, "the retry")
    assert collector.bodies[0] == collector.bodies[1] and times[1] - times[0] >= seconds
    assert testbed.metric(traced, "ultrakv_spans_dropped_total") == 0


@pytest.mark.parametrize("reply", [Reply({}, 401), Reply({}, 500), Reply({"partialSuccess": {"rejectedSpans": "1"}})])
def test_rejected_spans_are_counted_logged_and_not_sent_again(traced, collector, reply):
    collector.play(reply)
    traced.get("/v1/models", headers=SAMPLED)
    wait_until(lambda: testbed.metric(traced, "ultrakv_spans_dropped_total") == 1, "the count")
    assert len(collector.bodies) == 1
    traced.wait_for_log(rf'"code":"spans_dropped".*"status":{reply.status}', seconds=20)


def test_a_stop_sends_the_last_spans(traced, collector):
    for _ in range(20):
        traced.get("/v1/models", headers=SAMPLED)
    traced.close()
    assert len(list(spans(collector))) == 20


def test_a_silent_collector_does_not_hold_up_a_stop(traced, collector):
    has_stopped = threading.Event()
    collector.play(lambda *_: has_stopped.wait(120) and Reply({}))
    traced.get("/v1/models", headers=SAMPLED)
    traced.close()
    has_stopped.set()
    assert traced.process.returncode == 0 and "did not take the last spans" in traced.log.read_text()


@pytest.mark.parametrize("text", ["Dear supplier.", ""])
@pytest.mark.parametrize("generates", ["ultrakv.task", "ultrakv.step"])
def test_the_trace_of_background_work_is_whole(traced, server, collector, generates, text):
    server.play(stream({"content": text}))
    if generates == "ultrakv.task":
        task = Services.of(traced).document({"query": failures.prompt()}, **SAMPLED)["task_id"]
    else:
        task, _ = failures.run_workflow(traced, SAMPLED)
    traced.close()

    parents = {span["spanId"]: span["parentSpanId"] for span in spans(collector)}
    assert set(parents.values()) - set(parents) == {"f0" * 8}
    generation = span_of(collector, generates)
    assert server.headers["traceparent"].split("-")[2] == generation["spanId"]
    assert (generation["gen_ai.usage.output_tokens"], generation.get("error.type")) == ("5", None if text else "text_empty")
    whole = span_of(collector, "ultrakv.task")
    assert (whole["ultrakv.task.id"], whole["status"]["code"]) == (task, 0 if text else 2)
