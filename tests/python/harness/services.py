"""A client of the business services that knows only the Integration System's listener."""

import base64
import contextlib
import http.client
import json
import random
import struct
import time
import urllib.parse
import zlib
from collections.abc import Iterator
from typing import Any, NamedTuple

from harness import common, launcher

SETTINGS = {"service_doors": {"open": True}, "services": common.SERVICES, "limits": {"rates": False}, "model": {"folder": "built-in"}}
FREE_PORTS = ["--http=127.0.0.1:0", "--admin=127.0.0.1:0", *(f"--set=services.{name}.port=0" for name in common.SERVICES)]
MOUNTS = ("business-agents", "bul", "content-redundancy", "export-ia", "gamma")
AGENTS, BUL, DETECTOR, EXPORT, GAMMA = (f"/api/v1/{name}" for name in MOUNTS)


class Response(NamedTuple):
    status: int
    body: bytes
    warnings: list[str]

    def json(self) -> Any:
        return json.loads(self.body)


class Services:
    def __init__(self, address: str, seconds: float = 120) -> None:
        self.address, self.seconds = address, seconds

    @classmethod
    def of(cls, node: common.Node, seconds: float = 120) -> "Services":
        return cls(node.doors["integration_system"], seconds)

    def send(self, path: str, body: Any = None, method: str | None = None, **headers: str) -> Response:
        connection = http.client.HTTPConnection(self.address, timeout=self.seconds)
        headers = {"content-type": "application/json"} | {name.replace("_", "-"): value for name, value in headers.items()}
        content = body if body is None or isinstance(body, bytes) else json.dumps(body)
        connection.request(method or ("GET" if body is None else "POST"), path, content, headers)
        with connection.getresponse() as response:
            warnings = [urllib.parse.unquote(text) for text in response.headers.get_all("x-warning", [])]
            return Response(response.status, response.read(), warnings)

    def json(self, path: str, body: Any = None, method: str | None = None, **headers: str) -> Any:
        response = self.send(path, body, method, **headers)
        assert response.status < 300, (path, response)
        return response.json()

    def ended(self, path: str) -> Any:
        """The status of a task, once it has ended."""
        began = time.monotonic()
        while (status := self.json(path))["status"] not in ("completed", "failed"):
            waited = time.monotonic() - began
            assert waited < self.seconds, status
            # The pauses grow, so that polling neither slows the model nor meets the rate limit.
            time.sleep(min(1, 0.005 + waited / 5))
        return status

    def document(self, order: dict[str, Any], **headers: str) -> Any:
        return self.ended(f"{BUL}/tasks/{self.json(f'{BUL}/documents/generate', order, **headers)['task_id']}")

    def export(self, content: str, file_format: str, /, **fields: Any) -> Response:
        order = {"content": {"title": "Plan", "sections": [{"content": content}]}, "format": file_format, "quality_level": "basic"}
        status = self.ended(f"{EXPORT}/export/{self.json(f'{EXPORT}/export', order | fields)['task_id']}/status")
        assert status["status"] == "completed", status
        return self.send(status["file_path"])

    def campaign(self, **inputs: str) -> Any:
        """The last status of a run of the built-in workflow."""
        (template,) = self.json(f"{AGENTS}/workflow-templates")["templates"]
        path = f"{AGENTS}/workflows/{self.json(f'{AGENTS}/workflows', template)['workflow_id']}"
        self.json(f"{path}/execute", {"inputs": inputs})
        return self.ended(f"{path}/status")

    def fail_workflow(self) -> None:
        """Runs a workflow that divides by the number of its finished steps, which no check before the run knows."""
        step = {"name": "share", "step_type": "api_call", "parameters": {"target": "{{ 1 / steps|length }}"}}
        made = self.json(f"{AGENTS}/workflows", {"name": "Shares", "steps": [step]})
        path = f"{AGENTS}/workflows/{made['workflow_id']}"
        self.json(f"{path}/execute", {"inputs": {}})
        assert self.ended(f"{path}/status")["status"] == "failed"


def picture(side: int) -> str:
    """Markdown with a square PNG of noise."""

    def chunk(body: bytes) -> bytes:
        return struct.pack(">I", len(body) - 4) + body + struct.pack(">I", zlib.crc32(body))

    noise = random.Random(side)
    rows = zlib.compress(b"".join(bytes(1) + noise.randbytes(3 * side) for _ in range(side)))
    chunks = [b"IHDR" + struct.pack(">2I2B3x", side, side, 8, 2), b"IDAT" + rows, b"IEND"]
    file = b"\x89PNG\r\n\x1a\n" + b"".join(map(chunk, chunks))
    return f"![Noise](data:image/png;base64,{base64.b64encode(file).decode()})"


@contextlib.contextmanager
def local_cluster(binary: object, count: int, *arguments: object) -> Iterator[list[Services]]:
    """Runs `ultrakv start --nodes COUNT --services` on free ports, and yields a client of each node."""
    toy = [] if any(str(it).startswith("--model") for it in arguments) else ["--model=built-in"]
    with launcher.LocalCluster(binary, count, "--services", *toy, *FREE_PORTS, *arguments) as cluster:
        addresses = cluster.wait_for_log(r"integration_system +http://(\S+)", count, seconds=1800)
        yield [Services(address, seconds=1800) for address in addresses]
