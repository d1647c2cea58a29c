"""Redis commands under contention and at size: busy keys, atomic reads, large collections, bulk deletions, and a change of policy."""

import concurrent.futures
import contextlib
import itertools
import random
import select
import threading

import pytest
import redis
from harness import persistence, resp, testbed
from harness.backups import backup
from harness.persistence import Api
from harness.resp import Raw
from harness.testbed import MIB, wait_until


def connect(node, **options):
    return redis.Redis("127.0.0.1", resp.port(node), retry=None, socket_timeout=150, **options)


@pytest.fixture(scope="module")
def served(binary):
    with resp.start_node(binary, resp.UNLIMITED) as node:
        yield node


@pytest.fixture(scope="module")
def members(binary):
    """Two members with a Redis listener, of three."""
    with testbed.start_cluster(binary, 3, resp.UNLIMITED, overrides=dict.fromkeys((0, 1), resp.SETTINGS)) as cluster:
        yield cluster.nodes[:2]


@pytest.fixture(params=["one node", "three nodes"])
def clients(request):
    nodes = [request.getfixturevalue("served")] * 2 if request.param == "one node" else request.getfixturevalue("members")
    with connect(nodes[0]) as one, connect(nodes[1]) as other:
        yield one, other


@contextlib.contextmanager
def meanwhile(*steps):
    """Repeats each step on a thread of its own, with a rising number."""
    stop = threading.Event()

    def repeat(step):
        for number in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
            step(number)

    with concurrent.futures.ThreadPoolExecutor(len(steps)) as pool:
        results = pool.map(repeat, steps)
        try:
            yield
        finally:
            stop.set()
        list(results)


def test_every_kind_of_increment_counts_once_on_every_owner(members):
    keys = [f"counter-{index}" for index in range(8)]

    def work(number):
        client, counts = connect(members[number % 2]), []
        for key in keys * 3:
            counts += [(key, client.incr(key)), (key, client.eval("return redis.call('incr', KEYS[1])", 1, key))]
            counts += [(key, client.eval("return redis.call('incr', ARGV[1])", 0, key))]
            counts += [(key, client.pipeline().incr(key).incr(f"own-{number}").execute()[0])]
        return counts

    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        counts = sorted(itertools.chain(*pool.map(work, range(4))))
    assert counts == [(key, count) for key in keys for count in range(1, 49)]


def test_an_expiry_time_is_exact_through_any_node_and_survives_a_slow_transaction(clients):
    one, other = clients
    keys, at = [f"timed-{index}" for index in range(12)], 4_102_444_800_123
    assert all(one.set(key, 1, pxat=at) and other.incr(key) for key in keys)
    assert [other.pexpiretime(key) for key in keys] == [at] * 12
    one.eval("while os.clock() < 2 do end for _, key in ipairs(KEYS) do redis.call('incr', key) end", 12, *keys)
    assert all(abs(other.pexpiretime(key) - at) < 1_900 for key in keys)


def test_plain_writes_do_not_starve_a_script(clients):
    one, other = clients
    slow = "local old = redis.call('get', KEYS[1]); while os.clock() < 0.05 do end; return redis.call('append', KEYS[1], 'x')"
    with meanwhile(lambda number: other.set("hammered", number)):
        assert all(one.eval(slow, 1, "hammered") > 0 for _ in range(5))


def test_a_large_transaction_gets_its_turn_on_a_busy_key(clients):
    one, other = clients
    with meanwhile(lambda _: other.incr("busy")), one.pipeline() as transaction:
        assert transaction.incr("busy").mset({f"many-{index}": 1 for index in range(1_100)}).execute()[1]


def test_reads_of_several_keys_never_see_half_a_transaction(clients):
    one, other = clients
    pair, names = ["price", "currency"], ["draft", "final"]
    assert one.mset(dict.fromkeys(pair, 0) | {"draft": 1})
    with meanwhile(lambda number: other.mset(dict.fromkeys(pair, number)), lambda number: other.rename(*names[:: 1 - number % 2 * 2])):
        for _ in range(100):
            assert len(set(one.mget(pair))) == 1 and one.exists(*names) == 1
        assert len(set(one.mget(pair + [f"absent-{index}" for index in range(1_500)] + pair))) == 2


