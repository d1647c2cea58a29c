"""What a new user of the services meets: the first log, a letter, errors in Spanish, stored work, and workflows on a form's inputs."""

import datetime
import io
import json
import re
import zipfile

import pytest
from harness import testbed, workflows
from harness.services import AGENTS, BUL, FREE_PORTS, SETTINGS, Services
from model_server import stream

LETTER = "Vigo, 3 May\n\nDear Ana,\n\nYour cheese is on its way."


@pytest.fixture(scope="module")
def services(binary, model):
    with testbed.start_node(binary, SETTINGS, arguments=["--model", model.url]) as node:
        yield Services.of(node)


def test_the_first_start_names_the_order_page_and_warns_of_nothing(binary, model, tmp_path):
    model.play(stream({"content": LETTER}))
    with testbed.start_node(binary, arguments=["--services", "--data", tmp_path, "--model", model.url, *FREE_PORTS[2:]]) as node:
        assert Services.of(node).document({"query": "Write to Ana"})["status"] == "completed"
        assert node.wait_for_log(r"order a document at http://(\S+)/") == [node.doors["integration_system"]]
        assert [line for line in node.log.read_text().splitlines() if json.loads(line)["level"] != "INFO"] == []


@pytest.mark.parametrize(
    ("document_type", "text", "first_line"),
    [
        ("letter", "Ana: your cheese is on its way.", "Ana: your cheese is on its way."),
        ("letter", f"Subject: Cheese\n\n{LETTER}", "Subject: Cheese"),
        ("letter", f"# Your order\n\n{LETTER}", "Your order"),
        ("proposal", LETTER, "Vigo, 3 May"),
        ("proposal", "Forty wheels a month.", "Proposal"),
    ],
)
def test_a_letter_begins_as_its_author_began_it(services, model, document_type, text, first_line):
    model.play(stream({"content": text}))
    order = {"query": "Tell Ana about her order", "document_type": document_type, "format": "docx"}
    url = services.document(order, cache_control="no-cache")["download_url"]
    word = zipfile.ZipFile(io.BytesIO(services.send(url).body)).read("word/document.xml").decode()
    page, plain = (services.send(f"{url}?format={name}").body.decode() for name in ("html", "txt"))
    for shown in (word.replace("</w:p>", "\n"), page.partition("<body>")[2], plain):
        assert re.sub("<[^>]*>", "", shown).strip().splitlines()[0] == first_line


def test_an_error_in_spanish_has_no_english(services):
    def spanish(path, body=None, method=None, **headers):
        return services.send(path, body, method, accept_language="es-ES", **headers).json()

    check = {"name": "check", "step_type": "condition", "conditions": [{"expression": "amount > 1000", "next_step": "call"}]}
    call = {"name": "call", "step_type": "api_call", "parameters": {"target": "crm{{ steps|length }}"}, "max_retries": 0}
    path = f"{AGENTS}/workflows/{services.json(f'{AGENTS}/workflows', {'name': 'Offer', 'steps': [check, call]})['workflow_id']}"
    errors = [
        spanish(f"{BUL}/references/prices", b"%PDF-1.7", "PUT", content_type="text/plain"),
        spanish(f"{BUL}/references/prices", b"\x81", "PUT", content_type="text/plain"),
        spanish(f"{BUL}/documents/generate", b'{"query": '),
        spanish(f"{BUL}/documents/generate", {"query": "Plan a shop", "formt": "pdf"}),
        spanish(f"{BUL}/referencs"),
        spanish(f"{AGENTS}/workflows", {"name": "Offer", "steps": [check]}),
        spanish(f"{AGENTS}/workflows", {"name": "Offer", "steps": [{"name": "a"}]}),
    ]
    errors.append(spanish(f"{path}/execute", {"inputs": {"amount": "9 €"}}))
    services.json(f"{path}/execute", {"inputs": {"amount": 2000}})
    services.ended(f"{path}/status")
    errors.append(spanish(f"{path}/status")["error"])
    for error in errors:
        assert not re.search(r"\b(the|is|not|of|step|field|which|see|mean)\b", f"{error['detail']} {error['hint']}"), error
    assert "paso `check`: `amount > 1000`: el texto `9 €`" in errors[-2]["detail"]


def test_work_keeps_its_retention_and_its_folder_through_other_flags(binary, model, tmp_path):
    def days_left(status):
        return (datetime.datetime.fromisoformat(status["expires_at"].replace("Z", "+00:00")) - datetime.datetime.now().astimezone()).days

    model.play(stream({"content": LETTER}))
    arguments = ["--model", model.url, "--data", tmp_path]
    with testbed.start_node(binary, SETTINGS | {"cache": {"work_retention": "90d"}}, arguments=arguments) as node:
        first = Services.of(node).document({"query": "Write to Ana"})
    with testbed.start_node(binary, arguments=arguments) as node:
        assert set(node.doors) == {"http", "admin"}
    with testbed.start_node(binary, SETTINGS, arguments=arguments) as node:
        services = Services.of(node)
        assert days_left(services.json(f"{BUL}/tasks/{first['task_id']}")) == 89
        assert services.document({"query": "Write to Eva"})["expires_at"] is None


def test_seeded_workflows_agree_with_the_reference_evaluator(services, model):
    model.play(stream({"content": "Done."}))
    outcomes = dict(workflows.outcome(services, seed) for seed in range(40))
    assert set(outcomes) == {"right", "failed by name"}, outcomes
