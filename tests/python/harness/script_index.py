"""Reads the index of the scripts, tests/show/README.md."""

import pathlib
import re
from typing import NamedTuple

from harness import common

INDEX = common.ROOT / "tests/show/README.md"
KINDS = ("check", "release", "measure", "engine")
ROW = re.compile(r"^\| \[(.+?)\]\((.+?)\) \| [^|]+ \| (\w+) \|(?: `(.+)`)? \|$", re.MULTILINE)


class BriefRun(NamedTuple):
    script: pathlib.Path
    kind: str
    arguments: list[str]


def brief_runs() -> dict[str, BriefRun]:
    """By the script's name."""
    rows = ROW.findall(INDEX.read_text())
    # A table cell escapes its bars.
    return {name: BriefRun(INDEX.parent / path, kind, arguments.replace("\\|", "|").split()) for name, path, kind, arguments in rows}
