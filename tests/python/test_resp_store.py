"""The Redis protocol beyond single strings: databases, large values, eviction, transactions across slots, and scripts."""

import concurrent.futures
import os
import random
import threading

import pytest
import redis
from harness import persistence, resp, testbed
from harness.backups import backup
from harness.persistence import Api
from harness.resp import Raw
from harness.testbed import MIB

TRANSFER = "redis.call('decrby', KEYS[1], 3); redis.call('incrby', KEYS[2], 3)"


def connect(node, **options):
    return redis.Redis("127.0.0.1", resp.port(node), retry=None, socket_timeout=120, **options)


@pytest.fixture(scope="module")
def served(binary):
    with resp.start_node(binary, {"services": {"other": {}}}) as node:
        yield node


@pytest.fixture
def client(served):
    with connect(served) as client:
        client.flushall()
        yield client


@pytest.fixture(scope="module")
def members(binary):
    with testbed.start_cluster(binary, 3, resp.SETTINGS) as cluster:
        yield cluster.nodes


def test_databases_are_separate_and_info_counts_them(served, client):
    with connect(served, db=15) as last:
        assert client.set("key", 0) and last.set("key", 15, ex=1000) and last.set("second", 1)
        before = client.info()
        assert (client.get("key"), last.get("key"), client.get("second")) == (b"0", b"15", None)
        info = client.info()
        assert (info["db0"], info["db15"]) == ({"keys": 1, "expires": 0}, {"keys": 2, "expires": 1})
        assert [info[name] - before[name] for name in ("keyspace_hits", "keyspace_misses")] == [2, 1]
        assert client.info("commandstats")["cmdstat_get"]["calls"] >= 3 and info["used_cpu_user"] > 0
        assert Api(served).call("GET", "/v1/kv/entries/key", headers={"x-ultrakv-salt": "redis-db-15"}) == (200, b"15")
        assert last.move("second", 0) and last.flushdb() and sorted(client.keys()) == [b"key", b"second"]
    with pytest.raises(redis.ResponseError, match="out of range"):
        client.execute_command("SELECT", 16)


def test_a_large_value_frees_its_memory_however_it_is_replaced(served, client):
    value, api, used = os.urandom(3 * MIB + 1), Api(served), client.info()["used_memory"]
    for replace in (
        lambda: client.set("large", "small"),
        lambda: client.delete("large"),
        lambda: client.flushdb(),
        lambda: api.entry("PUT", "large", b"small")[0] == 200,
        lambda: api.entry("DELETE", "large")[0] == 200,
    ):
        assert client.set("large", value) and client.get("large") == value and client.keys() == [b"large"]
        assert api.entry("GET", "large")[0] == 413
        assert replace() and client.get("large") in (b"small", None)
        assert client.info()["used_memory"] < used + MIB // 4


def test_the_largest_value_is_stored(client):
    value = os.urandom(64 * MIB)
    assert client.set("largest", value) and client.get("largest") == value


@pytest.mark.parametrize("mark", [b"\xffultrakv:guard\x9c\x01L", b"\xffultrakv:typed\x9c\x01l\x01a"])
def test_a_string_that_looks_like_a_lock_or_a_list_stays_a_string(client, mark):
    assert client.set("key", mark) and (client.type("key"), client.get("key")) == (b"string", mark)
    assert client.set("key", "plain") and client.get("key") == b"plain"


def test_the_policy_decides_whether_a_full_cache_evicts(binary):
    def fill(prefix, **options):
        return all(client.set(f"{prefix}{index}", bytes(20_000), **options) for index in range(600))

    settings = {"cache": {"entry_bytes_max": 4 * MIB}, "services": {"default": {"resp_values": "volatile-lru"}}}
    with resp.start_node(binary, settings) as node, connect(node) as client:
        assert client.set("lasting", 1) and fill("volatile", ex=1000)
        assert client.exists("lasting", "volatile599") == 2 and client.dbsize() < 300
        assert client.set("large", bytes(MIB + 1))
        for size in (20_000, 1):
            with pytest.raises(redis.OutOfMemoryError):
                all(client.set(f"kept-{size}-{index}", bytes(size)) for index in range(5_000))
        assert client.flushall() and client.config_set("maxmemory-policy", "allkeys-lru") and fill("any")


