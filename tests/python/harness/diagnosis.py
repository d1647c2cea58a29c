"""Helpers for the tests of `ultrakv doctor`."""

import json
import subprocess
from collections.abc import Iterable
from typing import Any

from harness import common
from harness.persistence import BLOCK_BYTES, Api, content

# A cache of 64 blocks.
SMALL = {"bytes_max": 64 * BLOCK_BYTES, "device": "cpu"}


def diagnose(node: common.Node) -> Any:
    """The report of `ultrakv doctor`, after checking its exit status."""
    ended = subprocess.run([node.command[0], "doctor", "--admin", node.admin, "--json"], capture_output=True, text=True)
    assert ended.stdout, ended.stderr
    report = json.loads(ended.stdout)
    assert ended.returncode == (5 if report["problems"] else 0), ended
    return report


def problems(node: common.Node) -> list[str]:
    return [finding["code"] for finding in diagnose(node)["findings"] if finding["is_problem"]]


def finding(node: common.Node, code: str) -> Any:
    """The finding with this code, or `None`."""
    return next((found for found in diagnose(node)["findings"] if found["code"] == code), None)


def use(node: common.Node, keys: Iterable[int], query: str = "") -> None:
    """Reads each block, and writes it if it is missing, as an engine does."""
    api = Api(node)
    for key in keys:
        if not api.read([str(key)]):
            status, body = api.block("PUT", f"{key}?tokens=1{query}", content(str(key)))
            assert status < 300, body
    api.close()
