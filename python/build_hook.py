"""Puts the version into a wheel, and the node and its third-party notices into that of the distribution `ultrakv`.

`WHEEL_BINARY` names a binary that is built already; if it is empty, the wheel has none.
"""

import json
import os
import platform
import re
import runpy
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PACKAGES = ("ultrakv", "ultra_adaptive_kv_cache_engine")
# By the field `e_machine` of an ELF header.
MACHINES = {62: "x86_64", 183: "aarch64"}


class WheelHook(BuildHookInterface):  # type: ignore[misc]
    def initialize(self, kind: str, build_data: dict[str, Any]) -> None:
        # The generated files last as long as this hook.
        self._folder = tempfile.TemporaryDirectory()
        if kind != "editable":
            self._add_version(build_data)
        binary = os.environ.get("WHEEL_BINARY")
        if self.metadata.name == "ultrakv" and binary != "":
            self._add_node(binary, build_data)

    def _add_version(self, build_data: dict[str, Any]) -> None:
        found = runpy.run_path(str(Path(__file__).parent / "ultrakv/_version.py"))
        for package in PACKAGES:
            module = Path(self._folder.name, package)
            module.write_text("".join(f"{name} = {found[name]!r}\n" for name in ("__version__", "__commit__")))
            build_data["force_include"][str(module)] = f"{package}/_version.py"

    def _add_node(self, binary: str | None, build_data: dict[str, Any]) -> None:
        if not shutil.which("cargo"):
            raise SystemExit("a wheel with the node needs Rust; for the client alone, run `pip install ./python`")
        binary = binary or self._compile()
        contents = Path(binary).read_bytes()
        machine = MACHINES.get(int.from_bytes(contents[18:20], "little"), platform.machine())
        glibc = max(map(int, re.findall(rb"\0GLIBC_2\.(\d+)", contents)), default=17)
        build_data.update(pure_python=False, tag=f"py3-none-manylinux_2_{glibc}_{machine}", shared_scripts={binary: "ultrakv"})
        notices = Path(self._folder.name, "THIRD-PARTY-NOTICES.txt")
        notices.write_bytes(subprocess.check_output([sys.executable, "-I", "python/notices.py"], cwd=self.root))
        build_data["force_include"][str(notices)] = f"ultrakv-{self.metadata.version}.dist-info/licenses/{notices.name}"

    def _compile(self) -> str:
        command = ["cargo", "build", "--release", "--locked", "--bin", "ultrakv", "--message-format", "json-render-diagnostics"]
        messages = map(json.loads, subprocess.check_output(command, cwd=self.root).splitlines())
        return next(str(message["executable"]) for message in messages if message.get("executable"))
