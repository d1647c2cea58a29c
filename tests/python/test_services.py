"""What the services make of a model's output, with a scripted model."""

import io
import json
import os
import re
import shutil
import signal
import subprocess
import threading
import uuid

import openpyxl
import pypdf
import pytest
from harness import common, launcher, nodes, testbed
from harness.services import AGENTS, BUL, FREE_PORTS, GAMMA, SETTINGS, Services, local_cluster
from model_server import ModelServer, Reply, chunk, stream

AGENT = f"{AGENTS}/agents/marketing_001/capabilities/campaign_planning/execute"
POST = f"{GAMMA}/content/generate"
SPANISH = "Restaurantes de la ciudad que buscan un queso de la región para su carta"


@pytest.fixture(scope="module")
def served(binary, model):
    with testbed.start_node(binary, SETTINGS, arguments=["--model", model.url]) as node:
        yield node


@pytest.fixture
def services(served):
    return Services.of(served)


def writes(*pieces, reason="stop"):
    return stream(*({"content": piece} for piece in pieces), reason=reason)


def requests(model):
    return [json.loads(body) for body in model.bodies]


def post(**fields):
    return {"content_type": "blog_post", "topic": str(uuid.uuid4())} | fields


def plan(audience="shops"):
    return {"inputs": {"target_audience": audience, "budget": uuid.uuid4().int}}


def test_no_service_shows_reasoning_or_an_enclosing_fence(services, model):
    model.play(writes("<thi", "nk>They lie.</think>\n", "```markdown\n# Refund\n\nWe will ", "pay.\n```"))
    text = "# Refund\n\nWe will pay."
    whole = services.json(POST, post())
    assert (whole["quality_score"] > 0, whole["warnings"]) == (True, [])
    assert services.json(POST, post())["content"] == {"title": "Refund", "text": text, "format": "markdown"}
    assert services.json(AGENT, plan())["result"] == text
    status = services.document({"query": "Write a reply to a complaint", "format": "txt"})
    assert (status["result"]["content"], status["result"]["title"]) == (text, "Refund")
    assert services.send(status["download_url"]).body.decode().count("Refund") == 1
    events = re.findall(r"event: token\ndata: (.*)", services.send(POST, post(stream=True)).body.decode())
    assert "".join(json.loads(event)["text"] for event in events) == text
    assert all(request["chat_template_kwargs"] == {"enable_thinking": False} for request in requests(model))


def test_a_cut_text_is_marked_and_has_no_score(services, model):
    model.play(writes("The plan has three parts, of which the first is to", reason="length"))
    written, agent = services.json(POST, post()), services.json(AGENT, plan(), accept_language="es")
    assert (written["quality_score"], agent["finish_reason"]) == (None, "length")
    assert "inacabado" in agent["warnings"][0]
    status = services.document({"query": "Please write a plan for the new shop. Keep it short."})
    assert status["result"]["title"] == "Plan for the new shop"
    download = services.send(status["download_url"] + "?format=pdf")
    assert "text_unfinished" in services.campaign()["error"]["detail"]
    for result in (written, status, {"warnings": download.warnings}):
        assert ["unfinished" in warning for warning in result["warnings"]] == [True]
    assert min(request["max_tokens"] for request in requests(model)) > 1500


def test_a_text_that_runs_out_of_time_is_kept(services, model):
    ended = threading.Event()

    def stalls():
        yield chunk({"content": "So far"})
        ended.wait(60)

    model.play(stalls())
    result = services.json(AGENT, plan(), x_request_timeout="8")
    ended.set()
    assert (result["result"], "time ran out" in result["warnings"][0]) == ("So far", True)


def test_an_empty_text_is_an_error_that_is_not_cached(services, model):
    model.play(stream({"reasoning_content": "Let me see"}, reason="length"))
    order = post()
    response = services.send(POST, order)
    assert (response.status, response.json()["code"]) == (502, "text_empty")
    assert services.document({"query": "Plan nothing"})["error"]["code"] == "text_empty"
    model.play(writes("Cheese."))
    assert services.json(POST, order)["content"]["text"] == "Cheese."