@pytest.mark.parametrize("written", ["flag", "other", None])
def test_watch_notices_a_key_that_was_written_and_deleted(clients, written):
    one, other = clients
    one.delete("flag", "other")
    with one.pipeline() as transaction:
        transaction.watch("flag")
        transaction.multi()
        if not written:
            assert not other.delete("flag") and transaction.set("flag", 1).execute() == [True]
            return
        assert other.set("flag", 1) and other.delete("flag")
        with pytest.raises(redis.WatchError):
            transaction.set(written, 1).execute()


@pytest.mark.parametrize("in_script", [False, True])
def test_a_bulk_deletion_succeeds_while_its_keys_come_and_go(clients, in_script):
    one, other = clients
    keys = [f"page:{index:0400}" for index in range(3_000)]
    assert one.mset(dict.fromkeys(keys, bytes(2_000)))
    with meanwhile(lambda number: other.set(keys[0], number) and other.delete(keys[0])):
        if in_script:
            script = "local count = 0; for _, key in ipairs(ARGV) do count = count + redis.call('del', key) end return count"
            deleted = one.eval(script, 0, *keys)
        else:
            with one.pipeline() as transaction:
                for key in keys:
                    transaction.delete(key)
                deleted = sum(transaction.execute())
    assert deleted in (2_999, 3_000) and one.exists(*keys) == 0


def test_a_script_that_walks_a_list_of_keys_changes_only_those_that_it_names(clients):
    one, other = clients
    keys = [f"tagged:{index}" for index in range(300)]
    assert one.mset(dict.fromkeys(keys, 1)) and one.rpush("tag", *keys, keys[0], "k" * 100_000)
    script = "local keys = redis.call('lrange', KEYS[1], 0, -1) for at = 1, 301, 3 do redis.call('incr', keys[at]) end"
    other.eval(script, 1, "tag")
    assert one.mget(keys) == [b"3", b"1", b"1"] + [b"2", b"1", b"1"] * 99


def test_a_script_reads_ahead_among_its_arguments(members):
    def peer_requests():
        return sum(testbed.metric(node, "ultrakv_lane_requests_total") for node in members)

    keys = [f"argument:{index}" for index in range(2_000)]
    script = "local sum = 0; for at = 2, #ARGV do sum = sum + redis.call('get', ARGV[at]) * ARGV[1] end return sum"
    with connect(members[0]) as client:
        assert client.mset(dict.fromkeys(keys, 1))
        before = peer_requests()
        assert client.eval(script, 0, 3, *keys) == 6_000
    assert peer_requests() - before < len(keys) / 2


@pytest.mark.parametrize("command", [["INCR", "busy"], ["SET", "busy", 1, "KEEPTTL"]], ids=["INCR", "SET"])
def test_a_busy_key_delays_no_other_key_or_service(binary, command):
    settings = {"limits": {"requests_concurrent_max": 8}, "services": {"other": {}}}
    with resp.start_node(binary, settings) as node, contextlib.ExitStack() as stack:
        slow, other, same, *waiting = (stack.enter_context(Raw(resp.port(node))) for _ in range(9))
        assert other.call("AUTH", "other", "none") == b"+OK\r\n"

        def calls(name):
            with connect(node) as client:
                return client.info("commandstats").get(f"cmdstat_{name}", {}).get("calls", 0)

        slow.socket.sendall(resp.encode("EVAL", "while true do end", 1, "busy"))
        wait_until(lambda: calls("eval"), "the script")
        for client in waiting:
            client.socket.sendall(resp.encode(*command) * 200)
        wait_until(lambda: calls(command[0].lower()) >= len(waiting), "the commands")
        assert other.call("GET", "busy") == b"$-1\r\n"
        assert same.call("INCR", "quiet") == same.call("EVAL", "return 1", 1, "quiet") == b":1\r\n"
        assert not select.select([slow.socket], [], [], 0)[0], "the others waited for the script"
        testbed.kill(node)


def test_the_node_s_own_entries_are_no_keys(served):
    def respond():
        body = {"text": "Once upon", "max_length": 2, "seed": 1}
        return served.post("/api/v1/kv-cache/process", body)[1]["metadata"]["cache"] == "response"

    wait_until(respond, "a cached response")
    with connect(served) as client:
        assert client.keys(b"\xff*") == [] and client.flushdb() and respond()
        assert client.dbsize() == 0 and "db0" not in client.info("keyspace")


