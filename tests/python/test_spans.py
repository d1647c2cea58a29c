"""What a request's span says, and how it reaches a collector that is busy."""

import email.utils
import json
import threading
import time

import pytest
from fleet import client_of, document, settings
from harness import testbed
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
    config = settings(a=server) | {"log": {"trace_target": "otel"}}
    config["outbound"]["targets"]["otel"] = {"url": collector.url}
    with testbed.start_node(binary, config) as node:
        yield node


def span_of(collector, name):
    """With its attributes among its fields."""

    def find():
        batches = (json.loads(body)["resourceSpans"][0]["scopeSpans"][0]["spans"] for body in list(collector.bodies))
        return next((span for batch in batches for span in batch if span["name"] == name), None)

    span = wait_until(find, name)
    return span | {it["key"]: value for it in span["attributes"] for value in it["value"].values()}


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


@pytest.mark.parametrize(
    ("status", "retry_after", "seconds"),
    [(502, str, 0.5), (503, lambda: "3", 3), (429, lambda: email.utils.formatdate(time.time() + 3, usegmt=True), 1.9)],
)
def test_a_batch_is_sent_again_and_no_sooner_than_the_collector_asks(traced, collector, status, retry_after, seconds):
    times = []

    def collect(*_):
        times.append(time.monotonic())
        return Reply({}, status, {"retry-after": retry_after()}) if len(times) == 1 else Reply({})

    collector.play(collect)
    traced.get("/v1/models", headers=SAMPLED)
    wait_until(lambda: len(times) == 2, "the retry")
    assert collector.bodies[0] == collector.bodies[1] and times[1] - times[0] >= seconds
    assert testbed.metric(traced, "ultrakv_spans_dropped_total") == 0


@pytest.mark.parametrize("reply", [Reply({}, 400), Reply({}, 500), Reply({"partialSuccess": {"rejectedSpans": "1"}})])
def test_rejected_spans_are_counted_and_not_sent_again(traced, collector, reply):
    collector.play(reply)
    traced.get("/v1/models", headers=SAMPLED)
    wait_until(lambda: testbed.metric(traced, "ultrakv_spans_dropped_total") == 1, "the count")
    assert len(collector.bodies) == 1
