"""Libraries that use Redis, unchanged, on one node and on three."""

import asyncio
import os
import subprocess

import pytest
import redis
from harness import resp, testbed

# Otherwise LiteLLM downloads its price list.
os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"


@pytest.fixture(scope="module", params=[1, 3])
def port(request, binary):
    if request.param == 1:
        with resp.start_node(binary) as node:
            yield resp.port(node)
    else:
        with testbed.start_cluster(binary, 3, resp.SETTINGS) as cluster:
            yield resp.port(cluster.nodes[-1])


@pytest.fixture
def url(port):
    redis.Redis("127.0.0.1", port).flushall()
    return f"redis://127.0.0.1:{port}/1"


def test_redis_py_locks_and_pipelines(url):
    client = redis.from_url(url)
    with client.lock("job", timeout=60) as lock:
        assert not client.lock("job").acquire(blocking=False) and lock.extend(60)
    assert client.lock("job").acquire(blocking=False)
    assert client.pipeline().set("a", 1).incr("b").expire("a", 60).execute() == [True, 1, True]


@pytest.mark.parametrize("strategy", ["fixed-window", "moving-window", "sliding-window-counter"])
def test_slowapi(url, strategy):
    from fastapi import FastAPI, Request
    from fastapi.testclient import TestClient
    from slowapi import Limiter

    app = FastAPI()
    app.state.limiter = limiter = Limiter(key_func=lambda: "user", storage_uri=url, strategy=strategy)

    @app.get("/")
    @limiter.limit("3/year")
    def index(request: Request):
        return "ok"

    assert [TestClient(app).get("/").status_code for _ in range(5)] == [200, 200, 200, 429, 429]
    limiter.reset()
    assert TestClient(app).get("/").status_code == 200


def test_flask_session(url):
    import flask
    from flask_session import Session

    app = flask.Flask(__name__)
    app.config.update(SESSION_TYPE="redis", SESSION_REDIS=redis.from_url(url))
    Session(app)

    @app.get("/")
    def visit():
        flask.session["visits"] = flask.session.get("visits", 0) + 1
        return str(flask.session["visits"])

    browser = app.test_client()
    assert [browser.get("/").text for _ in range(2)] == ["1", "2"]


def test_starsessions_and_fastapi_cache(url):
    from fastapi_cache.backends.redis import RedisBackend
    from starsessions.stores.redis import RedisStore

    async def run():
        async with redis.asyncio.from_url(url, protocol=3) as client:
            sessions, cache = RedisStore(connection=client), RedisBackend(client)
            await sessions.write("id", b"data", 60, 60)
            await cache.set("pages:a", b"1", 600)
            await cache.set("pages:b", b"2", 600)
            assert (await cache.get_with_ttl("pages:a"))[1] == b"1"
            await cache.clear("pages")
            assert (await cache.get("pages:b"), await sessions.read("id", 60)) == (None, b"data")

    asyncio.run(run())


def test_aiocache(url, port):
    from aiocache import RedisCache
    from aiocache.lock import OptimisticLock, RedLock

    async def run():
        cache = RedisCache(endpoint="127.0.0.1", port=port, db=1, timeout=60)
        await cache.multi_set([("a", 1), ("b", 2)], ttl=600)
        async with RedLock(cache, "job", lease=60), OptimisticLock(cache, "a") as lock:
            await lock.cas(3)
        assert await cache.multi_get(["a", "b", "job-lock"]) == [3, 2, None]
        await cache.close()

    asyncio.run(run())


def test_arq_runs_each_job_once(url):
    import arq
    from arq.connections import RedisSettings

    async def double(_, number):
        runs.append(number)
        return 2 * number

    async def run():
        settings = RedisSettings.from_dsn(url)
        pool = await arq.create_pool(settings)
        jobs = [await pool.enqueue_job("double", number) for number in range(20)]
        functions = [arq.func(double, name="double")]
        workers = [arq.Worker(functions, redis_settings=settings, burst=True, poll_delay=0.01, handle_signals=False) for _ in range(2)]
        await asyncio.gather(*(worker.main() for worker in workers))
        assert [await job.result(timeout=60) for job in jobs] == list(range(0, 40, 2))

    runs = []
    asyncio.run(run())
    assert sorted(runs) == list(range(20))


def test_django(url):
    from django.conf import settings
    from django.core.cache.backends.redis import RedisCache
    from django_redis.cache import RedisCache as DjangoRedis

    if not settings.configured:
        settings.configure()
    for cache in (RedisCache(url, {}), DjangoRedis(url, {})):
        cache.clear()
        cache.set_many({"page:a": [1], "page:b": 2}, 600)
        assert (cache.incr("page:b"), cache.add("page:a", 0), cache.get_many(["page:a", "none"])) == (3, False, {"page:a": [1]})
    with cache.lock("job"):
        assert cache.delete_pattern("page:*") == 2
    assert cache.keys("*") == []


def test_litellm(url, port):
    from litellm.caching.redis_cache import RedisCache

    async def run():
        cache = RedisCache(host="127.0.0.1", port=port, db=1)
        await cache.async_set_cache("answer", {"text": "yes"}, ttl=600)
        assert [await cache.async_increment("spend", 0.25) for _ in range(2)] == [0.25, 0.5]
        assert await cache.async_get_cache("answer") == {"text": "yes"}

    asyncio.run(run())


@pytest.mark.parametrize("database", "01")
def test_langchain(url, database):
    from langchain_community.cache import RedisCache
    from langchain_community.storage import RedisStore
    from langchain_core.outputs import Generation

    cache, store = RedisCache(redis.from_url(url), ttl=600), RedisStore(redis_url=url[:-1] + database)
    cache.update("prompt", "model", [Generation(text="answer")])
    assert [it.text for it in cache.lookup("prompt", "model")] == ["answer"]
    store.mset([("a", b"1"), ("b", b"2")])
    assert store.mget(["a", "b"]) == [b"1", b"2"]


@pytest.mark.parametrize("option", ["--scan", "--bigkeys", "--memkeys"])
def test_the_command_line_client(url, port, option):
    redis.from_url(url).hset("the-key", "field", 1)
    assert "the-key" in subprocess.check_output([resp.program("cli"), "-p", str(port), "-n", "1", option], text=True)
