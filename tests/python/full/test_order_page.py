"""The Integration System's page, in Chromium."""

import io

import pptx
import programs
from harness import browser, testbed
from harness.services import SETTINGS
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
