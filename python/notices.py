"""Prints the licence notices of the third-party code in the `ultrakv` binary, for this machine or `CARGO_BUILD_TARGET`. Needs cargo."""

import json
import os
import re
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
NOTICE_PATH = re.compile(r"(^|[/_.])((un)?licen[cs]es?|copying|copyright|notice)([-_./]|$)", re.IGNORECASE)
NOT_LINKED_FOLDERS = {"benches", "examples", "fuzz", "tests"}

Package = dict[str, Any]


def run(*command: str) -> str:
    return subprocess.check_output(command, cwd=ROOT, encoding="utf-8")


def read(path: Path) -> str:
    return path.read_text(encoding="utf-8", errors="replace")


def folder(package: Package) -> Path:
    return Path(package["manifest_path"]).parent


def texts(package: Package) -> list[str]:
    """The package's licence files, with those of the C libraries in it, or else the standard text of the licence that it declares."""
    root = folder(package)
    paths = {path.relative_to(root) for path in root.rglob("*") if path.is_file() and path.suffix != ".rs"}
    paths = {path for path in paths if NOTICE_PATH.search(path.as_posix()) and not NOT_LINKED_FOLDERS.intersection(path.parts)}
    if package["license_file"]:
        paths.add(Path(package["license_file"]))
    found = [read(root / path) for path in sorted(paths)]
    # A licence in a subfolder covers only that folder.
    if package["license_file"] or any(len(path.parts) == 1 for path in paths):
        return found
    choices = re.split(r" OR |/", package["license"] or "") if " AND " not in (package["license"] or "") else []
    if "Apache-2.0" in choices:
        return [*found, read(ROOT / "LICENSE-APACHE")]
    if "MIT" in choices:
        holders = ", ".join(package["authors"]) or f"the authors of {package['name']}"
        return [*found, re.sub(r"Copyright .*", lambda _: f"Copyright (c) {holders}", read(ROOT / "LICENSE-MIT"), count=1)]
    declared = f"no text is known for {package['license']}" if package["license"] else "declares no licence"
    raise SystemExit(f"notices: {package['name']} {package['version']} has no licence file, and {declared}; see {root}")


def bundled(packages: list[Package]) -> Iterator[tuple[str, str]]:
    """What the binary contains without linking a package that has its licence: build scripts add Lua and Swagger UI."""
    folders = {package["name"]: folder(package) for package in packages}
    (header,) = folders["lua-src"].glob("lua-5.1.*/lua.h")
    (notice,) = re.findall(r"(?ms)^\* Copyright .*?(?=^\*{5})", read(header))
    yield f"Lua {header.parent.name.removeprefix('lua-')} (MIT)", re.sub(r"(?m)^\* ?", "", notice)
    (archive,) = folders["utoipa-swagger-ui-vendored"].glob("res/*.zip")
    with zipfile.ZipFile(archive) as files:
        (top,) = zipfile.Path(files).iterdir()
        for name in ("LICENSE", "NOTICE"):
            yield f"Swagger UI {top.name.removeprefix('swagger-ui-')} (Apache-2.0)", (top / name).read_bytes().decode()
    yield "Noto Sans and its Mono, Arabic, Hebrew and Symbols 2 fonts (OFL-1.1)", read(ROOT / "services/fonts/OFL.txt")
    yield "The Rust standard library (MIT OR Apache-2.0)", read(ROOT / "LICENSE-APACHE")


def components() -> Iterator[tuple[str, str]]:
    """Each with one of its texts."""
    host = os.environ.get("CARGO_BUILD_TARGET") or run("rustc", "--print", "host-tuple").strip()
    packages = json.loads(run("cargo", "metadata", "--quiet", "--locked", "--format-version=1", f"--filter-platform={host}"))["packages"]
    # The graph of `cargo metadata` has the features of the whole workspace and its tests, and so too many packages.
    tree = run("cargo", "tree", "--quiet", "--locked", "--package=ultrakv-node", "--edges=normal,no-proc-macro", "--prefix=none")
    linked = {tuple(line.split()[:2]) for line in tree.splitlines()}
    for package in packages:
        if package["source"] and (package["name"], f"v{package['version']}") in linked:
            title = f"{package['name']} {package['version']} ({package['license'] or 'see below'})"
            yield from ((title, text) for text in texts(package))
    yield from bundled(packages)


def main() -> None:
    sections: dict[str, tuple[str, set[str]]] = {}
    for title, text in components():
        sections.setdefault(" ".join(text.split()), (text.strip("\n"), set()))[1].add(title)
    lines = ["The ultrakv binary contains the following third-party software. Each text follows the components that come with it."]
    lines += ["Where a component offers a choice of licences, as Zstandard does, it is used under one that is named in its heading."]
    lines += ["The source of each Rust package is at https://crates.io/crates/NAME/VERSION."]
    for text, titles in sections.values():
        lines += ["", "=" * 100, *sorted(titles), "-" * 100, text]
    sys.stdout.buffer.write("\n".join([*lines, ""]).encode())


if __name__ == "__main__":
    main()
