"""Helpers for the tests and benchmarks of backups."""

import json
import struct
import subprocess

from xxhash import xxh3_64_intdigest as checksum

from harness.persistence import Api, content

PREAMBLE_BYTES = 20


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


def read_records(path):
    """The records of an archive, without their checksums."""
    data, records = path.read_bytes()[PREAMBLE_BYTES:], []
    while data:
        length = 8 + sum(struct.unpack_from("<II", data))
        records.append(data[:length])
        data = data[length + 8 :]
    return records


def write_records(path, records):
    """Replaces the records of an archive."""
    data = path.read_bytes()[:PREAMBLE_BYTES]
    for record in records:
        data += record + checksum(record, int.from_bytes(data[-8:], "little")).to_bytes(8, "little")
    path.write_bytes(data)
