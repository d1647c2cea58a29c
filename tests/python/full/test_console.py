"""The web console, in Chromium."""

import pathlib

import programs
import pytest
from harness import browser, persistence, services, testbed

MARKUP = "<img src=x onerror=alert(1)></td><script>alert(2)</script>"
# Few fields can hold markup, so the browser adds it to every string of the real responses, and to a job and a finding.
WITH_MARKUP = f"""{{
    const real = fetch, markup = {MARKUP!r};
    fetch = async (...request) => {{
        const text = await (await real(...request)).text();
        const body = JSON.parse(text, (_, value) => (typeof value === "string" ? value + markup : value));
        body.jobs.push({{ id: 1, kind: markup, state: markup, reason: markup, done: 0, total: 1 }});
        body.findings.push({{ code: markup, node: markup, detail: markup, advice: markup }});
        return Response.json(body);
    }};
}}"""
TOKEN = "token-of-admin-0123456789"


@pytest.fixture(autouse=True, scope="module")
def chromium():
    return browser.CHROMIUM or programs.missing("chromium")


def test_the_console_is_live_offline_and_shows_markup_as_text(binary: str, connect) -> None:
    service = "<img src><script>x</script>"
    started = testbed.start_node(binary, {"services": {"sales": {}}}, arguments=["--set", f"services.{service}.weight=1"])
    with started as node, browser.visit(f"http://{node.admin}/") as page:
        page.await_text(service)
        assert "16,384" in page.evaluate("document.getElementById('nodes').innerText")
        api = persistence.Api(node, "sales")
        api.store(["a", "b"])
        page.await_text("sales\t32.0 KiB")
        testbed.wait_until(lambda: api.read(["a", "b"]) and "100.0 %" in page.text(), "the hit rate")
        assert page.evaluate("document.querySelectorAll('#charts path[d*=L]').length") > 0
        cache, keys = connect(node).namespace("org/model", tokens=16), testbed.chain(4)
        assert cache.store(keys[:1], [b"block"]) == cache.lookup(keys)
        page.await_text("25.0 %\t16\t48")
        page.evaluate(WITH_MARKUP)
        page.await_text(f"sales{MARKUP}")
        for part in ("models", "nodes", "tiers", "jobs", "findings"):
            assert MARKUP in page.evaluate(f"document.getElementById('{part}').innerText")
        assert page.evaluate("[document.images.length, document.scripts.length]") == [0, 1]
        requests = [event["request"] for event in page.events("Network.requestWillBeSent")]
        expected = {("GET", f"http://{node.admin}/{path}") for path in ("", "v1/overview")}
        assert {(request["method"], request["url"]) for request in requests if request["url"] != "data:,"} == expected
        assert page.events("Log.entryAdded") + page.events("Runtime.exceptionThrown") == []
        # The page's policy refuses markup even from a script.
        assert page.evaluate("try { document.body.innerHTML = '<b>' } catch (error) { error.name }") == "TypeError"
        testbed.kill(node)
        page.await_text("No data")


def test_the_console_shows_each_business_service(binary: str) -> None:
    with testbed.start_node(binary, services.SETTINGS) as node, browser.visit(f"http://{node.admin}/") as page:
        page.await_text("gamma_app\t0\t0\t\N{EN DASH}")
        assert services.Services.of(node).send(f"{services.GAMMA}/content/generate", {}).status == 400
        page.await_text("gamma_app\t1\t1\t")
        assert all(label in page.text() for label in ("TOKENS SAVED BY SERVICE", "s ago", "0.0 /s"))
        assert page.events("Log.entryAdded") + page.events("Runtime.exceptionThrown") == []


def test_the_console_clears_a_cache_and_keeps_its_work(binary: str) -> None:
    with testbed.start_node(binary) as node, browser.visit(f"http://{node.admin}/") as page:
        api = persistence.Api(node)
        api.store(["a"])
        api.entry("PUT", "order?class=kept", b"paid")
        page.await_text("Clear cache")
        row = "[...document.querySelectorAll('#services tr')].find((row) => row.innerText.startsWith('default'))"
        page.evaluate(f"window.confirm = () => true; {row}.querySelector('button').click()")
        page.await_text("Cleared the cache of default.")
        assert (api.read(["a"]), api.entry("GET", "order")) == ({}, (200, b"paid"))


def test_the_console_shows_nothing_without_the_admin_token(binary: str, tmp_path: pathlib.Path) -> None:
    tokens = tmp_path / "tokens"
    tokens.write_text(f"admin {TOKEN}\ndefault token-of-default-0123456789\n")
    tokens.chmod(0o600)
    settings = {"node": {"name": "private-name"}, "auth": {"token_file": str(tokens)}}
    with testbed.start_node(binary, settings) as node, browser.visit(f"http://{node.admin}/") as page:
        page.await_text("is not saved")
        page.submit("token-of-default-0123456789")
        testbed.wait_until(lambda: "is not saved" not in page.text() and "Open the console" in page.text(), "the refusal")
        assert "private-name" not in page.evaluate("document.documentElement.outerHTML")
        page.submit(TOKEN)
        page.await_text("private-name")
        assert page.evaluate("[location.search, document.cookie, localStorage.length, sessionStorage.length]") == ["", "", 0, 0]