@pytest.mark.parametrize(
    ("reason", "field"),
    [("Unrecognized request argument: chat_template_kwargs", "chat_template_kwargs"), ("The maximum context length is 2048", "max_tokens")],
)
def test_what_a_server_refuses_is_left_out(services, model, reason, field):
    model.play(Reply({"error": {"message": reason}}, 400), writes("Cheese."))
    assert services.json(AGENT, plan())["result"] == "Cheese."
    assert [field in request for request in requests(model)] == [True, False]


def test_the_language_is_that_of_the_request_unless_a_header_names_one(services, model):
    model.play(writes("Texto."))
    for headers in ({}, {"accept_language": "*"}, {"accept_language": "en-GB"}):
        services.json(AGENT, plan(SPANISH), **headers)
    services.json(POST, post(description=SPANISH))
    services.document({"query": SPANISH})
    named = [set(re.findall("Spanish|English", json.dumps(request))) for request in requests(model)]
    assert named == [{"Spanish"}, {"Spanish"}, {"English"}, {"Spanish"}, {"Spanish"}]


def test_a_fallback_language_or_a_template_does_not_decide(services, model):
    model.play(writes("- Vender queso"))
    services.json(AGENT, plan(SPANISH), accept_language="ca,en;q=0.1")
    services.campaign(product=f"{SPANISH} {uuid.uuid4().int}")
    services.document({"query": "Plan a shop", "language": "Spanish"})
    assert [set(re.findall("Spanish|English", json.dumps(request))) for request in requests(model)] == [{"Spanish"}] * 4


def test_a_file_follows_the_language_and_the_form_of_its_order(services, model):
    model.play(writes("## A\n\n| x |\n|---|\n| 1.200 € |\n\n## B"))
    file = services.send(services.json(POST, post(language="es", output_format="xlsx"))["download_url"])
    assert openpyxl.load_workbook(io.BytesIO(file.body)).active["A2"].value == 1200
    link = services.document({"query": "Plan a fair", "format": "pptx"})["download_url"]
    assert len(pypdf.PdfReader(io.BytesIO(services.send(f"{link}?format=pdf").body)).pages) == 3


def test_no_cache_writes_a_new_draft(services, model):
    model.play(*(writes(f"Draft {number}.") for number in range(4)))
    order, inputs, fresh = {"query": "Plan a fair"}, plan(), {"cache_control": "no-cache"}
    stale = {"cache_control": "max-stale"}
    texts = [services.document(order, **headers)["result"]["content"] for headers in (stale, stale, fresh)]
    texts += [services.json(AGENT, inputs, **headers)["result"] for headers in (stale, stale, fresh)]
    assert texts == [f"Draft {number}." for number in (0, 0, 1, 2, 2, 3)]


def test_links_work_on_the_listener_that_gave_them(served, services, model):
    model.play(writes("Cheese is good."))
    routed = {"target_system": "gamma_app", "endpoint": "/content/generate", "method": "POST", "data": post()}
    written = services.json(POST, post())
    links = [written["download_url"], *written["export_urls"].values()]
    links.append(services.json("/api/v1/gateway/route", routed)["response"]["download_url"])
    links.append(services.json(f"{AGENTS}/documents/generate", {"title": "Plan"})["file_path"])
    assert {services.send(link).status for link in links} == {200}
    own = Services(served.doors["gamma_app"])
    for prefix, start in [("", "/api/v1/content/"), ("/ai/", "/ai/api/v1/content/"), ("//evil.example", "/api/v1/content/")]:
        assert own.json("/content/generate", post(), x_forwarded_prefix=prefix)["download_url"].startswith(start)
    refused = services.send(POST, post(output_format="odt")).json()["detail"]
    assert ("pptx" in refused, "png" in refused) == (True, False)