def test_the_empty_key_and_long_keys_work(clients):
    one, other = clients
    long = "k" * 65_535
    assert one.mset({"": 1, long: 2}) and other.mget("", long) == [b"1", b"2"]
    assert one.keys(long[:-1] + "*") == [long.encode()] and b"" in one.keys("*") and other.delete("", long) == 2


def change_collections(rng, size):
    """A command that changes a little of a collection, or reads some of it."""
    member, other, index = f"member-{rng.randrange(size):032}", f"member-{rng.randrange(size):032}", rng.randrange(-size, size)
    return rng.choice([
        ["HSET", "hash", member, other], ["HDEL", "hash", member], ["HGET", "hash", member],
        ["SADD", "set", member], ["SREM", "set", member],
        ["ZADD", "zset", index, member], ["ZREM", "zset", member], ["ZPOPMAX", "zset"], ["ZRANK", "zset", member],
        ["ZREMRANGEBYSCORE", "zset", index, index + 1], ["ZRANGE", "zset", index, index + 2],
        ["LPUSH", "list", member, other], ["RPOP", "list"], ["LSET", "list", index // 2, member], ["LREM", "list", -1, member],
        ["LINSERT", "list", "AFTER", member, other], ["LTRIM", "list", 1, -1], ["EXPIRE", rng.choice(["hash", "list"]), 10**6],
        ["LREM", "list", rng.randrange(-2, 3), member],
    ])


def fill_collections(client, size):
    members = [f"member-{index:032}" for index in range(size)]
    commands = [["HSET", "hash", *(word for it in members for word in (it, 0))], ["SADD", "set", *members], ["RPUSH", "list", *members]]
    client.pipeline([*commands, ["ZADD", "zset", *(word for pair in enumerate(members) for word in pair)]])


def collections_at(port):
    with redis.Redis("127.0.0.1", port, socket_timeout=150) as it:
        return it.hgetall("hash"), it.smembers("set"), it.lrange("list", 0, -1), it.zrange("zset", 0, -1, withscores=True)


def compare_changes(ports, reference, size, seed):
    rng = random.Random(seed)
    with contextlib.ExitStack() as stack:
        theirs, *ours = (stack.enter_context(Raw(port)) for port in (reference, *ports))
        for _ in range(120):
            commands = [change_collections(rng, size) for _ in range(3)]
            commands = [["MULTI"], *commands, ["EXEC"]] if rng.random() < 0.2 else commands
            assert rng.choice(ours).pipeline(commands) == theirs.pipeline(commands), commands


@pytest.mark.parametrize("size", [30, 8_000], ids=["in one entry", "in parts"])
def test_changes_of_collections_survive_a_kill_and_a_restore(binary, tmp_path, size):
    settings = persistence.settings(128 * MIB, 64 * MIB, tmp_path / "data") | {"services": {"default": {"ack": "disk"}}}
    with resp.start_node(binary, settings) as node, resp.start_node(binary) as fresh, resp.reference() as reference:
        for port in (resp.port(node), reference):
            with Raw(port) as client:
                fill_collections(client, size)
        for seed in range(2):
            compare_changes([resp.port(node)], reference, size, seed)
            testbed.kill(node)
            persistence.start(node)
        backup(binary, "create", tmp_path / "all.ukvb", node=node)
        backup(binary, "restore", tmp_path / "all.ukvb", node=fresh)
        assert collections_at(resp.port(node)) == collections_at(resp.port(fresh)) == collections_at(reference)


def test_followers_and_joiners_get_the_changes_of_collections(binary):
    with testbed.start_cluster(binary, 3, resp.SETTINGS | {"persistence": {"enabled": True}}) as cluster, resp.reference() as reference:
        for port in (resp.port(cluster.nodes[0]), reference):
            with Raw(port) as client:
                fill_collections(client, 1_000)
        for seed, node in enumerate(cluster.nodes[1:]):
            compare_changes([resp.port(it) for it in cluster.nodes], reference, 1_000, seed)
            persistence.restart(node)
            cluster.settle()
        testbed.kill(cluster.nodes[0])
        expected = collections_at(reference)

        def read():
            with contextlib.suppress(redis.ResponseError):
                return [collections_at(resp.port(cluster.nodes[1]))]

        assert wait_until(read, "a failover") == [expected]


def test_a_change_of_one_field_writes_only_that_to_the_log(binary, tmp_path):
    settings = persistence.settings(128 * MIB, 64 * MIB, tmp_path / "data") | {"services": {"default": {"ack": "disk"}}}
    with resp.start_node(binary, settings) as node:
        client = connect(node)
        client.hset("hash", mapping=dict.fromkeys(range(20_000), "0123456789"))
        before = testbed.metric(node, "ultrakv_entry_log_kibibytes")
        assert all(client.hincrby("hash", "count") == count for count in range(1, 101))
        assert before > 300 and testbed.metric(node, "ultrakv_entry_log_kibibytes") - before < 100


def test_a_transaction_across_slots_does_not_log_a_collection_each_time(binary, tmp_path):
    with resp.start_node(binary, persistence.settings(128 * MIB, 64 * MIB, tmp_path / "data")) as node, connect(node) as client:
        client.hset("hash", mapping=dict.fromkeys(range(10_000), "0123456789"))
        before = testbed.metric(node, "ultrakv_entry_log_kibibytes")
        assert all(client.pipeline().hincrby("hash", "count").incr("count").execute() == [count] * 2 for count in range(1, 21))
        # The hash has 155 KiB.
        assert 0 < testbed.metric(node, "ultrakv_entry_log_kibibytes") - before < 1_000 and client.hlen("hash") == 10_001


def test_a_full_store_can_shrink_a_collection_and_be_switched_to_eviction(binary):
    with resp.start_node(binary, resp.UNLIMITED | {"cache": {"entry_bytes_max": 4 * MIB, "devices": 1}}) as node, connect(node) as client:
        assert client.rpush("list", *range(1_000)) and client.set("large", bytes(2 * MIB + 1))
        old = ["list", "large"] + [f"old-{index}" for index in range(100)]
        for names, size in ((old[2:], 50_000), (range(1_000), 1)):
            with pytest.raises(redis.OutOfMemoryError):
                all(client.set(name, bytes(size)) for name in names)
        assert client.lpop("list") == b"0" and client.info()["evicted_keys"] == 0
        assert client.config_set("maxmemory-policy", "allkeys-lru") and client.set("brief", 1, px=1)
        wait_until(lambda: client.info()["expired_keys"] == 1, "a key to expire")
        assert Api(node).call("PUT", "/v1/kv/entries/imported?class=policy", b"1")[0] == 200

        def is_replaced():
            assert all(client.set(f"new-{random.random()}", bytes(50_000)) for _ in range(100))
            return client.exists(*old, "imported") == 0

        wait_until(is_replaced, "the old keys to be evicted")
        assert client.info("stats")["evicted_keys"] > 20


@pytest.mark.parametrize(("change", "probe"), [
    ("table.insert(redis, 'x')", "return redis[1]"),
    ("rawset(getmetatable(''), 'left', 1)", "return rawget(getmetatable(''), 'left')"),
    ("table.insert(getmetatable(redis), 'x')", "return getmetatable(redis)[1]"),
    ("cjson.encode_number_precision(3)", "return cjson.encode(math.pi)"),
    ("redis.setresp(3)", "return redis.call('get', 'absent') == false"),
    ("KEYS[1] = 'x'; ARGV.left = 1", "return {#KEYS, ARGV.left}"),
])
def test_a_script_leaves_nothing_for_the_next(served, change, probe):
    with Raw(resp.port(served)) as client:
        clean = client.call("EVAL", probe, 0)
        for _ in range(5):
            client.call("EVAL", change, 0)
            assert client.call("EVAL", probe, 0) == clean


def test_time_gives_a_limiter_distinct_members(served):
    limiter = "local now = redis.call('time'); redis.call('zadd', KEYS[1], now[1], now[1] .. '.' .. now[2]); return now[2] % 1000"
    with connect(served) as client:
        assert any([client.eval(limiter, 1, "window") for _ in range(200)]) and client.zcard("window") == 200