def test_a_full_store_serves_transactions_that_only_read_or_delete(binary):
    with resp.start_node(binary, {"cache": {"entry_bytes_max": 8 * MIB, "devices": 1}}) as node, connect(node) as client:
        assert client.set("large", bytes(MIB + 1)) and client.mset({"one": 1, "two": 2}) and client.rpush("list", 1, 2)
        for size in (20_000, 1):
            with pytest.raises(redis.OutOfMemoryError):
                all(client.set(f"kept-{size}-{index}", bytes(size)) for index in range(5_000))
        assert client.pipeline().get("one").get("absent").get("missing").execute() == [b"1", None, None]
        with pytest.raises(redis.OutOfMemoryError):
            client.pipeline().delete("absent").set("new", bytes(20_000)).execute()
        assert client.pipeline().delete("one").delete("two").lpop("list").execute() == [1, 1, b"1"]
        assert client.delete("large") and client.set("new", bytes(20_000))


def test_a_deletion_without_memory_for_its_locks_succeeds_and_is_reported(binary):
    with resp.start_node(binary, {"cache": {"entry_bytes_max": MIB, "devices": 1}}) as node, connect(node) as client:
        keys = [f"{index:02000}" for index in range(300)]
        assert all(client.set(key, 1) for key in keys)
        assert client.delete(*keys[:2]) == 2 and not testbed.metric(node, "ultrakv_resp_split_commands_total")
        assert client.delete(*keys) == 298 and testbed.metric(node, "ultrakv_resp_split_commands_total") == 1


def test_mset_that_does_not_fit_writes_nothing(binary):
    with resp.start_node(binary, {"cache": {"entry_bytes_max": 4 * MIB}}) as node, connect(node) as client:
        with pytest.raises(redis.OutOfMemoryError):
            client.mset({f"key-{index}": bytes(100_000) for index in range(50)})
        assert client.dbsize() == 0


def test_a_large_value_with_ack_disk_is_refused_without_a_disk(binary):
    with resp.start_node(binary, resp.IN_MEMORY) as node:
        assert Api(node).call("PUT", "/v1/kv/entries/large?parts=true&ack=disk", bytes(2 * MIB))[0] == 507


def test_a_failover_brings_back_no_key_that_was_flushed_or_deleted(binary):
    keys, settings = [f"key-{index}" for index in range(200)], resp.SETTINGS | {"services": {"default": {"resp_values": "allkeys-lru"}}}
    # The last node evicts most keys, and its followers evict none.
    with testbed.start_cluster(binary, 3, settings, overrides={2: {"cache": {"entry_bytes_max": 2 * MIB}}}) as cluster:
        flushed, deleted = (connect(cluster.nodes[0], db=database) for database in (0, 1))
        assert all(client.set(key, bytes(20_000)) for client in (flushed, deleted) for key in keys)
        assert flushed.dbsize() < len(keys) and flushed.flushdb() and deleted.config_set("maxmemory-policy", "noeviction")
        for start in range(0, len(keys), 50):
            deleted.delete(*keys[start : start + 50])
        persistence.stop(cluster.nodes[2])
        assert (flushed.exists(*keys), deleted.exists(*keys)) == (0, 0)


def test_large_values_that_change_during_a_backup_are_restored_whole(binary, served, client, tmp_path):
    keys, stop = [f"large-{index}" for index in range(6)], threading.Event()

    def rewrite():
        while not stop.is_set():
            client.set(random.choice(keys), random.randbytes(1) * (MIB + 1))

    assert all(client.set(key, bytes(MIB + 1)) for key in keys)
    with concurrent.futures.ThreadPoolExecutor(2) as pool, resp.start_node(binary) as fresh, connect(fresh) as restored:
        writers = [pool.submit(rewrite) for _ in range(2)]
        try:
            for number in range(3):
                backup(binary, "create", tmp_path / f"{number}.ukvb", "--service", "default", node=served)
        finally:
            stop.set()
        assert not any(writer.exception() for writer in writers)
        for archive in tmp_path.iterdir():
            backup(binary, "restore", archive, node=fresh)
            assert all(value == value[:1] * (MIB + 1) for value in restored.mget(keys))
            assert restored.flushall() and restored.info()["used_memory"] < MIB // 4


