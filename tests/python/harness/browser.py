"""Drives headless Chromium through the DevTools protocol, over a pipe. It resolves no host but loopback."""

import base64
import contextlib
import json
import os
import pathlib
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from typing import IO, Any

from harness.testbed import wait_until

CHROMIUM = shutil.which("chromium")
MISSING = "Chromium is not installed: apt-get install chromium"
FLAGS = [
    "--headless", "--no-sandbox", "--disable-gpu", "--no-first-run", "--no-proxy-server", "--hide-scrollbars",
    "--disable-background-networking", "--disable-component-update", "--disable-breakpad", "--disable-sync",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", "--remote-debugging-pipe",
]


class Page:
    def __init__(self, commands: IO[bytes], replies: IO[bytes]) -> None:
        self._commands, self._replies, self._unread, self._last_id = commands, replies, b"", 0
        self._session: dict[str, str] = {}
        self._events: list[dict[str, Any]] = []
        target = self.call("Target.createTarget", url="about:blank")
        self._session = self.call("Target.attachToTarget", flatten=True, **target)
        for domain in ("Runtime", "Log", "Network"):
            self.call(f"{domain}.enable")

    def call(self, method: str, **params: Any) -> Any:
        self._last_id += 1
        self._commands.write(json.dumps({"id": self._last_id, "method": method, "params": params, **self._session}).encode() + b"\0")
        while True:
            while b"\0" not in self._unread:
                received = self._replies.read(1 << 20)
                assert received, "Chromium exited"
                self._unread += received
            text, self._unread = self._unread.split(b"\0", 1)
            message = json.loads(text)
            if message.get("id") == self._last_id:
                assert "result" in message, message
                return message["result"]
            self._events.append(message)

    def events(self, method: str) -> list[Any]:
        return [event["params"] for event in self._events if event.get("method") == method]

    def evaluate(self, expression: str) -> Any:
        reply = self.call("Runtime.evaluate", expression=expression, returnByValue=True)
        assert "exceptionDetails" not in reply, reply
        return reply["result"].get("value")

    def text(self) -> str:
        """The visible text."""
        return self.evaluate("document.body?.innerText ?? ''")

    def await_text(self, text: str) -> None:
        wait_until(lambda: text in self.text(), f"the page to show {text!r}")

    def submit(self, text: str) -> None:
        """Types into the focused field, and presses Enter."""
        self.call("Input.insertText", text=text)
        self.call("Input.dispatchKeyEvent", type="keyDown", key="Enter", text="\r", windowsVirtualKeyCode=13)

    def screenshot(self, path: pathlib.Path) -> None:
        """The whole page, 1 280 pixels wide, in the dark theme."""
        self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": "dark"}])
        height = 100
        for _ in range(2):
            self.call("Emulation.setDeviceMetricsOverride", width=1280, height=height, deviceScaleFactor=1, mobile=False)
            height = self.evaluate("document.documentElement.scrollHeight")
        path.write_bytes(base64.b64decode(self.call("Page.captureScreenshot")["data"]))


@contextlib.contextmanager
def visit(url: str) -> Iterator[Page]:
    assert CHROMIUM, MISSING
    with tempfile.TemporaryDirectory(prefix="ultrakv-chromium-", ignore_cleanup_errors=True) as profile:
        # Chromium reads commands from descriptor 3 and replies on 4.
        command = ["sh", "-c", f'exec "$@" 3<&0 4>&1 <{os.devnull} >{os.devnull}', "sh", CHROMIUM, f"--user-data-dir={profile}", *FLAGS]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, bufsize=0) as process:
            try:
                assert process.stdin and process.stdout
                page = Page(process.stdin, process.stdout)
                page.call("Page.navigate", url=url)
                yield page
            finally:
                process.terminate()
