"""Helpers for the tests and benchmarks of backups."""

import json
import subprocess

from harness.persistence import Api, content


def run(binary, *arguments, node=None, env=None):
    """Runs `ultrakv backup`."""
    admin = ["--admin", node.admin] if node else []
    command = [str(word) for word in (binary, "backup", *arguments, *admin, "-o", "json")]
    return subprocess.run(command, capture_output=True, text=True, env=env, timeout=3600, check=False)


def backup(binary, *arguments, **options):
    """The result of a command that must succeed."""
    ended = run(binary, *arguments, **options)
    assert ended.returncode == 0, ended.stderr
    return json.loads(ended.stdout)


def fill(node, count, service="default"):
    """Stores `count` blocks and as many entries, and returns their names."""
    api, names = Api(node, service), [f"{service}-{number}" for number in range(count)]
    api.store(names, "&ack=committed")
    for name in names:
        status, body = api.call("PUT", f"/v1/kv/entries/{name}", content(name)[:100])
        assert status < 300, body
    return names


def equal(node, names, service="default"):
    """How many blocks, and how many entries, are as `fill` stored them."""
    api = Api(node, service)
    blocks = sum(block == content(name) for name, block in api.read(names).items())
    return blocks, sum(api.call("GET", f"/v1/kv/entries/{name}") == (200, content(name)[:100]) for name in names)
