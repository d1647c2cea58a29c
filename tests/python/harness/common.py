"""What the measuring scripts share: a release build, a node of their own, plain requests, the last line.

Only the standard library. A script prints `name: figure (target ...)` last and exits with 3 when the
figure falls short. A wrong result exits with 1, whatever the figure, and so does a crash or a missing program.
"""

import http.client
import json
import os
import pathlib
import statistics
import subprocess
import sys
import tempfile
import time

from harness import launcher

ROOT = pathlib.Path(__file__).resolve().parents[3]
READY_SECONDS = 60
TARGET_MISSED = 3
# Settings that give every business service a door on a free port, where `service_doors` are open.
SERVICES = {path.stem: {"port": 0} for path in sorted((ROOT / "config" / "services").glob("*.yaml"))}
# What scripts say of the trace that they take.
TRACE = "Mooncake's conversation trace: conversation_trace.jsonl of its repository's FAST25-release/traces"


def build(*what):
    """Builds every release binary, or what is named to cargo; answers the folder in which they lie.

    Always the whole workspace: cargo builds dependencies anew for every choice of packages. `SHOW_BINARIES` names a folder of
    binaries to use instead.
    """
    if built := os.environ.get("SHOW_BINARIES"):
        return pathlib.Path(built)
    arguments = ["cargo", "build", "--release", "--workspace", "--exclude", "ultrakv-test-features", "--locked", "--quiet"]
    arguments += what or ["--bins", "--features", "bench"]
    subprocess.run(arguments, cwd=ROOT, check=True)
    target = os.environ.get("CARGO_TARGET_DIR", ROOT / "target")
    return pathlib.Path(target) / "release"


def output(*command):
    """What a command prints. When it fails, so does the script, with the command's own words."""
    ended = subprocess.run([str(word) for word in command], capture_output=True, text=True)
    if ended.returncode:
        raise SystemExit(f"{' '.join(map(str, command))} ended with {ended.returncode}:\n{ended.stderr}")
    return ended.stdout


def trace_or_made(binary, path, folder):
    """The trace that was named; generated conversations where none was, which is said."""
    if path:
        if not path.is_file():
            raise SystemExit(f"there is no trace at {path}")
        return path
    made = folder / "generated.jsonl"
    print("no trace was named: generated conversations take its place, and their figures are not a real trace's")
    output(binary, "lab", "generate", "chat", "--seed", 101, "--requests", 5_000, "--out", made)
    return made


class Node(launcher.Process):
    """A process of `ultrakv start` on free loopback ports; gone when the `with` block ends."""

    def __init__(self, binary, config="", arguments=(), http="127.0.0.1:0"):
        self.folder = tempfile.TemporaryDirectory(prefix="ultrakv-show-")
        folder = pathlib.Path(self.folder.name)
        (folder / "node.yaml").write_text(config)
        self.announce = folder / "announce.json"
        super().__init__(binary, "--config", folder / "node.yaml", "--http", http,
                         "--admin", "127.0.0.1:0", "--announce", self.announce, *arguments, folder=self.folder)

    def launch(self):
        self.announce.unlink(missing_ok=True)
        super().launch()

    def start(self):
        """Runs `command`, also after the process has ended. Listeners on port 0 get new ports."""
        announce = self.announce
        self.launch()
        began = time.monotonic()
        while not announce.exists():
            if self.process.poll() is not None or time.monotonic() - began > READY_SECONDS:
                self.close()
                raise SystemExit(f"the node did not become ready:\n{self.log.read_text()}")
            time.sleep(0.02)
        self.read_addresses()

    def read_addresses(self):
        self.said = json.loads(self.announce.read_text())
        self.http, self.admin = self.said["http"], self.said["admin"]
        self.doors = {"http": self.http, "admin": self.admin, **self.said.get("services", {})}

    def resident_bytes(self, field="VmRSS"):
        """`VmHWM` is the peak."""
        for line in pathlib.Path(f"/proc/{self.process.pid}/status").read_text().splitlines():
            if line.startswith(f"{field}:"):
                return int(line.split()[1]) * 1024
        raise SystemExit("the kernel tells no resident size")

    def post(self, path, body, headers=None):
        return post(self.http, path, body, headers)

    def get(self, path, door="http", headers=None):
        connection = http.client.HTTPConnection(self.doors[door], timeout=120)
        connection.request("GET", path, headers=headers or {})
        answer = connection.getresponse()
        return answer.status, answer.read()


def post(address, path, body, headers=None):
    """Sends JSON, answers (status, parsed body)."""
    connection = http.client.HTTPConnection(address, timeout=120)
    connection.request("POST", path, json.dumps(body),
                       {"content-type": "application/json", **(headers or {})})
    answer = connection.getresponse()
    raw = answer.read()
    try:
        return answer.status, json.loads(raw)
    except ValueError:
        return answer.status, raw


def first_event_ms(address, path, body, headers=None):
    """Sends a streaming request; answers (ms until the first token's event, every event's data)."""
    connection = http.client.HTTPConnection(address, timeout=120)
    began = time.perf_counter()
    connection.request("POST", path, json.dumps(body),
                       {"content-type": "application/json", **(headers or {})})
    answer = connection.getresponse()
    if answer.status != 200:
        raise SystemExit(f"{path} answered {answer.status}: {answer.read()!r}")
    first, events = None, []
    for line in answer:
        if line.startswith(b"data:"):
            if first is None:
                first = (time.perf_counter() - began) * 1000
            events.append(line[5:].strip().decode())
    return first, events


def verdict(name, figure, target, holds=True, *, correct=True):
    """Prints the last line and ends the script.

    `holds` is for what a slow machine, a debug build or a short run may miss: speed, memory, hit ratio, the number of cases.
    `correct` is for what every run must get right.
    """
    print(f"{name}: {figure} (target {target}){'' if correct else ' WRONG RESULT'}", flush=True)
    sys.exit(1 if not correct else 0 if holds else TARGET_MISSED)


median = statistics.median
