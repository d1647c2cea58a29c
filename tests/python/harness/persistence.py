"""Helpers for the tests and benchmarks of the disk tier."""

import concurrent.futures
import http.client
import json
import os
import re
import struct
import subprocess

from harness import launcher, testbed
from harness.testbed import KIB, wait_until

BLOCK_BYTES = 16 * KIB
STOP_SECONDS = 300
# A stop has time to write all memory. Members that stop together have no peer to hand their slots to.
LIMITS = {"shutdown_timeout": "4m", "drain_timeout": "1s"}


def settings(memory_bytes, disk_bytes, folder=None):
    persistence = {"enabled": True, "bytes_max": disk_bytes} | ({"path": str(folder)} if folder else {})
    return {"cache": {"bytes_max": memory_bytes}, "persistence": persistence, "limits": LIMITS}


def without_write_budget(settings):
    """For a test that writes a small volume over many times."""
    return settings | {"persistence": settings["persistence"] | {"write_bytes_per_day": 1 << 50}}


def status(node):
    return json.loads(node.get("/status", "admin")[1])


def admin(node, method, path, body=None):
    """Calls the admin API. Returns the status and the parsed body."""
    connection = http.client.HTTPConnection(node.admin, timeout=120)
    connection.request(method, path, body and json.dumps(body), {"content-type": "application/json"})
    response = connection.getresponse()
    return response.status, json.loads(response.read())


def report(node):
    """The statistics of the node's disk tier."""
    return status(node)["disk"]


def loaded(node):
    wait_until(lambda: report(node)["status"] == "ready", "the disk tier to load")
    return node


def stop(*members):
    """Stops the nodes cleanly, all at once."""
    for node in members:
        node.process.terminate()
    for node in members:
        assert node.process.wait(STOP_SECONDS) == 0, node.log.read_text()


def start(*members):
    """Starts the nodes again, all at once because a member waits for a quorum."""
    with concurrent.futures.ThreadPoolExecutor(len(members)) as pool:
        list(pool.map(lambda node: node.start(), members))
    for node in members:
        loaded(node)


def restart(*members):
    stop(*members)
    start(*members)


def settings_flags(node):
    at = node.command.index("--announce")
    return node.command[2:at] + node.command[at + 2 :]


def refused_start(node, *changes):
    """The error code of a start with these settings changed."""
    flags = [*settings_flags(node), *(f"--set={change}" for change in changes)]
    message = launcher.refusal(node.command[0], *flags, code=1, cwd=node.folder.name)
    return re.search(r"error\[(\w+)\]", message)[1]


def storage(node, command):
    """The result of `ultrakv storage COMMAND` with the node's settings."""
    arguments = [node.command[0], "storage", command, *settings_flags(node), "-o", "json"]
    return json.loads(subprocess.check_output(arguments, cwd=node.folder.name))


def drop_page_cache(folder):
    for path in folder.iterdir():
        with path.open("rb") as file:
            os.fdatasync(file)
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def content(name):
    return testbed.payload(name, BLOCK_BYTES)


class Api(http.client.HTTPConnection):
    """One connection to a node's main listener, for one service."""

    def __init__(self, node, service="default"):
        super().__init__(node.http, timeout=120)
        self.service = service

    def call(self, method, path, body=None, headers=None):
        """Returns the status and the body."""
        self.request(method, path, body, {"x-ultrakv-service": self.service, **(headers or {})})
        response = self.getresponse()
        return response.status, response.read()

    def block(self, method, name, body=None):
        return self.call(method, f"/v1/kv/blocks/{name}", body)

    def entry(self, method, name, body=None):
        return self.call(method, f"/v1/kv/entries/{name}", body)

    def store(self, names, query=""):
        for name in names:
            status, body = self.block("PUT", f"{name}?tokens=1{query}", content(name))
            assert status == 201, body

    def batch(self, route, names):
        status, body = self.call("POST", f"/v1/kv/{route}", json.dumps({"keys": names}), {"content-type": "application/json"})
        assert status == 200, body
        return body

    def read(self, names):
        """The payloads of those blocks that are found, by name."""
        found = {}
        for first in range(0, len(names), 32):
            part = names[first : first + 32]
            frames, at = self.batch("get", part), 0
            for name in part:
                is_found, length = struct.unpack_from("<B7xQ", frames, at)
                at += 24 + length
                if is_found:
                    found[name] = frames[at - length : at]
        return found
