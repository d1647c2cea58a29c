"""Each failure is in the log under the ids that its user has."""

import contextlib
import json
import subprocess

import pytest
from harness import common, failures, launcher, testbed
from harness.services import SETTINGS
from harness.testbed import wait_until
from model_server import ModelServer


@pytest.fixture(scope="module")
def start(binary, model):
    def start(**log):
        return testbed.start_node(binary, SETTINGS | {"log": log, "node": {"name": "north"}}, arguments=["--model", model.url])

    return start


@pytest.fixture(scope="module")
def ecs(start):
    with start(format="ecs") as node:
        yield node


def find(node, fields):
    return wait_until(lambda: [line for line in failures.lines(node) if fields.items() <= line.items()], fields, 20)


def ecs_fields(failure):
    task = {"labels.task": failure.task} if failure.task else {}
    return {"http.request.id": failure.request, "trace.id": failure.trace, "error.code": failure.code} | task


@pytest.mark.parametrize("cause", failures.OF_CLIENTS + failures.OF_SERVERS)
def test_one_line_has_all_ids_of_a_failure_and_its_code(ecs, model, cause):
    find(ecs, ecs_fields(cause(ecs, model)))
    assert {line["service.node.name"] for line in failures.lines(ecs)} == {"north"}
    assert failures.PRIVATE not in ecs.log.read_text()


def test_a_log_of_warnings_alone_has_the_ids(start, model):
    with start(format="ecs", level="warn") as node:
        for cause in failures.OF_SERVERS:
            find(node, ecs_fields(cause(node, model)))


@pytest.mark.parametrize(("log_format", "name"), [("json", '"node_name":"north"'), ("text", 'node_name="north"')])
def test_the_other_formats_have_the_ids_too(start, model, log_format, name):
    with start(format=log_format) as node:
        failure = failures.order_without_text(node, model)
        ids = ecs_fields(failure).values()
        wait_until(lambda: any(all(it in line for it in ids) for line in node.log.read_text().splitlines()), "the line", 20)
    assert all(name in line for line in node.log.read_text().splitlines())


def test_a_miss_is_no_failure_and_a_flood_of_refusals_is_limited(start):
    with start(format="ecs") as node:
        assert node.get("/v1/kv/entries/absent", headers={"x-request-id": "miss"})[0] == 404
        flood = ["curl", "-s", "--noproxy", "*", f"{testbed.url(node)}/absent/[1-2000]"]
        subprocess.run(flood, check=True, stdout=subprocess.DEVNULL)
        refused = find(node, {"message": "request refused"})
        assert {line["error.code"] for line in refused} == {"route_unknown"}
        assert len(refused) + testbed.metric(node, "ultrakv_log_lines_omitted_total") == 2000


@pytest.mark.parametrize(
    ("cause", "count"), [(failures.chat_that_the_engine_refuses, 0), (failures.chat_that_the_engine_ends_as_failed, 1)]
)
def test_the_recent_figures_count_a_servers_failure_and_not_a_clients_mistake(start, model, cause, count):
    with start(format="ecs") as node:
        cause(node, model)
        assert json.loads(node.get("/api/v1/kv-cache/stats")[1])["recent"][0]["inference"]["failed"] == count


def test_a_model_server_that_goes_down_is_logged_once(binary):
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(ModelServer("m"))
        with testbed.start_node(binary, {"log": {"format": "ecs"}}, arguments=["--model", server.url]) as node:
            stack.close()
            assert [node.post(failures.CHAT, failures.chat())[0] for _ in range(2)] == [503, 503]
            assert len(find(node, {"error.code": "model_server_down"})) == 1


def test_an_audit_record_is_found_by_its_request(ecs):
    failure = failures.Failure()
    common.post(ecs.admin, "/api/v1/kv-cache/clear", {}, failure.headers())
    (line,) = find(ecs, {"log.logger": "ultrakv_audit", "http.request.id": failure.request, "trace.id": failure.trace})
    assert json.loads(line["message"])["request_id"] == failure.request


@pytest.mark.parametrize(
    ("flag", "status", "code", "reason"),
    [
        ("--http={taken}", 1, "gateway.bind", "in use"),
        ("--set=cache.bytes_mx=1GiB", 2, "config.unknown_key", "cache.bytes_mx"),
        ("--config=absent.yaml", 2, "config.unreadable", "absent.yaml"),
        ("--log-level=info,ultrakv=loud", 2, "config.wrong_type", "loud"),
        ("--model=http://{taken}/absent", 2, "model_server_unavailable", "404"),
    ],
)
def test_the_reason_for_a_failed_start_is_a_line_of_the_log(binary, ecs, flag, status, code, reason):
    flags = ["--log-format=ecs", "--set=node.name=south", "--admin=127.0.0.1:0", flag.format(taken=ecs.http)]
    *_, last = map(json.loads, launcher.refusal(binary, *flags, code=status).splitlines())
    assert (last["log.level"], last["service.node.name"], last["error.code"]) == ("ERROR", "south", code)
    assert reason in last["message"]


def test_a_failed_start_on_defaults_is_also_readable_text(binary, ecs):
    *logged, error, hint = launcher.refusal(binary, f"--http={ecs.http}", "--admin=127.0.0.1:0", code=1).splitlines()
    assert json.loads(logged[-1])["message"] == error and hint.startswith("  hint: ")
