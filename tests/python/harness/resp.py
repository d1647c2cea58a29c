"""Helpers for the tests and scripts of the Redis protocol: a raw client, a reference server, and random commands."""

import contextlib
import pathlib
import random
import re
import shutil
import socket
import subprocess
import tempfile

from harness import nodes, testbed

SETTINGS = {"resp": {"bind": "127.0.0.1:0"}}
BLOCKS = {"services": {"default": {"resp_values": "blocks"}}}
# For benchmarks: rates are counted, with a limit that is never reached.
UNLIMITED = {"limits": {"block_rate": "4000000000/minute"}, "cache": {"bytes_max": 2 << 30}}
# Against a peer that keeps nothing.
IN_MEMORY = UNLIMITED | {"node": {"ephemeral": True}}
# In 2096, so that nothing expires during a run.
FUTURE_SECONDS = 4_000_000_000


def start_node(binary, settings=None):
    return testbed.start_node(binary, SETTINGS | (settings or {}))


def port(node) -> int:
    return int(node.said["resp"].rsplit(":", 1)[1])


def program(name: str) -> str | None:
    """Valkey's program, or else Redis's. Debian's redis-tools has the server under the name of a tool."""
    found = shutil.which(f"valkey-{name}") or shutil.which(f"redis-{name}")
    return found or (shutil.which("redis-check-rdb") if name == "server" else None)


@contextlib.contextmanager
def reference(*options):
    """Runs a real server without persistence, and yields its port."""
    executable, [number] = program("server"), nodes.free_ports(1)
    if not executable:
        raise SystemExit("put valkey-server or redis-server on the PATH")
    with tempfile.TemporaryDirectory(prefix="ultrakv-show-", ignore_cleanup_errors=True) as folder:
        server = pathlib.Path(folder, "redis-server")
        server.symlink_to(executable)
        command = [server, "--bind", "127.0.0.1", "--port", str(number), "--save", "", *map(str, options)]
        with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE) as process:
            try:
                if not any(b"Ready to accept" in line for line in process.stdout):
                    raise SystemExit("the reference server did not start")
                yield number
            finally:
                process.kill()


def encode(*words) -> bytes:
    words = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)


class Raw:
    """A client that returns each reply as its bytes; empty once the server has closed."""

    def __init__(self, number: int):
        self.socket = socket.create_connection(("127.0.0.1", number), timeout=60)
        self.file = self.socket.makefile("rb")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.file.close()
        self.socket.close()

    def read(self) -> bytes:
        line = self.file.readline()
        if line[:1] in (b"$", b"=") and int(line[1:]) >= 0:
            return line + self.file.read(int(line[1:]) + 2)
        if line[:1] in (b"*", b"%", b"~"):
            return line + b"".join(self.read() for _ in range(int(line[1:]) * (2 if line[:1] == b"%" else 1)))
        return line

    def call(self, *words) -> bytes:
        return self.pipeline([words])[0]

    def pipeline(self, commands) -> list[bytes]:
        self.socket.sendall(b"".join(encode(*words) for words in commands))
        return [self.read() for _ in commands]


def info(number: int) -> dict[str, str]:
    with Raw(number) as client:
        return dict(line.split(":", 1) for line in client.call("INFO").decode().splitlines() if ":" in line)


def random_command(rng: random.Random, keys: list[str]) -> list:
    """A command, valid or not, whose reply does not depend on the time or on the server's version."""
    pick = rng.choice
    key, some = pick(keys), rng.choices(keys, k=rng.randint(1, 4))
    value = pick([b"", b"7", b"-3", b"007", b"text", b"\r\n\0\xff", 2**63 - 1, -(2**63), b"x" * 5000])
    number = pick([0, 1, -1, 3, -4, 100, -100, 2**63 - 1, -(2**63), "1.5", "+1"])
    # Each time is new, because a stored one is exact only to a few milliseconds.
    at = FUTURE_SECONDS + rng.randrange(10**9)
    expiry = pick([[], [], ["EXAT", at], ["pxat", at * 1000], ["EX", 10**6], ["PXAT", 1]])
    options = pick([[], [], ["NX"], ["XX"], ["GET"], ["nx", "get"], ["XX", "GET"], ["NX", "XX"], ["KEEPTTL"], ["what"]])
    flags = pick([[], [], ["NX"], ["XX"], ["GT"], ["LT"], ["XX", "GT"], ["NX", "LT"], ["GT", "LT"], ["what"]])
    return pick([
        ["SET", key, value, *options, *expiry],
        ["set", key, value],
        ["SET", key, value, "EX", pick([0, -1, "x", 2**63 - 1])],
        [pick(["SETEX", "PSETEX"]), key, pick([10**9, 0]), value],
        [pick(["SETNX", "GETSET", "APPEND"]), key, value],
        [pick(["GET", "GET", "STRLEN", "TYPE", "GETDEL", "PERSIST", "INCR", "DECR"]), key],
        [pick(["INCRBY", "DECRBY"]), key, number],
        [pick(["MGET", "MGET", "EXISTS", "DEL", "UNLINK"]), *some],
        [pick(["MSET", "MSETNX"]), *(word for name in some for word in (name, value))],
        ["GETRANGE", key, pick([0, 1, -2, -100, 100, "x"]), pick([0, 2, -1, -3, 100])],
        ["GETEX", key, *pick([expiry, ["PERSIST"], ["KEEPTTL"]])],
        ["EXPIREAT", key, pick([at, at, 1, "x"]), *flags],
        [pick(["EXPIRE", "PEXPIRE"]), key, pick([-1, 0, 10**9, 2**63 - 1])],
        pick([["PING"], ["ECHO", value], ["GET"], ["TTL", "{t}absent"], ["NOSUCH", key]]),
    ])


