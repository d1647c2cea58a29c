"""Helpers for the tests and benchmarks of restarts."""

import contextlib
import hashlib
import json
import pathlib
import tempfile

from ultrakv import Client

from harness import testbed
from harness.testbed import KIB, MIB

BLOCKS = 8
BLOCK_BYTES = 5 * KIB


@contextlib.contextmanager
def memory_folder(parent="/dev/shm"):
    with tempfile.TemporaryDirectory(prefix="ultrakv-test-", dir=parent) as folder:
        yield pathlib.Path(folder)


def settings(folder, bytes_max=8 * MIB):
    cache = {"bytes_max": bytes_max, "entry_bytes_max": MIB, "memory_path": str(folder)}
    return {"cache": cache, "services": {"other": {}}, "limits": {"drain_timeout": "1s"}}


def start_cluster(binary, folder, bytes_max=8 * MIB, **sections):
    overrides = {number: settings(folder / str(number), bytes_max) for number in range(3)}
    return testbed.start_cluster(binary, 3, sections, overrides=overrides)


def keep_address(node):
    """The node's next starts listen where this one does."""
    node.command[node.command.index("--http") + 1] = node.http


def start_with(node, *changes):
    """Starts the node once with these settings changed."""
    command = node.command
    node.command = [*command, *(f"--set={change}" for change in changes)]
    try:
        node.start()
    finally:
        node.command = command


def beginning(node):
    """What became of the blocks of the node's last run."""
    checks = json.loads(node.get("/readyz?verbose", "admin")[1])["checks"]
    return next(check["detail"] for check in checks if check["name"] == "memory")


def keys(prompt, count=BLOCKS):
    return [f"{prompt}/{number}".encode() for number in range(count)]


def blocks(prompt, user):
    """A search of files finds the user's name."""
    secret = f"{user}-secret".encode()
    return [secret + hashlib.shake_128(key).digest(BLOCK_BYTES - len(secret)) for key in keys(prompt)]


@contextlib.contextmanager
def namespace(node, user=None, service=None):
    with Client(testbed.url(node), service=service, timeout=120, response_timeout=60) as client:
        yield client.namespace("restarts", tokens=16).for_user(user)


def store(node, prompts, user=None, service=None):
    with namespace(node, user, service) as cache:
        for prompt in prompts:
            assert cache.for_request(will_keep=True).store(keys(prompt), blocks(prompt, user)) == BLOCKS


def loadable(node, prompts, user=None, service=None):
    """The number of blocks that load of each prompt. It checks their bytes."""
    counts = []
    with namespace(node, user, service) as cache:
        for prompt in prompts:
            buffers = [bytearray(BLOCK_BYTES) for _ in range(BLOCKS)]
            count = cache.load(keys(prompt), buffers)
            assert buffers[:count] == blocks(prompt, user)[:count], f"wrong bytes in prompt {prompt}"
            counts.append(count)
    return counts


def whole(node, prompts, user=None, service=None):
    return loadable(node, prompts, user, service).count(BLOCKS)


def flip_bit(path, bit):
    with path.open("r+b") as file:
        file.seek(bit // 8)
        (byte,) = file.read(1)
        file.seek(bit // 8)
        file.write(bytes([byte ^ 1 << bit % 8]))