def test_reference_documents_lead_every_prompt_and_the_steps_of_a_workflow_share_theirs(services, model):
    for prefix in (AGENTS, BUL, GAMMA):
        for name, content in [("style", "Old."), ("prices", "A wheel costs 48."), ("style", "Be brief.")]:
            services.json(f"{prefix}/references/{name}", {"content": content}, "PUT")
    model.play(writes("Done."))
    services.campaign(product=str(uuid.uuid4()))
    services.json(AGENT, plan())
    services.json(POST, post())
    services.document({"query": "Plan a market"})
    systems = [request["messages"][0]["content"] for request in requests(model)]
    assert (len(systems), systems[0]) == (5, systems[1])
    (shared,) = {system[: system.index("A wheel costs 48.")] for system in systems}
    assert "Be brief." in shared
    assert services.send(f"{BUL}/references/more", {"content": "ñ" * 140_000}, "PUT").json()["code"] == "references_full"
    for prefix in (AGENTS, BUL, GAMMA):
        assert [services.json(f"{prefix}/references/{name}", method="DELETE")["total"] for name in ("style", "prices")] == [1, 0]


def test_the_monitor_shows_each_service(binary, model):
    model.play(writes("Done."))
    with testbed.start_node(binary, SETTINGS, arguments=["--model", model.url]) as node:
        services = Services.of(node)
        assert [services.document({"query": "Plan a shop"}, cache_control="max-stale")["status"] for _ in range(2)] == ["completed"] * 2
        assert services.send(f"{BUL}/query", {}).status == 400
        command = [binary, "monitor", "--verbose", "--count", "1", "--admin", f"http://{node.admin}"]
        expected = r"service bul \| \d+ requests, 1 errors \| mean .* \| 11 tokens saved \| tasks 0 open, 2 done, 0 failed"
        testbed.wait_until(lambda: re.search(expected, subprocess.check_output(command, text=True)), "the service's row")


def test_one_command_starts_a_cluster_with_the_services_on_a_model_server(binary, model):
    model.play(writes("Cheese."))
    with local_cluster(binary, 2, "--model", f"{model.url}/v1") as (first, second):
        assert b"Cheese." in second.send(first.json(POST, post())["download_url"]).body
    assert "start the server first" in launcher.refusal(binary, "--model", f"http://127.0.0.1:{nodes.free_ports(1)[0]}")


def test_a_start_waits_for_a_server_that_loads_and_names_a_refusal(binary):
    with ModelServer("m") as server:
        statuses = iter([401, 503])

        def next_status(*_):
            server.play(models_status=next(statuses, 200))
            return True

        server.verify_request = next_status
        assert "401 Unauthorized" in launcher.refusal(binary, "--model", server.url)
        with testbed.start_node(binary, arguments=["--model", server.url]) as node:
            assert node.get("/v1/models")[0] == 200
        server.shutdown()


def test_the_setup_script_works_without_docker(binary, tmp_path):
    for folder in ("scripts", "docker", "config/templates"):
        shutil.copytree(common.ROOT / folder, tmp_path / folder, ignore=shutil.ignore_patterns("secrets"))
    shutil.copy(tmp_path / "config/templates/production.env.template", tmp_path / ".env")
    shutil.copy(tmp_path / "config/templates/kv_cache_production.yaml", tmp_path / "config/kv_cache.yaml")
    command = [tmp_path / "scripts/setup_complete.sh", *FREE_PORTS]
    variables = os.environ | {"DOCKER_HOST": f"unix://{tmp_path}/none", "PATH": "/usr/bin:/bin", "TMPDIR": str(tmp_path)}
    missing = subprocess.run(command, env=variables, capture_output=True, text=True)
    assert (missing.returncode, missing.stderr.count("\n"), "pip install" in missing.stderr) == (2, 1, True)
    variables["PATH"] += f":{os.path.dirname(binary)}"
    pid = int(subprocess.check_output(command, env=variables, text=True).split()[-1])
    try:
        (ready,) = tmp_path.glob("tmp.*/ready")
        assert Services(json.loads(ready.read_text())["services"]["bul"]).json("/health")["status"] == "healthy"
    finally:
        os.kill(pid, signal.SIGKILL)
