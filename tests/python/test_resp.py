"""The Redis protocol: replies compared with a real server's, real clients, limits, tokens and blocks."""

import concurrent.futures
import contextlib
import os
import random
import re
import socket
import subprocess
import time

import programs
import pytest
import redis
from harness import diagnosis, misbehaving, resp, testbed
from harness.misbehaving import TOKENS
from harness.resp import Raw, encode
from harness.testbed import MIB

OK = b"+OK\r\n"


def program(name):
    return resp.program(name) or programs.missing(f"redis-{name}")


@pytest.fixture(scope="module")
def served(binary):
    with resp.start_node(binary) as node:
        yield node


@pytest.fixture
def port(served):
    return resp.port(served)


@pytest.fixture(scope="module")
def reference():
    program("server")
    with resp.reference() as port:
        yield port


@pytest.mark.parametrize(("seed", "protocol", "tag"), [(1, 2, "{t}"), (2, 3, "{t}"), (3, 2, "")])
def test_random_commands_get_the_replies_of_a_real_server(port, reference, seed, protocol, tag):
    resp.compare(port, reference, seed, protocol, 120, tag)


@pytest.mark.parametrize(("seed", "protocol", "tag"), [(4, 2, ""), (5, 3, "{t}")])
def test_random_commands_on_collections_get_the_replies_of_a_real_server(port, reference, seed, protocol, tag):
    resp.compare(port, reference, seed, protocol, 250, tag, resp.random_collection_command)


def test_every_command_survives_extreme_arguments(binary):
    numbers = [0, 1, -1, 2, 3, 7, 2**31, 2**32, 2**63 - 1, -(2**63), 2**64, "nan", "inf", "-inf", "1e308", "(1", "[a", "-", "+"]
    options = "NX XX GT CH INCR EX PXAT COUNT LIMIT RANK MAXLEN BYSCORE BYLEX REV WITHSCORES WITHVALUES WEIGHTS LEFT MIN BIT AND DB MATCH"
    keys, rng = ["string", "hash", "list", "set", "sorted", "absent"], random.Random(1)
    fill = [["FLUSHALL"], ["SELECT", 0], ["SET", "string", 5], ["HSET", "hash", 1, 2], ["RPUSH", "list", 1, 2], ["SADD", "set", 1, 2]]
    with resp.start_node(binary) as node, Raw(resp.port(node)) as client:
        # These change the connection's state.
        names = sorted(set(re.findall(rb"\*\d+\r\n\$\d+\r\n([a-z_]+)\r\n:", client.call("COMMAND"))) - {b"quit", b"multi", b"hello"})
        assert len(names) > 100
        for name in names:
            client.pipeline([*fill, ["ZADD", "sorted", 1, 1, 2, 2]])
            for _ in range(40):
                words = [rng.choice(rng.choice([numbers, numbers, keys, options.split(), [b""]])) for _ in range(rng.randrange(5))]
                command = [name, rng.choice([*keys, 1]), *words]
                assert client.call(*command), f"{command} closed the connection"


def test_scan_keys_and_flush_agree_with_a_real_server(port, reference):
    with redis.Redis("127.0.0.1", port) as ours, redis.Redis("127.0.0.1", reference) as theirs:
        for client in (ours, theirs):
            client.flushdb()
            client.mset({f"{kind}:{index}": index for kind in ("user", "u*", "job") for index in range(40)})
        for pattern in ("*", "user:?", "u\\*:*", "*:[1-3]5", "[^u]*9", "*r*:*1*", "none"):
            assert sorted(ours.keys(pattern)) == sorted(set(ours.scan_iter(pattern, 50))) == sorted(theirs.keys(pattern))
        assert (ours.dbsize(), ours.flushdb(), ours.dbsize(), ours.get("job:1")) == (120, True, 0, None)


@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py_shares_entries_with_http(served, port, protocol):
    with redis.Redis("127.0.0.1", port, protocol=protocol, client_name="test") as client:
        assert client.set("shared", 41, ex=1000) and client.incr("shared") == 42
        assert served.get("/v1/kv/entries/shared") == (200, b"42")
        assert 900 < client.ttl("shared") <= 1000
        assert client.info()["server_name"] == "ultrakv" and client.config_get("databases") == {"databases": "16"}


def test_a_cluster_client_finds_its_keys(port):
    with redis.RedisCluster("127.0.0.1", port) as client:
        client.mset_nonatomic({"left": 1, "right": 2})
        assert client.mget_nonatomic("left", "right") == [b"1", b"2"]
        assert client.cluster_keyslot("left") == client.keyslot("left")


def test_concurrent_increments_all_count(port):
    def count(_):
        with Raw(port) as client:
            return client.pipeline([["INCR", "hot"]] * 50)

    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        assert sorted(int(reply[1:]) for replies in pool.map(count, range(4)) for reply in replies) == list(range(1, 201))


