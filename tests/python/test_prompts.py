"""Reasons for misses, the capacity curve and traces, with real nodes."""

import itertools
import json
import subprocess

from harness import common, prompts, testbed
from harness.prompts import chat, command, missed, prose
from harness.testbed import MIB, chain, wait_until
from model_server import ModelServer, Reply


def test_a_changed_prompt_is_named_and_no_tenant_learns_of_another(binary, start_gateway):
    node, engine = start_gateway()
    prompts.await_tickets(node)
    manual, tools = prose("manual", 1500), [{"name": name, "description": prose(name, 200)} for name in "abcde"]
    assert chat(node, f"It is 9:00. {manual}", "Hello").miss == "never_seen"
    assert chat(node, f"It is 10:00. {manual}", "Hello").miss == "prompt_changed; at=messages[0]"
    assert chat(node, f"It is 10:00. {manual}", "Hello", prose("turn", 99)).miss == "never_seen; at=messages[2]"
    chat(node, "Hello", tools=tools)
    assert chat(node, "Hello", tools=[*tools[:3], tools[4], tools[3]]).miss == "prompt_changed; at=tools[3]"
    assert chat(node, f"It is 9:00. {manual}", "Hello", service="other").miss == "never_seen"
    assert chat(node, f"It is 9:00. {manual}", "Hello", cache_salt="ann").miss == "never_seen"
    engine.weights = "v2"
    chat(node, f"It is 9:00. {manual}", "Hello")
    wait_until(lambda: set(missed(node)) >= {"never_seen", "prompt_changed", "other_weights"}, "the reasons")
    assert set(missed(node, "other")) == {"never_seen"}
    table = command(binary, node, "stats").stdout
    assert table.index("never seen") < table.index("prompt changed") < table.index("move timestamps")
    assert {row["service"] for row in json.loads(node.get("/api/v1/kv-cache/stats")[1])["misses"]} == {"default"}


def test_the_reasons_of_a_client_add_up_and_give_a_curve_and_a_trace(binary, connect, tmp_path):
    with testbed.start_node(binary, {"cache": {"bytes_max": 16 * MIB, "policy": "lru"}}) as node:
        cache, chains, block = connect(node).namespace("m", tokens=256), [chain(8) for _ in range(48)], bytes(range(256)) * 256
        recording = subprocess.Popen(["curl", "-sSv", f"http://{node.admin}/v1/trace?seconds=600"], stdout=-1, stderr=-1, text=True)
        next(line for line in recording.stderr if "200 OK" in line)
        for keys in chains * 3:
            assert cache.lookup(keys) == 0
            cache.store(keys, [block] * 8)
        wait_until(lambda: missed(node) == {"never_seen": 48 * 2048, "evicted": 96 * 2048}, "the reasons")
        curve = {point["percent"]: point for point in prompts.overview(node)["curve"] if point["tier"] == "host"}
        assert [round(curve[percent]["hit_rate"], 1) for percent in (50, 100, 200, 400)] == [0, 0, 0.7, 0.7]
        assert curve[100]["eviction_age_s"] is not None and curve[400]["eviction_age_s"] is None
        assert "more memory pays" in command(binary, node, "doctor", "--output=table").stdout
    (tmp_path / "trace").write_text(recording.communicate()[0])
    table = json.loads(common.output(binary, "lab", "replay", tmp_path / "trace", "--capacities", "100%", "--format", "json"))
    assert (table["requests"], table["unique_blocks"], table["block_tokens"]) == (144, 384, 256)


def test_routing_lookup_and_load_are_in_the_callers_trace(start_gateway):
    trace, parent = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"
    with ModelServer() as collector, prompts.Engine() as engine:
        collector.play(Reply({}))
        targets = engine.settings()["outbound"]["targets"] | {"otel": {"url": collector.url}}
        node, _ = start_gateway({"outbound": {"targets": targets}, "log": {"trace_target": "otel"}})
        engine.connect(node)
        prompts.await_tickets(node)
        body = {"model": "m", "messages": [{"role": "user", "content": prose(1, 99)}]}
        prompts.send(node, body, traceparent=f"00-{trace}-{parent}-00")
        prompts.send(node, body, traceparent=f"00-{trace}-{parent}-01")

        def spans():
            batches = (json.loads(body)["resourceSpans"][0]["scopeSpans"][0]["spans"] for body in list(collector.bodies))
            found = {span["name"]: span for batch in batches for span in batch}
            return "POST /v1/chat/completions" in found and found

        steps = wait_until(spans, "the spans")
        collector.shutdown()
    request = steps.pop("POST /v1/chat/completions")
    assert (collector.path, request["traceId"], request["parentSpanId"]) == ("/v1/traces", trace, parent)
    assert set(steps) == {"ultrakv.route", "ultrakv.lookup", "ultrakv.load"}
    assert {(span["traceId"], span["parentSpanId"]) for span in steps.values()} == {(trace, request["spanId"])}


def test_a_gateway_knows_the_text_that_another_has_passed_on(binary):
    with prompts.Engine() as engine, testbed.start_cluster(binary, 2, engine.settings()) as cluster:
        first, second = cluster.nodes
        engine.connect(first)
        seeds = itertools.count()

        def is_recognized():
            manual = prose(next(seeds), 600)
            chat(first, f"It is 9:00. {manual}")
            return chat(second, f"It is 10:00. {manual}").miss == "prompt_changed; at=messages[0]"

        wait_until(is_recognized, "the second gateway to name the change")
