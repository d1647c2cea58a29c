"""The one place that runs `ultrakv start`. `common.Node` adds settings and addresses to it, and `nodes.Cluster` forms a cluster."""

import contextlib
import os
import pathlib
import re
import subprocess
import tempfile
import time

STOP_SECONDS = 20


class Process:
    """`ultrakv start` with exactly these arguments, in a folder of its own, until the `with` block ends. The options are `Popen`'s."""

    def __init__(self, binary, *arguments, folder=None, **options):
        self.folder = folder or tempfile.TemporaryDirectory(prefix="ultrakv-show-")
        self.log = pathlib.Path(self.folder.name, "node.log")
        self.command = [os.path.abspath(binary) if os.path.dirname(binary) else binary, "start", *arguments]
        self._options = {"cwd": self.folder.name} | options
        self.start()

    def launch(self):
        """Runs `command`, also after the process has ended, and does not wait for it."""
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self.command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=log, **self._options)

    def start(self):
        """A subclass also waits until the node is ready."""
        self.launch()

    def alive(self):
        return self.process.poll() is None

    def wait_for_log(self, pattern, count=1, seconds=300):
        """The matches in the log's complete lines, once there are so many."""
        deadline = time.monotonic() + seconds
        while True:
            may_log_more = self.alive() and time.monotonic() < deadline
            text = self.log.read_text(errors="replace").rpartition("\n")[0]
            found = re.findall(pattern, text)
            if len(found) >= count:
                return found
            assert may_log_more, f"the log lacks {pattern!r}:\n{text}"
            time.sleep(0.02)

    def close(self, seconds=STOP_SECONDS):
        self.process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(seconds)
        self.process.kill()
        self.process.wait()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()


class LocalCluster(Process):
    """`ultrakv start --nodes COUNT`, which forms a cluster by itself."""

    def __init__(self, binary, count, *arguments, **options):
        super().__init__(binary, "--nodes", str(count), *map(str, arguments), **options)

    def close(self, seconds=300):
        """It needs time to stop each of its nodes."""
        super().close(seconds)


def refusal(binary, *arguments, code=2, **options):
    """The message of a start that must end with this exit code."""
    with Process(binary, *arguments, **options) as node:
        assert node.process.wait(120) == code, node.log.read_text()
        return node.log.read_text()