def test_a_transaction_changes_nothing_after_a_watched_write(port):
    with Raw(port) as client, Raw(port) as other:
        assert (client.call("WATCH", "watched"), other.call("SET", "watched", 1)) == (OK, OK)
        assert client.pipeline([["MULTI"], ["SET", "one", 1], ["SET", "two", 2], ["EXEC"]])[-1] == b"*-1\r\n"
        assert client.call("EXISTS", "one", "two") == b":0\r\n"


def test_redis_cli_and_redis_benchmark(port):
    def run(name, *words):
        ended = subprocess.run([program(name), "-h", "127.0.0.1", "-p", str(port), *words], capture_output=True, text=True, check=True)
        assert not ended.stderr
        return ended.stdout

    assert (run("cli", "set", "cli", "a b"), run("cli", "-3", "get", "cli")) == ("OK\n", "a b\n")
    tests = "ping,set,get,incr,mset,lpush,sadd,hset,zadd"
    assert len(run("benchmark", "-t", tests, "-n", "64", "-c", "4", "-P", "4", "--csv").splitlines()) == 11


@pytest.mark.parametrize(("sent", "reply"), [
    (b"*1\r\n$4000000000\r\n", b"-ERR Protocol error: invalid bulk length\r\n"),
    (b"*4000000000\r\n", b"-ERR Protocol error: invalid multibulk length\r\n"),
    (b"*1\r\n:1\r\n", b"-ERR Protocol error: expected '$', got ':'\r\n"),
    (b"x" * 70_000, b"-ERR Protocol error: too big inline request\r\n"),
    (b'echo "a\\x41 b"\r\nget "a\r\n', b"$4\r\naA b\r\n-ERR Protocol error: unbalanced quotes in request\r\n"),
    (b"POST / HTTP/1.1\r\nHost: a\r\n\r\nPING\r\n", b""),
], ids=["length", "count", "marker", "inline", "quotes", "http"])
def test_malformed_input_closes_the_connection(port, sent, reply):
    with Raw(port) as client:
        client.socket.sendall(sent)
        assert client.file.read() == reply


