"""Helpers for the scripts and tests of the Python client. They use the package in this tree, which needs `xxhash`."""

import contextlib
import functools
import itertools
import json
import os
import pathlib
import random
import signal
import socket
import subprocess
import time

from harness import common, nodes

KIB, MIB = 1 << 10, 1 << 20
PACKAGE = common.ROOT / "python"
# Nodes on few shared cores must not declare a busy peer dead.
LONG_TIMEOUTS = {"heartbeat_ms": 250, "election_ms_min": 800, "election_ms_max": 2000}


@functools.cache
def binary():
    """ULTRAKV_BIN, or else a release build. Clears the variables that a node would take for settings."""
    os.environ.pop("DATABASE_URL", None)
    variables = {name: os.environ.pop(name) for name in list(os.environ) if name.startswith(("ULTRAKV_", "KV_CACHE_"))}
    return variables.get("ULTRAKV_BIN") or common.build() / "ultrakv"


def start_node(binary, settings=None, **options):
    return common.Node(binary, json.dumps(settings or {}), **options)


def start_cluster(binary, count, settings=None, **options):
    settings = settings or {}
    return nodes.Cluster(binary, count, settings | {"cluster": LONG_TIMEOUTS | settings.get("cluster", {})}, **options)


def url(node):
    return f"http://{node.http}"


def address(node):
    host, port = node.http.rsplit(":", 1)
    return host, int(port)


def chain(count):
    """New keys."""
    return [os.urandom(16) for _ in range(count)]


def payload(key, size):
    """Incompressible bytes that depend on the key."""
    return random.Random(key).randbytes(size)


def split(memory, size):
    view = memoryview(memory)
    return [view[at : at + size] for at in range(0, len(view), size)]


def trace_chains(trace):
    """The keys of each request of a trace."""
    requests = [json.loads(line).get("hash_ids") for line in trace.read_text().splitlines()]
    return [[b"%d" % block for block in request] for request in requests if request]


def replay(clients, chains, block_tokens, block_bytes):
    """The clients take turns to load the cached prefix of a chain and store the rest. Returns the number of blocks that were loaded."""
    caches = [client.namespace("replay", tokens=block_tokens) for client in clients]
    block = clients[0].buffer(block_bytes)
    # Incompressible, so that no codec frees capacity.
    block[:] = payload(b"block", block_bytes)
    hits = 0
    for cache, keys in zip(itertools.cycle(caches), chains):
        found = cache.load(keys, [block] * len(keys))
        cache.store(keys, [block] * (len(keys) - found), start=found)
        hits += found
    return hits


def wait_until(condition, what, seconds=60):
    """Polls for a state of another process, and returns the condition's value."""
    began = polled = time.monotonic()
    while not (value := condition()):
        if (now := time.monotonic()) - began > seconds:
            raise TimeoutError(f"waited {seconds} s for {what}")
        # Costly polls would take a core from the awaited process. Cheap ones stay frequent, to catch a state that passes.
        time.sleep(0.002 + min(2 * (now - polled), (now - began) / 20, 0.1))
        polled = time.monotonic()
    return value


def kill(node):
    node.process.kill()
    node.process.wait()


@contextlib.contextmanager
def paused(node):
    """The node accepts connections, through the kernel, but does not run."""
    node.process.send_signal(signal.SIGSTOP)
    try:
        os.waitpid(node.process.pid, os.WUNTRACED)
        yield
    finally:
        node.process.send_signal(signal.SIGCONT)


def maps_client_memory(node):
    return process_maps_client_memory(node.process.pid)


def process_maps_client_memory(pid):
    return "memfd:ultrakv-buffer" in pathlib.Path(f"/proc/{pid}/maps").read_text()


def cpu_seconds(pid):
    """Reads the clock that `clock_getcpuclockid` would return; /proc counts in steps of 10 ms."""
    return time.clock_gettime(~pid << 3 | 2)


def timed(move, seconds):
    """Calls `move` again and again. Returns the sum of its results, and the exact seconds."""
    total, began = 0, time.perf_counter()
    while (elapsed := time.perf_counter() - began) < seconds:
        total += move()
    return total, elapsed


def metric(node, name):
    """The sum over all labels. A shard's counters lag by up to one of its ticks."""
    lines = node.get("/metrics", "admin")[1].decode().splitlines()
    return sum(float(line.rpartition(" ")[2]) for line in lines if line.startswith((f"{name} ", f"{name}{{")))


def certificate(folder, *options):
    """The files of a self-signed certificate for 127.0.0.1 and of its key. Needs `openssl`."""
    cert, key = pathlib.Path(folder, "cert.pem"), pathlib.Path(folder, "key.pem")
    request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
    common.output("openssl", *request.split(), *options, "-out", cert, "-keyout", key)
    return str(cert), str(key)


@contextlib.contextmanager
def process(command, port, seconds=60, **options):
    """Runs a server, from when it listens on the port until the `with` block ends."""
    server = subprocess.Popen([str(word) for word in command], stdin=subprocess.DEVNULL, start_new_session=True, **options)

    def listens():
        if server.poll() is not None:
            raise SystemExit(f"{command[0]} ended with {server.returncode}")
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), 1):
            return True
        time.sleep(0.05)
        return False

    try:
        wait_until(listens, f"{command[0]} to listen", seconds)
        yield server
    finally:
        server.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            server.wait(20)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        server.wait()


@contextlib.contextmanager
def valkey(program):
    """Yields the process and the port of a Valkey server without persistence."""
    (port,) = nodes.free_ports(1)
    command = [program, "--bind", "127.0.0.1", "--port", port, "--save", "", "--maxmemory-policy", "allkeys-lru"]
    with process(command, port, stdout=subprocess.DEVNULL) as server:
        yield server, port
