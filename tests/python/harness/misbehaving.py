"""Clients that break the rules of the binary protocol, for tests/show/faults/misbehaving-clients and the Python tests.

Each case is a context manager. It asserts what the node does to the offender, and yields while the offence lasts.
"""

import contextlib
import fcntl
import json
import mmap
import os
import pathlib
import socket
import struct
import subprocess
import sys
import threading

import xxhash
from ultrakv import AuthenticationError, Client

from harness import testbed
from harness.testbed import MIB, chain, payload

HELLO, REGISTER, UNREGISTER, LOCATE, LOAD, STORE, BLOCK, ERROR = 1, 2, 3, 4, 5, 6, 128, 255
TOKENS = {"alpha": "token-of-alpha-0123456789", "beta": "token-of-beta-0123456789", "alpha:read": "reader-of-alpha-0123456789"}
BUDGET = 128 * MIB
MODEL = "org/model@1"


def settings(folder):
    """A node with two services: alpha keeps the rules and beta breaks them."""
    tokens = pathlib.Path(folder, "tokens")
    tokens.write_text("".join(f"{scope} {token}\n" for scope, token in TOKENS.items()))
    tokens.chmod(0o600)
    return {"auth": {"token_file": str(tokens)}, "services": {"alpha": {}, "beta": {}}, "cache": {"bytes_max": BUDGET}}


def frame(kind, body=b""):
    return struct.pack("<BBHI", 0xB5, kind, 0, len(body)) + body


def request(keys, items=None, handle=None, **options):
    """`items` are (index, region, offset, length). Version 2 needs `handle`, which is (handle, kept)."""
    text = json.dumps({"model": MODEL, **options}).encode()
    body = struct.pack("<I", len(text)) + text + (struct.pack("<QI", *handle) if handle else b"")
    body += struct.pack(f"<I{len(keys)}H", len(keys), *map(len, keys)) + b"".join(keys)
    if items is not None:
        body += struct.pack("<I", len(items)) + b"".join(struct.pack("<IIQQ", *item) for item in items)
    return body


def checksum(data):
    return struct.pack("<Q", xxhash.xxh3_64_intdigest(data))


class Raw(contextlib.AbstractContextManager):
    """A connection that sends whatever it is given."""

    def __init__(self, node, local=False, hello=True, version=1, service="beta"):
        if local:
            name = json.loads(node.get("/v1/kv/nodes", headers={"authorization": f"Bearer {TOKENS['beta']}"})[1])["local"]
            self.socket = socket.socket(socket.AF_UNIX)
            self.socket.connect("\0" + name[1:] if name.startswith("@") else name)
        else:
            self.socket = socket.create_connection(testbed.address(node))
        self.socket.settimeout(60)
        self.reader = self.socket.makefile("rb")
        self.send = self.socket.sendall
        if hello:
            self.send(frame(HELLO, json.dumps({"version": version, "token": TOKENS[service]}).encode()))
            assert self.response()[0] == HELLO

    def __exit__(self, *_):
        self.reader.close()
        self.socket.close()

    def response(self):
        _, kind, _, length = struct.unpack("<BBHI", self.reader.read(8))
        return kind, self.reader.read(length)

    def error(self):
        kind, body = self.response()
        assert kind == ERROR, (kind, body)
        problem = json.loads(body)
        assert 400 <= problem["status"] < 500 and problem["code"], problem
        return problem

    def is_closed(self):
        with contextlib.suppress(ConnectionResetError):
            return not self.reader.read(1)
        return True

    def register(self, number, fd):
        socket.send_fds(self.socket, [frame(REGISTER, struct.pack("<I", number))], [fd])


@contextlib.contextmanager
def memfd(size, sealed=True):
    fd = os.memfd_create("offender", os.MFD_ALLOW_SEALING)
    try:
        os.posix_fallocate(fd, 0, size)
        if sealed:
            fcntl.fcntl(fd, fcntl.F_ADD_SEALS, fcntl.F_SEAL_SHRINK)
        yield fd
    finally:
        os.close(fd)