def test_limits_have_codes_and_keep_the_connection(port):
    with Raw(port) as client:
        assert client.call("SET", "large", bytes(MIB // 2)) == OK
        assert client.call("SET", "large", bytes(64 * MIB + 1)).startswith(b"-ERR value_too_large")
        assert client.call("RPUSH", "long", *[bytes(MIB)] * 16).startswith(b"-ERR collection_too_large")
        assert client.call("GET", "k" * 65_536).startswith(b"-ERR name_invalid")
        assert client.call("MGET", *["large"] * 200).startswith(b"-ERR buffer_full")
        assert client.call("STRLEN", "large") == b":%d\r\n" % (MIB // 2)
        # More than the sockets hold, sent before any reply is read.
        assert set(client.pipeline([["ECHO", bytes(MIB)]] * 24)) == {b"$%d\r\n%b\r\n" % (MIB, bytes(MIB))}


@pytest.mark.parametrize("seed", range(6))
def test_a_pipeline_finishes_however_it_is_split_and_read(port, seed):
    rng = random.Random(seed)
    key, value = f"pipeline-{seed}", rng.randbytes(30_000)
    commands, replies = [["SET", key, value]], [OK]
    for _ in range(700):
        word = rng.randbytes(rng.randrange(40))
        command, reply = rng.choice([(["GET", key], value), (["ECHO", word], word)])
        commands.append(command)
        replies.append(b"$%d\r\n%b\r\n" % (len(reply), reply))
    sent, expected = b"".join(encode(*words) for words in commands), b"".join(replies)
    # The replies exceed the sockets' buffers, so the node reads the rest of the pipeline while it waits to write.
    with Raw(port) as client:
        client.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        cuts, received = sorted(rng.sample(range(len(sent)), 1_000)), bytearray()
        for start, end in zip([0, *cuts], [*cuts, len(sent)], strict=True):
            client.socket.sendall(sent[start:end])
            time.sleep(rng.choice([0, 0.001, 0.004]))
            if seed % 2:
                with contextlib.suppress(BlockingIOError):
                    received += os.read(client.socket.fileno(), rng.randint(1, 4_000))
        while len(received) < len(expected) and (more := client.socket.recv(rng.randint(1, 200_000))):
            received += more
            time.sleep(rng.choice([0, 0, 0.002]))
        assert received == expected


def test_pipelines_over_the_rate_are_delayed_and_not_refused(binary):
    rate, clients, each = 2_000, 2, 3_000
    with resp.start_node(binary, {"limits": {"block_rate": f"{rate}/1s"}}) as node:
        def count(_):
            with Raw(resp.port(node)) as client:
                return client.pipeline([["EXISTS", "absent"]] * each)

        began = time.monotonic()
        with concurrent.futures.ThreadPoolExecutor(clients) as pool:
            assert {reply for replies in pool.map(count, range(clients)) for reply in replies} == {b":0\r\n"}
        # A full bucket and each client's last 256 commands do not wait.
        assert time.monotonic() - began >= (clients * (each - 256) - rate) / rate


@pytest.mark.parametrize("in_transaction", [False, True])
def test_stalled_clients_do_not_keep_the_memory_from_others(binary, in_transaction):
    with resp.start_node(binary, {"limits": {"header_timeout": "10m"}}) as node, contextlib.ExitStack() as stack:
        other, *stalled = (stack.enter_context(Raw(resp.port(node))) for _ in range(601))
        value = bytes(1_000_000)
        assert other.call("SET", "large", value) == OK
        for client in stalled:
            with contextlib.suppress(ConnectionError):
                client.socket.sendall(encode("MULTI") + encode("SET", "k", value) if in_transaction else encode("ECHO", value)[:-1])
            assert other.call("PING") == b"+PONG\r\n"
        for _ in range(20):
            assert other.call("GET", "large")[:10] == b"$1000000\r\n"


def test_the_listener_needs_credentials_beyond_loopback(binary):
    with pytest.raises(SystemExit, match="exposed_without_token"):
        testbed.start_node(binary, {"resp": {"bind": "0.0.0.0:0"}})


def test_tokens_scopes_and_rates_over_tls(binary, tmp_path):
    cert, key = testbed.certificate(tmp_path)
    settings = misbehaving.settings(tmp_path) | {"http": {"tls_cert": cert, "tls_key": key}}
    settings["services"]["beta"] = {"rate": "20/day"}
    with resp.start_node(binary, settings) as node:
        def connect(token):
            return redis.Redis("127.0.0.1", resp.port(node), password=token, ssl=True, ssl_ca_certs=cert, retry=None)

        for wrong in (None, "not-a-token-0123456789"):
            with pytest.raises(redis.AuthenticationError):
                connect(wrong).get("key")
        alpha, reader, beta = (connect(TOKENS[name]) for name in ("alpha", "alpha:read", "beta"))
        assert (alpha.set("key", 1), reader.get("key"), beta.get("key")) == (True, b"1", None)
        read, write = reader.pipeline(transaction=False).get("key").set("key", 2).execute(raise_on_error=False)
        assert read == b"1" and "read_only" in str(write) and alpha.get("key") == b"1"
        pipeline = beta.pipeline(transaction=False)
        for _ in range(40):
            pipeline.get("key")
        pipeline.execute(raise_on_error=False)
        with pytest.raises(redis.ResponseError, match="rate_limited"):
            beta.get("key")


def test_blocks_have_the_exact_replies_that_lmcache_reads(binary):
    with resp.start_node(binary, resp.BLOCKS) as node, Raw(resp.port(node)) as client:
        for size in (10, 5 * MIB + 1):
            key, value = f"chunk-{size}", os.urandom(size)
            commands = [["EXISTS", key], ["GET", key], ["SET", key, value], ["SET", key, bytes(size)], ["EXISTS", key], ["GET", key]]
            assert client.pipeline(commands) == [b":0\r\n", b"$-1\r\n", OK, OK, b":1\r\n", b"$%d\r\n%b\r\n" % (size, value)]
            assert node.get(f"/v1/kv/blocks/{key}") == (200, value)
            assert client.pipeline([["DEL", key], ["EXISTS", key]]) == [b":1\r\n", b":0\r\n"]
        assert client.call("INCR", "chunk").startswith(b"-ERR command_unsupported")
        client.socket.sendall(encode("SET", "chunk", "").replace(b"$0\r\n\r\n", b"$4000000000\r\n"))
        assert client.file.read().startswith(b"-ERR block_too_large")


def test_doctor_names_the_commands_that_were_refused(binary):
    def refuse(*command):
        with pytest.raises(redis.ResponseError):
            client.execute_command(*command)
        return diagnosis.finding(node, "redis_commands_refused")

    with resp.start_node(binary) as node, redis.Redis("127.0.0.1", resp.port(node)) as client:
        client.rpush("queue", "job")
        assert refuse("GET", "queue") is None and refuse("session:7") is None
        refuse("CLIENT", "list")
        found = refuse("CONFIG", "SET", "appendonly", "yes")
        assert not found["is_problem"] and found["detail"].endswith(": CLIENT LIST (1), CONFIG SET (1)")
        refuse("blmove", "queue", "taken", "LEFT", "RIGHT", 1)
        found = refuse("EVAL", "return redis.call('xadd', KEYS[1], '*', 'event', 'added')", 1, "events")
        assert found["is_problem"] and "BLMOVE (1)" in found["detail"] and "XADD" in found["detail"]