def test_collections_and_large_values_survive_a_kill_and_a_restore(binary, tmp_path):
    def contents(node):
        with connect(node, db=1) as client:
            return client.hgetall("hash"), client.zscore("zset", "member"), client.get("large")

    value, settings = os.urandom(2 * MIB), persistence.settings(64 * MIB, 64 * MIB, tmp_path / "data")
    expected = ({b"field": b"1"}, 0.1, value)
    with resp.start_node(binary, settings | {"services": {"default": {"ack": "disk"}}}) as node, resp.start_node(binary) as fresh:
        connect(node, db=1).pipeline().hset("hash", "field", 1).zadd("zset", {"member": 0.1}).set("large", value).execute()
        testbed.kill(node)
        persistence.start(node)
        assert contents(node) == expected
        backup(binary, "create", tmp_path / "all.ukvb", node=node)
        backup(binary, "restore", tmp_path / "all.ukvb", node=fresh)
        assert contents(fresh) == expected


def test_transfers_through_all_nodes_are_never_seen_in_part(members):
    accounts = [f"account-{index}" for index in range(4)]

    def work(seed):
        rng, client = random.Random(seed), connect(members[seed])
        for _ in range(12):
            source, target = rng.sample(accounts, 2)
            client.pipeline().decrby(source, 3).incrby(target, 3).incr("transfers").execute()
            client.eval(TRANSFER, 2, target, rng.choice(accounts))
            assert sum(int(it or 0) for it in client.pipeline().mget(accounts).execute()[0]) == 0
            assert Api(members[seed]).entry("GET", target)[1].lstrip(b"-").isdigit()

    with concurrent.futures.ThreadPoolExecutor(3) as pool:
        list(pool.map(work, range(3)))
    assert connect(members[0]).get("transfers") == b"36"


def test_plain_and_cluster_clients_see_each_key_once(members):
    keys = sorted(b"listed-%d" % index for index in range(100))
    with redis.RedisCluster("127.0.0.1", resp.port(members[0])) as routed, connect(members[1]) as plain:
        plain.mset(dict.fromkeys(keys, 1))
        assert sorted(routed.scan_iter("listed-*", 100)) == sorted(plain.scan_iter("listed-*", 100)) == keys
        assert routed.dbsize(target_nodes=routed.PRIMARIES) == plain.dbsize()
        assert routed.evalsha(plain.script_load("return redis.call('get', KEYS[1])"), 1, keys[0]) == b"1"


@pytest.mark.parametrize("script", [
    "return {1, 'a', {2.9, true}, false, 'after', nil, 'lost'}",
    "return {redis.call('get', 'absent') == false, redis.call('set', KEYS[1], ARGV[1]), redis.call('incr', KEYS[1])}",
    "redis.call('del', KEYS[1]); redis.call('lpush', KEYS[1], 'a'); return redis.pcall('get', KEYS[1])",
    "return redis.error_reply('MINE failed')",
    "return {cjson.encode({a = {1, 'x/\\n'}}), cjson.decode('{\"a\":[1,\"\\\\u00f1\"]}').a, redis.sha1hex('')}",
    "return {string.gsub('a.b.c', '%.(%a)', '<%1>'), string.match(' k = v ', '^%s*(%w+)%s*=%s*(.-)%s*$')}",
    "return {bit.band(-1, 0xff), bit.lshift(1, 31), bit.tohex(255), string.format('%5.1f', 2.25), tostring(10 / 4)}",
    "return {cmsgpack.pack({1, -200, 0.5, 0.1, '\\255', {a = true}}, {}, 2 ^ 40), cmsgpack.unpack(cmsgpack.pack({1, {'\\255'}}, 7))}",
    "return {struct.pack('>bHi3<ld!4c2ifsx', -1, 258, -2, 2 ^ 40, 0.1, 'abc', 7, 0.5, 'z'), struct.size('!8bd')}",
    "return {struct.unpack('>hBc0s<fI2', struct.pack('>hBc0s<fI2', -2, 3, 'abc', 'z', 8, 65535))}",
    "redis.setresp(3); redis.call('zadd', 'z', 1.5, 'a'); return {redis.call('zscore', 'z', 'a').double * 2, false, {big_number = '7'}}",
    "cjson.encode_number_precision(3); local text = cjson.encode({math.pi}); cjson.encode_number_precision(14); return text",
    "#!lua flags=no-writes,allow-stale\nreturn loadstring('return ARGV[1]')()",
])
def test_scripts_get_the_replies_of_a_real_server(served, script):
    with resp.reference() as reference, Raw(reference) as theirs, Raw(resp.port(served)) as ours:
        assert ours.call("EVAL", script, 1, "key", 41) == theirs.call("EVAL", script, 1, "key", 41)