def random_collection_command(rng: random.Random, keys: list[str]) -> list:
    """The same for collections. No reply depends on the order of a set, which is not defined."""
    pick = rng.choice
    key, other, some = pick(keys), pick(keys), rng.choices(keys, k=rng.randint(1, 3))
    item, second, third = rng.choices([b"", b"a", b"b", b"c", b"7", b"-3", b"\0\xff"], k=3)
    first, last = rng.choices([0, 0, 1, 2, -1, -1, -2, 100, -100, "x"], k=2)
    score, low, high = rng.choices([0, 1, 2.5, -4, "inf", "-inf", "(1", "nan"], k=3)
    end, scores = pick(["LEFT", "right", "up"]), pick([[], ["WITHSCORES"]])
    return pick([
        [pick(["HSET", "HMSET"]), key, item, second, second, third],
        [pick(["HSETNX", "HDEL", "HMGET", "SADD", "SADD", "SREM", "SMISMEMBER", "ZREM", "ZMSCORE", "HINCRBY"]), key, item, second],
        [pick(["HGET", "HEXISTS", "HSTRLEN", "SISMEMBER", "ZSCORE", "ZRANK", "ZREVRANK", "LPOS"]), key, item],
        [pick(["HGETALL", "HKEYS", "HVALS", "HLEN", "LLEN", "SCARD", "ZCARD", "LPOP", "RPOP", "ZPOPMIN", "TYPE", "BITCOUNT"]), key],
        [pick(["LPUSH", "RPUSH", "RPUSH", "LPUSHX"]), key, item, second, third],
        [pick(["LRANGE", "LTRIM", "ZRANGE", "ZREVRANGE", "ZREMRANGEBYRANK"]), key, first, last],
        [pick(["LREM", "LSET"]), key, first, item],
        pick([["LINDEX", key, pick([0, 1, -1, 9])], ["LINSERT", key, pick(["BEFORE", "after"]), item, second],
              ["LMOVE", key, other, end, "LEFT"]]),
        [pick(["SUNIONSTORE", "SINTERSTORE", "SDIFFSTORE"]), key, *some],
        ["ZADD", key, *pick([[], [], ["NX"], ["XX", "CH"], ["GT"], ["INCR"], ["NX", "LT"]]), score, item],
        ["ZADD", key, 1, item, 3, second],
        [pick(["ZRANGEBYSCORE", "ZREVRANGEBYSCORE"]), key, low, high, *scores, *pick([[], ["LIMIT", first, last]])],
        [pick(["ZCOUNT", "ZREMRANGEBYSCORE"]), key, low, high],
        [pick(["ZUNIONSTORE", "ZINTERSTORE"]), key, len(some), *some, *pick([[], ["AGGREGATE", "MAX"]])],
        pick([[pick(["RENAME", "RENAMENX", "COPY", "RPOPLPUSH"]), key, other], ["SMOVE", key, other, item]]),
        pick([["SETRANGE", key, pick([0, 3, -1]), item], ["SETBIT", key, pick([0, 9, -1]), pick([0, 1, 2])], ["DEL", key]]),
    ])


def is_same_reply(got: bytes, expected: bytes) -> bool:
    """A command with a key of the wrong type and an invalid argument may get either error."""
    parts = re.split(rb"-WRONGTYPE [^\r]*", got)
    return got == expected or bool(re.fullmatch(rb"-(?:WRONGTYPE|ERR) [^\r]*".join(map(re.escape, parts)), expected))


def compare(ours: int, theirs: int, seed: int, protocol: int, windows: int, tag: str = "{t}", command=random_command) -> int:
    """Sends the same pipelines to both ports and requires the same bytes back. Returns the number of commands."""
    rng, count = random.Random(seed), 0
    keys = [f"{tag}{seed}-{protocol}-{index}" for index in range(5)]
    with Raw(ours) as one, Raw(theirs) as other:
        for client in (one, other):
            assert client.call("HELLO", protocol)[:1] == (b"%" if protocol == 3 else b"*")
        for _ in range(windows):
            commands = [command(rng, keys) for _ in range(rng.randint(1, 12))]
            if rng.random() < 0.3:
                commands = [["MULTI"], *commands, [rng.choice(["EXEC", "EXEC", "EXEC", "DISCARD"])]]
            commands.append(["MGET", *keys])
            for words, got, expected in zip(commands, one.pipeline(commands), other.pipeline(commands), strict=True):
                is_same = is_same_reply(got, expected)
                assert is_same, f"seed {seed}: {words!r:.200} gave {got!r:.300}, not {expected!r:.300}, in {commands!r:.900}"
            count += len(commands)
    return count
