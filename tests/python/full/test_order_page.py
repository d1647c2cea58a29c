"""The Integration System's page, in Chromium."""

import io

import pptx
import programs
from harness import browser, testbed
from harness.services import BUL, SETTINGS, Services
from model_server import stream

TOKEN = "token-of-bul-0123456789"


def test_a_document_is_ordered_previewed_and_downloaded(binary, serve, tmp_path):
    assert browser.CHROMIUM or programs.missing("chromium")
    model = serve("m")
    model.play(stream({"content": "# Año nuevo\n\n## Idea\n\n- <script>alert(1)</script> and"}, reason="length"))
    (tmp_path / "tokens").write_text(f"integration_system:write,bul:write {TOKEN}\n")
    (tmp_path / "tokens").chmod(0o600)
    started = testbed.start_node(binary, SETTINGS | {"auth": {"token_file": str(tmp_path / "tokens")}}, arguments=["--model", model.url])
    with started as node, browser.visit(f"http://{node.doors['integration_system']}/") as page:
        page.await_text("Order a document")
        testbed.wait_until(lambda: page.evaluate("document.readyState") == "complete", "the page's script")
        page.call("Page.setDownloadBehavior", behavior="allow", downloadPath=str(tmp_path))
        page.evaluate("query.value = 'Slides for the new year'; type.value = 'presentation'; document.getElementById('write').click()")
        page.await_text("Token for")
        page.evaluate("token.focus()")
        page.submit(TOKEN)
        page.await_text("Unfinished.")
        assert "reached its length limit" in page.text()
        assert "<li>&lt;script&gt;alert(1)" in page.evaluate("preview.srcdoc")
        page.evaluate("document.getElementById('download').click()")
        file = tmp_path / "Año-nuevo.pptx"
        testbed.wait_until(file.exists, "the download")
        assert [slide.shapes.title.text for slide in pptx.Presentation(io.BytesIO(file.read_bytes())).slides] == ["Año nuevo", "Idea"]
        assert page.events("Runtime.exceptionThrown") == []
        assert node.get("/", "integration_system")[1].startswith(b"{")


def test_a_draft_is_corrected_and_found_again(binary, serve, tmp_path):
    assert browser.CHROMIUM or programs.missing("chromium")
    model = serve("m")
    model.play(stream({"content": "Sure! Here it is.\n\n# Offer\n\nForty wheels."}))
    (tmp_path / "<i>prices.csv").write_text("wheel;48 €\r\n", encoding="utf-16")
    started = testbed.start_node(binary, SETTINGS, arguments=["--model", model.url])
    with started as node, browser.visit(f"http://{node.doors['integration_system']}/") as page:

        def click(selector):
            page.evaluate(f"window.confirm = () => true; document.querySelector('{selector}').click()")

        def type_into(field, text):
            page.evaluate(f"{field}.focus(); {field}.select()")
            page.call("Input.insertText", text=text)

        def reload():
            page.evaluate("document.body.replaceChildren()")
            page.call("Page.reload")

        page.await_text("References")
        testbed.wait_until(lambda: page.evaluate("document.readyState") == "complete", "the page's script")
        chooser = page.call("Runtime.evaluate", expression="document.getElementById('upload')")["result"]["objectId"]
        page.call("DOM.setFileInputFiles", objectId=chooser, files=[str(tmp_path / "<i>prices.csv")])
        page.await_text("<i>prices.csv wheel;48 €")
        type_into("query", "An offer of cheese")
        click("#write")
        page.await_text("Done.")
        assert "wheel;48" in model.bodies[0].decode()

        type_into("editor", "# Final offer\n\nFifty wheels.")
        reload()
        page.await_text("Not saved yet.")
        assert page.evaluate("[query.value, editor.value]") == ["An offer of cheese", "# Final offer\n\nFifty wheels."]
        page.call("Page.setDownloadBehavior", behavior="allow", downloadPath=str(tmp_path))
        page.evaluate("format.value = 'markdown'")
        click("#download")
        testbed.wait_until((tmp_path / "Final-offer.md").exists, "the download")
        assert "Fifty wheels" in (tmp_path / "Final-offer.md").read_text()

        Services.of(node).json(f"{BUL}/processor/stop", {})
        click("#write")
        page.await_text("Waiting…")
        reload()
        page.await_text("Waiting…")
        click("#cancel")
        page.await_text("cheese Cancelled")
        click("#documents li:last-child a")
        page.await_text("Done.")
        assert "Fifty wheels" in page.evaluate("preview.srcdoc")

        click("#documents li:last-child button")
        click("#references button")
        testbed.wait_until(lambda: "Final offer" not in page.text() and "prices.csv" not in page.text(), "the deletions")
        assert page.events("Runtime.exceptionThrown") == []


def test_excels_plain_spanish_csv_goes_from_its_refusal_to_a_document(binary, serve, tmp_path):
    assert browser.CHROMIUM or programs.missing("chromium")
    model = serve("m")
    model.play(lambda body, _: stream({"content": next(it for it in body["messages"][0]["content"].splitlines() if "2,40" in it)}))
    (tmp_path / "precios.csv").write_text("Piña;2,40 €\r\n", encoding="cp1252")
    started = testbed.start_node(binary, SETTINGS, arguments=["--model", model.url])
    with started as node, browser.visit(f"http://{node.doors['integration_system']}/") as page:
        page.await_text("References")
        testbed.wait_until(lambda: page.evaluate("document.readyState") == "complete", "the page's script")
        field = page.call("Runtime.evaluate", expression="document.getElementById('upload')")["result"]["objectId"]
        page.call("DOM.setFileInputFiles", objectId=field, files=[str(tmp_path / "precios.csv")])
        page.await_text("`precios.csv` cannot be read: not valid UTF-8")
        assert "CSV UTF-8" in page.text() and Services.of(node).json(f"{BUL}/references")["references"] == []
        page.evaluate("encoding.value = [...encoding.options].find((it) => it.text.startsWith('Piña €')).value; recoded.click()")
        page.await_text("precios.csv Piña;2,40 €")
        page.evaluate("query.value = 'Una oferta de fruta'; document.getElementById('write').click()")
        page.await_text("Done.")
        assert "Piña;2,40 €" in page.evaluate("preview.srcdoc")
        assert page.events("Runtime.exceptionThrown") == []
