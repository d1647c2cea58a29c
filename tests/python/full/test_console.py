"""The web console, in Chromium."""

import json
import pathlib

import programs
import pytest
from harness import browser, persistence, prompts, services, testbed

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
        testbed.wait_until(lambda: api.read(["a", "b"]) and not card(page, "BLOCKS READ")[0].startswith("0"), "the reads")
        assert page.evaluate("document.querySelectorAll('#charts path[d*=H]:not(.grid)').length") > 0
        cache, keys = connect(node).namespace("org/model", tokens=16), testbed.chain(4)
        assert cache.store(keys[:1], [b"block"]) == cache.lookup(keys)
        page.await_text("25.0 %\t16\t48")
        prompts.report(connect(node), [{"salt_prefix": "", "loaded": 16, "computed": 0, "saved_gpu_seconds": 2.5}], model="org/model")
        page.await_text("stand-in\tup\torg/model")
        assert card(page, "GPU SECONDS SAVED")[:2] == ["2.5", "an estimate"]
        page.evaluate(WITH_MARKUP)
        page.await_text(f"sales{MARKUP}")
        for part in ("models", "engines", "nodes", "tiers", "jobs", "findings"):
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
        assert all(label in page.text() for label in ("TOKENS SAVED BY SERVICE", "min ago", "No problems"))
        assert page.events("Log.entryAdded") + page.events("Runtime.exceptionThrown") == []


def card(page: browser.Page, title: str) -> list[str]:
    """The lines of a card after its title."""
    cards = page.evaluate("[...document.querySelectorAll('.card')].map((card) => card.innerText)")
    (lines,) = (text.split("\n") for text in cards if text.startswith(f"{title}\n"))
    return [line for line in lines[1:] if line]


def test_a_new_page_shows_the_whole_clusters_earlier_work_and_its_failures(binary: str, connect) -> None:
    with testbed.start_cluster(binary, 2, services.SETTINGS) as cluster:
        first, second = cluster.nodes
        keys, caches = testbed.chain(4), [connect(node).namespace("m", tokens=16) for node in cluster.nodes]
        caches[0].store(keys[:1], [b"block"])
        services.Services.of(second).export("A plan.", "txt")
        services.Services.of(second).fail_workflow()
        for cache in caches:
            testbed.wait_until(lambda cache=cache: cache.lookup(keys), "a hit")
        with browser.visit(f"http://{first.admin}/") as page:
            page.await_text("1 succeeded, 1 failed")
            page.await_text("Failures in tasks")
            assert card(page, "ENGINES")[:1] == ["working"]
            assert card(page, "TOKENS LOADED")[0].startswith("32")
            assert card(page, "TASKS")[:2] == ["failing", "2"]
            assert card(page, "INFERENCE")[0] == "idle"
            testbed.kill(second)
            page.await_text("LAST 15 MINUTES, WITHOUT 1 OF 2 NODES")


def test_the_charts_cover_an_hour_and_their_figures_15_minutes(binary: str) -> None:
    # Of 121 steps, the newest 31 have a hit rate of 75 % and the others none. The buckets between the two are empty, and so absent.
    series = {"engine_hit_tokens": [300] * 31, "engine_missed_tokens": [100] * 121}
    series |= {"operation_latency:1000-2500": [98], "operation_latency:50000-100000": [2], "operation_latency:0-100": [0] * 31 + [9000]}
    history = {"covered_ms": 3_615_000, "newest_ms": 15_000, "series": series}
    with testbed.start_node(binary) as node, browser.visit(f"http://{node.admin}/") as page:
        page.await_text("No problems")
        page.evaluate(f"const real = fetch; fetch = async (...request) => Response.json({{ ...await (await real(...request)).json(), "
                      f"history: {json.dumps(history)} }})")
        page.await_text("60 min ago")
        assert card(page, "HIT RATE")[0].startswith("75.0 %")
        assert card(page, "TOKENS COMPUTED")[0].startswith("3,100")
        assert card(page, "CACHE LATENCY, P99")[0].startswith("75.0 msmedian 1.8 ms")
        box = page.evaluate("(({ x, y, width, height }) => [x, y, width, height])(document.querySelector('#charts path.good').getBBox())")
        assert box == pytest.approx([0, 25, 100, 75], abs=0.01)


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
