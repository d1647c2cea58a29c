"""`ultrakv import` from a real Redis server."""

import json
import os
import subprocess
from urllib.parse import quote

import programs
import pytest
import redis
from harness import resp, testbed
from harness.persistence import Api


@pytest.fixture
def source():
    if not resp.program("server"):
        programs.missing("redis-server")
    with resp.reference() as port, redis.Redis("127.0.0.1", port, db=2, protocol=2) as client:
        client.config_set("requirepass", "s3cret")
        yield client, f"redis://:s3cret@127.0.0.1:{port}/2"


def run(binary, node, url, *flags):
    command = [binary, "import", "--url", testbed.url(node), "--timeout", "60s", "-o", "json", *flags]
    return subprocess.run(command, env=os.environ | {"REDIS_URL": url}, capture_output=True, text=True)


def test_strings_are_copied_with_their_ttls_and_the_rest_is_listed(binary, own_node, source):
    (client, url), api = source, Api(own_node)
    values = {f"key:{number}": os.urandom(number) for number in range(100)} | {"a/b?c=%41\n ñ": b"odd"}
    client.mset(values | {"present": "old", b"\xff": "x", "..": "x"})
    client.rpush("large", bytes(4 << 20))
    client.set("session", "x", ex=1000)
    client.xadd("stream", {"field": "x"})
    api.entry("PUT", "present", b"newer")

    ended = run(binary, own_node, url)
    assert (ended.returncode, json.loads(ended.stdout)) == (1, {"copied": 102, "existing": 1, "gone": 0, "skipped": 4})
    assert all(line in ended.stderr for line in ['"stream": it is a stream', '"large": it is larger', r'"\xff": its name', "read 100 %"])
    assert {key: api.entry("GET", quote(key, safe=""))[1] for key in values} == values
    assert api.entry("GET", "present")[1] == b"newer"
    api.request("GET", "/v1/kv/entries/session")
    response = api.getresponse()
    assert response.read() == b"x" and 0 < int(response.headers["x-ultrakv-ttl-ms"]) <= 1_000_000

    assert run(binary, own_node, url, "--match", "pre*", "--replace").returncode == 0
    assert api.entry("GET", "present")[1] == b"old"


def test_collections_are_copied_into_the_named_database(binary, source):
    def contents(client):
        return client.hgetall("hash"), client.lrange("list", 0, -1), client.smembers("set"), client.zrange("zset", 0, -1, withscores=True)

    client, url = source
    client.hset("hash", mapping={"field": "", b"\xff": "x" * 300})
    client.rpush("list", "b", "a", "b")
    client.sadd("set", 1, "a")
    client.zadd("zset", {"low": float("-inf"), "third": 1 / 3})
    client.expire("set", 1000)
    with resp.start_node(binary) as node, redis.Redis("127.0.0.1", resp.port(node), db=5, protocol=2) as ours:
        assert run(binary, node, url, "--database", "5").returncode == 0
        assert contents(ours) == contents(client) and 0 < ours.ttl("set") <= 1000


def test_values_beyond_one_entry_are_copied(binary, source):
    (client, url), value = source, os.urandom(33 << 20)
    client.set("string", value, ex=1000)
    client.set("present", value[: 1 << 20])
    client.rpush("list", value[: 1 << 20], "last")
    with resp.start_node(binary) as node, redis.Redis("127.0.0.1", resp.port(node), socket_timeout=120) as ours:
        assert ours.set("present", "newer")
        assert json.loads(run(binary, node, url).stdout) == {"copied": 2, "existing": 1, "gone": 0, "skipped": 0}
        assert ours.mget("string", "present") == [value, b"newer"] and 0 < ours.ttl("string") <= 1000
        assert ours.lrange("list", 0, -1) == client.lrange("list", 0, -1)
        assert run(binary, node, url, "--match", "present", "--replace").returncode == 0 and ours.get("present") == client.get("present")


def test_errors_have_codes_and_do_not_show_the_password(binary, node, source):
    _, url = source
    for wrong, code in [(url.replace("s3cret", "wr0ng"), "import_source_failed"), ("http://:wr0ng@127.0.0.1", "import_url_invalid")]:
        ended = run(binary, node, wrong)
        assert ended.returncode and code in ended.stderr and "wr0ng" not in ended.stderr
