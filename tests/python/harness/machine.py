"""Shows a node more hardware threads and slower disks than there are. Needs a C compiler."""

import contextlib
import pathlib
import tempfile

from harness import common


class Machine:
    def __init__(self, threads=None):
        self.folder = tempfile.TemporaryDirectory(prefix="ultrakv-show-")
        library = pathlib.Path(self.folder.name, "machine.so")
        common.output("cc", "-shared", "-fPIC", "-o", library, pathlib.Path(__file__).with_suffix(".c"))
        self.prefix = ["env", f"LD_PRELOAD={library}", f"FLUSH_DELAYS={self.folder.name}"]
        if threads:
            self.prefix.append(f"FAKE_THREADS={threads}")

    def adopt(self, node):
        """The node runs on this machine from its next start."""
        node.command = [*self.prefix, *node.command]

    @contextlib.contextmanager
    def slow_flushes(self, path, milliseconds):
        """Delays the flushes on the device of `path`. Yields a function that counts them."""
        setting = pathlib.Path(self.folder.name, str(path.stat().st_dev))
        setting.write_text(str(milliseconds))
        try:
            yield lambda: setting.read_text().count(".")
        finally:
            setting.unlink()
