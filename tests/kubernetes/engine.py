"""Stands in for an engine in a pod. Usage: engine.py FUNCTION [NUMBER...], which prints the function's result as JSON."""

import collections
import contextlib
import functools
import http.client
import itertools
import json
import logging
import os
import pathlib
import random
import socket
import ssl
import sys
import threading
import time
import urllib.parse
from concurrent.futures import ThreadPoolExecutor

from ultrakv import Client, UnavailableError

# It outlasts the machines.
RESULTS = pathlib.Path("/share/results")
POD = socket.gethostname()
TOKEN = pathlib.Path("/etc/ultrakv/token").read_text()
URL = urllib.parse.urlsplit(os.environ["URL"])
CA = "/etc/ultrakv/ca.pem" if URL.scheme == "https" else None
connect = functools.partial(Client, URL.geturl(), TOKEN, ca=CA)
tls = CA and ssl.create_default_context(cafile=CA)
Connection = functools.partial(http.client.HTTPSConnection, context=tls) if tls else http.client.HTTPConnection


class Prompts:
    """Numbered prompts, whose blocks begin with their keys."""

    def __init__(self, client, model, blocks=16, block_bytes=16 << 10):
        self.cache = client.namespace(model, tokens=16)
        memory = client.buffer(blocks * block_bytes)
        memory[:] = random.randbytes(block_bytes) * blocks
        self.blocks = [memory[at:][:block_bytes] for at in range(0, len(memory), block_bytes)]

    def keys(self, number):
        return [b"%12d%4d" % (number, depth) for depth in range(len(self.blocks))]

    def store(self, number):
        for key, block in zip(self.keys(number), self.blocks, strict=True):
            block[: len(key)] = key
        return self.cache.store(self.keys(number), self.blocks) == len(self.blocks)

    def load(self, number):
        keys = self.keys(number)
        count = self.cache.load(keys, self.blocks)
        if [bytes(block[:16]) for block in self.blocks[:count]] != keys[:count]:
            (RESULTS / f"{POD}.wrong").touch()
        return count == len(keys)


def entry(method, name):
    """Whether the request succeeded, and the body of the response or the reason of the failure."""
    is_write = method == "PUT"
    path = f"/v1/kv/entries/{name}" + "?class=kept" * is_write
    with contextlib.closing(Connection(URL.netloc, timeout=10)) as connection:
        stage = "connecting"
        try:
            connection.connect()
            stage = "waiting"
            connection.request(method, path, name if is_write else None, {"authorization": f"Bearer {TOKEN}"})
            response = connection.getresponse()
            body = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            return False, f"{type(error).__name__}-{stage}"
    return (True, body) if response.status < 300 else (False, json.loads(body)["code"])


def write_entries():
    with (RESULTS / f"{POD}.entries").open("a", buffering=1) as log:
        for number in itertools.count():
            name = f"{POD}-{number}"
            is_written, reason = entry("PUT", name)
            print(name, "written" if is_written else reason, file=log)
            if not is_written:
                logging.warning("the write of %s failed: %s", name, reason)
            time.sleep(0.3)


def serve():
    """Loads and stores shared prompts, and writes entries. It touches a file whenever it is on its machine's socket."""
    threading.Thread(target=write_entries, daemon=True).start()
    client = connect()
    prompts = Prompts(client, "shared")
    while True:
        with contextlib.suppress(UnavailableError):
            if not prompts.load(number := random.randrange(100)):
                prompts.store(number)
            if client.nearest_node().is_local:
                (RESULTS / f"{POD}.local").touch()
        time.sleep(0.1)


def check_entries():
    lines = [line.split() for log in RESULTS.glob("*.entries") for line in log.read_text().splitlines()]
    written = [name for name, outcome in lines if outcome == "written"]
    failures = collections.Counter(outcome for _, outcome in lines if outcome != "written")
    lost = (name for name in written if not any(entry("GET", name) == (True, name) for _ in range(3)))
    return {"written": len(written), "failed": failures, "lost": list(itertools.islice(lost, 5))}


def store(first, count):
    return sum(map(Prompts(connect(), "idle").store, range(first, first + count)))


def load(first, count):
    return sum(map(Prompts(connect(), "idle").load, range(first, first + count)))


def flood(seconds, prompts_max):
    """32 threads load and store prompts of 32 MiB without a pause, on both transports and in blocks of two sizes."""
    end = time.monotonic() + seconds

    def work(thread):
        client = connect(transport=["auto", "tcp"][thread % 2], timeout=60, response_timeout=20)
        prompts = Prompts(client, *[("large", 16, 2 << 20), ("small", 512, 64 << 10)][thread // 2 % 2])
        counts = collections.Counter()
        while time.monotonic() < end:
            number = random.randrange(prompts_max // 2)
            try:
                counts["loaded" if prompts.load(number) else "stored" if prompts.store(number) else "declined"] += 1
            except UnavailableError as error:
                counts[error.code] += 1
        return counts

    return sum(ThreadPoolExecutor(32).map(work, range(32)), collections.Counter())


logging.basicConfig(format="%(asctime)s %(message)s", level=logging.INFO)
print(json.dumps(globals()[sys.argv[1]](*map(int, sys.argv[2:]))))