@pytest.mark.parametrize("name", ["io", "require", "load", "dofile", "debug", "getfenv", "print", "collectgarbage"])
def test_a_script_cannot_reach_beyond_its_keys(client, name):
    with pytest.raises(redis.ResponseError, match="nonexistent global"):
        client.eval(f"return {name}", 0)


def test_a_script_cannot_remove_the_guards_of_its_libraries(client):
    with pytest.raises(redis.ResponseError, match="index out of range"):
        client.eval("table.insert({}, -2147483000, 1)", 0)
    with pytest.raises(redis.ResponseError, match="readonly table"):
        client.eval("math.abs = function() return 0 end", 0)
    assert client.eval("return loadstring(string.dump(function() end)) == nil and loadstring('return pcall')() == pcall", 0) == 1


@pytest.mark.parametrize("library", ["getmetatable('').__index", "select(2, pairs(string))"])
def test_a_script_cannot_reach_a_library_behind_its_guard(client, library):
    with pytest.raises(redis.ResponseError, match=r"readonly table|attempt to index"):
        client.eval(f"local real = {library}; real.byte = function() return 0 end", 0)
    assert client.eval("local count = 0; for _ in pairs(os) do count = count + 1 end; return count", 0) == 1


def test_source_that_would_take_long_to_compile_is_refused(client):
    with pytest.raises(redis.ResponseError, match="source is limited"):
        client.script_load("local a; return " + "a or " * 100_000 + "1")
    assert client.eval("return loadstring('return ' .. string.rep('x or ', 100000) .. '1') == nil", 0) == 1


def test_a_script_takes_many_arguments(client):
    assert client.eval("return #ARGV", 0, *range(20_000)) == 20_000
    assert client.eval("return redis.call('rpush', 'list', unpack(ARGV))", 0, *range(7_999)) == 7_999
    # The time limit is checked every 100 instructions, so also while the arguments fill the stack.
    script = "for _ = 1, ARGV[1] do end; return select('#', unpack(ARGV))"
    assert all(client.eval(script, 0, steps, *[0] * 7_996) == 7_997 for steps in range(150))


def test_a_read_only_script_cannot_write(client):
    with pytest.raises(redis.ResponseError, match="read-only scripts"):
        client.eval_ro("return redis.call('set', 'key', 1)", 0)


def test_endless_scripts_are_stopped_and_write_nothing(served, client):
    endless = [
        "while true do pcall(function() while true do end end) end",
        "local text = 'x'; while true do pcall(function() text = text .. text end) end",
        "return string.rep('a', 200):find(string.rep('a*', 30) .. 'b')",
        "local nested = {}; for _ = 1, 16 do nested = {nested, nested, nested, nested, nested} end; return cmsgpack.pack(nested)",
    ]
    with concurrent.futures.ThreadPoolExecutor(len(endless)) as pool, connect(served, username="other", password="unused") as other:
        calls = [pool.submit(client.eval, f"redis.call('set', 'written', 1); {script}", 0) for script in endless]
        assert other.eval("return redis.call('incr', 'runs')", 0) == 1
        assert all("script_stopped" in str(call.exception()) for call in calls)
    assert client.get("written") is None