@contextlib.contextmanager
def repeating(action):
    """Repeats an action on a thread."""
    stop = threading.Event()

    def run():
        while not stop.wait(0.0002):
            action()

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


@contextlib.contextmanager
def beta(node, tokens=None):
    with Client(testbed.url(node), TOKENS["beta"]) as client:
        yield client.namespace(MODEL, tokens=tokens)


@contextlib.contextmanager
def disconnects_during_a_store(node):
    keys = chain(1)
    data = payload(keys[0], 4 * MIB)
    # More than the budget in total, so a leak of reservations would exhaust it.
    for _ in range(8):
        with Raw(node) as raw:
            raw.send(frame(STORE, request(keys, [(0, 0, 0, BUDGET // 5)])) + data)
    yield
    with beta(node) as cache:
        assert cache.lookup(keys) == 0
        assert cache.store(keys, [data]) == 1
        assert cache.load(keys, [found := bytearray(len(data))]) == 1 and found == data


KILLED = """
import os, sys, ultrakv
client = ultrakv.Client(sys.argv[1], sys.argv[2], "local")
cache, memory, keys = client.namespace("killed"), client.buffer(8 << 20), [os.urandom(16)]
cache.store(keys, [memory])
print(cache.load(keys, [memory]), flush=True)
while True:
    cache.load(keys, [memory])
"""


@contextlib.contextmanager
def is_killed_during_a_shared_load(node):
    command = [sys.executable, "-c", KILLED, testbed.url(node), TOKENS["beta"]]
    with subprocess.Popen(command, stdout=subprocess.PIPE, cwd=testbed.PACKAGE) as client:
        try:
            assert client.stdout.readline() == b"1\n"
        finally:
            client.kill()
    yield


@contextlib.contextmanager
def stalls_in_stores(node):
    with contextlib.ExitStack() as stack:
        for _ in range(8):
            stack.enter_context(Raw(node)).send(frame(STORE, request(chain(1), [(0, 0, 0, BUDGET // 5)])) + bytes(1000))
        yield


@contextlib.contextmanager
def stops_reading(node):
    # A full cache declines a block that saves fewer tokens for each byte than the others.
    with contextlib.ExitStack() as stack, beta(node, tokens=4096) as cache:
        for _ in range(3):
            keys = chain(1)
            assert cache.store(keys, [payload(keys[0], 16 * MIB)]) == 1
            raw = stack.enter_context(Raw(node))
            raw.send(frame(LOAD, request(keys, [(0, 0, 0, 16 * MIB)])) * 8)
            assert raw.response()[0] == BLOCK
        yield


@contextlib.contextmanager
def shrinks_its_buffer(node):
    keys = chain(1)
    with beta(node) as cache:
        assert cache.store(keys, [payload(keys[0], MIB)]) == 1
    with Raw(node, local=True) as raw, memfd(MIB, sealed=False) as fd:
        raw.register(1, fd)
        raw.error()
    for offset in (1, MIB, 2**64 - 1):
        with Raw(node, local=True) as raw, memfd(MIB) as fd:
            raw.register(1, fd)
            assert raw.response()[0] == REGISTER
            raw.send(frame(LOAD, request(keys, [(0, 1, offset, MIB)])))
            raw.error()
    # The seal forbids truncation, but the client can still discard the pages.
    with Raw(node, local=True) as raw, memfd(MIB) as fd, mmap.mmap(fd, MIB) as memory:
        raw.register(1, fd)
        assert raw.response()[0] == REGISTER
        with repeating(lambda: memory.madvise(mmap.MADV_REMOVE)):
            for _ in range(20):
                raw.send(frame(LOAD, request(keys, [(0, 1, 0, MIB)])))
                while (kind := raw.response()[0]) == BLOCK:
                    pass
                assert kind == LOAD
            yield
    with beta(node) as cache:
        assert cache.load(keys, [found := bytearray(MIB)]) == 1 and found == payload(keys[0], MIB)


@contextlib.contextmanager
def rewrites_its_buffer(node):
    """A block is refused, or has exactly the bytes that its checksum covers."""
    data = payload(b"rewritten", MIB)
    with memfd(MIB) as fd, mmap.mmap(fd, MIB) as memory, beta(node) as cache:

        def store():
            keys, found = chain(1), bytearray(MIB)
            with Raw(node, local=True) as raw:
                raw.register(1, fd)
                assert raw.response()[0] == REGISTER
                raw.send(frame(STORE, request(keys, [(0, 1, 0, MIB)])) + checksum(data))
                kind, body = raw.response()
            if kind == ERROR:
                assert json.loads(body)["code"] == "checksum_mismatch" and cache.lookup(keys) == 0
            else:
                assert cache.load(keys, [found]) == 1 and found == data
            return kind

        def flip():
            memory[MIB // 2] ^= 1

        assert store() == ERROR
        memory[:] = data
        assert store() == STORE
        with repeating(flip):
            for _ in range(10):
                store()
            yield


@contextlib.contextmanager
def names_another_service(node):
    keys, found = chain(2), bytearray(6)
    with Client(testbed.url(node), TOKENS["alpha"]) as client, beta(node) as foreign:
        own = client.namespace(MODEL)
        assert own.store(keys[:1], [b"secret"]) == 1
        assert foreign.lookup(keys) == 0 and foreign.load(keys, [found]) == 0 and found == bytes(6)
        assert foreign.store(keys, [b"forged", b"forged"]) == 2
        assert own.lookup(keys) == 1 and own.load(keys, [found]) == 1 and found == b"secret"
    with Client(testbed.url(node), TOKENS["beta"], service="alpha") as client:
        try:
            client.namespace(MODEL).lookup(keys)
        except AuthenticationError as error:
            assert error.code == "service_mismatch"
        else:
            raise AssertionError("a token of beta was accepted for alpha")
    yield


@contextlib.contextmanager
def sends_malformed_frames(node):
    keys = chain(2)
    malformed = {
        "unknown kind": frame(99),
        "wrong magic": bytes(8),
        "huge frame": struct.pack("<BBHI", 0xB5, LOCATE, 0, 2**32 - 1),
        "truncated chain": frame(LOCATE, request(keys)[:-1]),
        "huge key count": frame(LOCATE, request([])[:-4] + b"\xff" * 4),
        "no keys": frame(LOCATE, request([])),
        "empty key": frame(LOCATE, request([b""])),
        "long key": frame(LOCATE, request([bytes(513)])),
        "unknown option": frame(LOCATE, request(keys, colour="red")),
        "index past the chain": frame(LOAD, request(keys, [(2, 0, 0, 1)])),
        "indices out of order": frame(LOAD, request(keys, [(1, 0, 0, 1), (0, 0, 0, 1)])),
        "unknown region": frame(LOAD, request(keys, [(0, 7, 0, 1)])),
        "huge block": frame(STORE, request(keys, [(0, 0, 0, 2**63)])),
        "wrong checksum": frame(STORE, request(keys, [(0, 0, 0, 1)])) + b"x" + checksum(b"y"),
        "no descriptor": frame(REGISTER, struct.pack("<I", 1)),
    }
    for local in (False, True):
        for name, data in malformed.items():
            with Raw(node, local) as raw:
                raw.send(data)
                try:
                    raw.error()
                except (AssertionError, struct.error, OSError) as error:
                    raise AssertionError(f"{name} was not refused with an error") from error
        with Raw(node, local, hello=False) as raw:
            raw.send(frame(LOCATE, request(keys)))
            raw.error()
            assert raw.is_closed()
    yield


CASES = [
    disconnects_during_a_store,
    is_killed_during_a_shared_load,
    stalls_in_stores,
    stops_reading,
    shrinks_its_buffer,
    rewrites_its_buffer,
    names_another_service,
    sends_malformed_frames,
]


def well_behaved_round(client):
    """Stores and loads a new chain, through shared memory where the client can."""
    cache, keys = client.namespace(MODEL), chain(4)
    blocks = [payload(key, MIB) for key in keys]
    assert cache.store(keys, blocks) == 4
    memory = client.buffer(4 * MIB)
    assert cache.load(keys, testbed.split(memory, MIB)) == 4
    assert bytes(memory) == b"".join(blocks)
