"""A workflow sends exactly its values to a real server, or stops before it acts. An export has every figure, or names the cause."""

import json
import threading
import urllib.parse
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from harness import testbed
from harness.services import AGENTS, BUL, EXPORT, SETTINGS, Services
from model_server import stream

LONG = 123456789012345678901234
REPLIES = {
    "/latin": ("text/plain; charset=ISO-8859-1", "Muñoz".encode("latin-1")),
    "/unnamed": ("text/plain", "Muñoz".encode("latin-1")),
    "/long": ("application/json", json.dumps({"id": LONG}).encode()),
}


class Shop(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        self.server.requests.append((self.path, json.loads(body or "null")))
        kind, reply = REPLIES.get(self.path, ("application/json", b"{}"))
        self.send_response(200)
        self.send_header("content-type", kind)
        self.end_headers()
        self.wfile.write(reply)


@pytest.fixture(scope="module")
def shop():
    with ThreadingHTTPServer(("127.0.0.1", 0), Shop) as server:
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


@pytest.fixture(scope="module")
def services(binary, model, shop):
    targets = {"shop": {"url": f"http://127.0.0.1:{shop.server_port}", "system": True}}
    with testbed.start_node(binary, SETTINGS | {"outbound": {"targets": targets}}, arguments=["--model", model.url]) as node:
        yield Services.of(node)


@pytest.fixture
def run(services, shop):
    """Runs steps in order, and returns the refusal or error, if any, and what the shop got."""

    def run(*steps, **inputs):
        shop.requests = []
        named = [step | {"name": f"s{at}", "next_steps": [f"s{at + 1}"][: len(steps) - at - 1]} for at, step in enumerate(steps)]
        response = services.send(f"{AGENTS}/workflows", {"name": "Test", "steps": named})
        if response.status < 300:
            path = f"{AGENTS}/workflows/{response.json()['workflow_id']}"
            response = services.send(f"{path}/execute", {"inputs": inputs}, cache_control="no-cache")
        error = services.ended(f"{path}/status")["error"] if response.status < 300 else response.json()
        return error and f"{error['code']} {error['detail']}", shop.requests

    return run


def post(path, body=None):
    return {"step_type": "api_call", "parameters": {"target": "shop", "method": "POST", "path": path, "body": body}}


def write(**parameters):
    return {"step_type": "document_generation", "parameters": {"title": "Contract"} | parameters}


@pytest.mark.parametrize("value", ["Pérez & Hijos", "a+b@example.org", "#7", "7?all=true", "100%25", "a;b=c"])
def test_a_value_arrives_as_one_segment_or_field(run, value):
    error, [(sent, _)] = run(post("/orders/{{ v }}?name={{ v }}&note={{ note }}"), v=value, note="")
    address = urllib.parse.urlsplit(sent)
    assert (error, [urllib.parse.unquote(it) for it in address.path.split("/")]) == (None, ["", "orders", value])
    assert urllib.parse.parse_qsl(address.query, keep_blank_values=True) == [("name", value), ("note", "")]


@pytest.mark.parametrize(
    ("step", "inputs", "cause"),
    [
        (post("/orders/{{ id }}"), {"id": ""}, "`id`: an empty value"),
        (post("/orders/{{ id }}"), {"id": None}, "`id` has no value"),
        (post("/orders/{{ id }}"), {"id": ".."}, "another path"),
        (post("{{ link }}"), {"link": " "}, "the path is empty"),
        (post("/prices", {"price": "{{ prize }}"}), {"price": 48}, "`prize` has no value"),
        (post("/prices", "{{ steps.s0.output.bdy }}"), {}, "`steps.s0.output.bdy` has no value"),
        (post("/pay") | {"conditions": ["approved"]}, {"approved": "false"}, "would count as true"),
        ({"step_type": "notification", "parameters": {"target": "shpo", "message": "{{ steps.s0.output.body }}"}}, {}, "target_unknown"),
        (write(max_length="short"), {}, "`max_length`"),
        (write(format="{{ format }}"), {"format": "wrod"}, "`wrod`"),
        (write(title="{{ name }}", format="pdf"), {"name": "商品"}, "pdf_characters_missing"),
        (
            {"step_type": "task", "agent_type": "marketing_001", "parameters": {"capability": "campaign_planning"}},
            {},
            "agent_inputs_missing",
        ),
    ],
)
def test_what_a_later_step_would_fail_on_is_found_before_the_payment(run, step, inputs, cause):
    error, requests = run(post("/payments"), step, **inputs)
    assert cause in error and "step `s1`" in error and not requests


def test_long_numbers_keep_their_digits_and_their_type(run, services):
    body = {"given": "{{ id }}", "read": "{{ steps.s0.output.body.id }}", "written": LONG}
    error, requests = run(post("/long"), post("/orders/{{ id }}", body), id=LONG + 1)
    assert (error, requests[1]) == (None, (f"/orders/{LONG + 1}", {"given": LONG + 1, "read": LONG, "written": LONG}))
    assert services.json(f"{AGENTS}/workflows")["workflows"][0]["definition"]["steps"][1]["parameters"]["body"] == body


def test_a_reply_is_read_in_its_charset_or_fails_its_step(run):
    greet = post("/greetings", "Dear {{ steps.s0.output.body }}")
    assert run(post("/latin"), greet)[1][1] == ("/greetings", "Dear Muñoz")
    error, requests = run(post("/unnamed"), greet)
    assert "reply_unreadable" in error and "UTF-8" in error and len(requests) == 1
    assert run(post("/unnamed"), post("/log", "{{ steps.s0.output.status }}"))[0] is None


def test_a_link_to_the_next_page_stays_a_path(run, shop):
    for origin in "", f"http://127.0.0.1:{shop.server_port}":
        assert run(post("{{ link }}"), link=f"{origin}/orders/new?page=2&q=a%20b") == (None, [("/orders/new?page=2&q=a%20b", None)])


def test_a_cut_text_is_sent_only_if_the_author_chose_its_length(run, model):
    model.play(stream({"content": "The buyer pays 12"}, reason="length"))
    send = post("/messages", "{{ steps.s0.output.text }}")
    error, requests = run(write(), send)
    assert "text_unfinished" in error and not requests
    assert run(write(max_length=5), send) == (None, [("/messages", "The buyer pays 12")])


def test_a_pdf_without_its_characters_is_refused_and_the_text_is_kept(run, services, model):
    model.play(stream({"content": "Price list: 商品"}))
    assert "pdf_characters_missing" in run(write(format="pdf"))[0]
    url = services.document({"query": "A price list", "format": "pdf"}, cache_control="no-cache")["download_url"]
    assert services.send(url).json()["code"] == "pdf_characters_missing"
    assert "商品" in services.send(f"{url}?format=html").body.decode()
    services.json(f"{BUL}/documents/{url.split('/')[-2]}", {"content": "Price list: goods"}, "PUT")
    assert services.send(url).body.startswith(b"%PDF")


def test_an_export_that_would_change_a_figure_fails_by_name(services):
    order = {"content": {"title": "Plan", "sections": [{"content": "[2+3](4) = 20"}]}, "format": "docx"}
    error = services.ended(f"{EXPORT}/export/{services.json(f'{EXPORT}/export', order)['task_id']}/status")["error"]
    assert (error["code"], error["detail"][-3:]) == ("figures_changed", ": 4")
    assert services.json(f"{EXPORT}/validate", order)["warnings"][0].startswith("figures_changed")
