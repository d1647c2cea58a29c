"""Engines report to real nodes: what operators see of them, and how an erasure reaches their own caches."""

import concurrent.futures
import queue
import socket

import conversations
import fake_vllm
import pytest
from conversations import GEOMETRY, Conversation
from fake_vllm import Engine
from harness import diagnosis, persistence, prompts, restarts, testbed
from harness.misbehaving import TOKENS
from harness.testbed import wait_until
from ultrakv import Client, RequestError
from ultrakv._reporter import user_digest


def salt_of(node, stand_in, service, user):
    """The salt that the gateway gives a service's user."""
    prompts.chat(node, "Hello", service=service, cache_salt=user)
    return stand_in.last_salt


def test_only_loaded_tokens_count_and_for_the_service_of_their_request(start_gateway):
    node, stand_in = start_gateway()
    salt = salt_of(node, stand_in, "other", "ann")
    chat = Conversation().extended(40)
    with Engine(testbed.url(node), GEOMETRY, ranks=2) as engine:
        turns = [conversations.run_turn(engine, chat, local, cache_salt=salt) for local in (0, 0, 30, 40)]
        assert turns == [0, 640, 160, 0]
    (row,) = (row for row in prompts.overview(node)["models"] if row["model"] == "org/model")
    assert (row["service"], row["hit_tokens"], row["missed_tokens"]) == ("other", 800, 644)
    assert testbed.metric(node, "ultrakv_saved_gpu_seconds_total") == row["saved_gpu_seconds"] > 0


def test_a_client_that_does_not_report_counts_no_hit_of_its_own_cache(start_gateway):
    node, stand_in = start_gateway()
    cache = stand_in.client.namespace("own", tokens=16).for_user(salt_of(node, stand_in, "other", "ann"))
    cache.store(keys := testbed.chain(4), [b"block"] * 4)
    cache.for_request(local_blocks=3).lookup(keys)
    assert [(it["service"], it["hit_tokens"]) for it in prompts.overview(node)["models"] if it["model"] == "own"] == [("other", 16)]


def test_every_member_shows_an_engine_from_its_start_to_its_stop(binary, cluster, connect):
    first, second, _ = cluster.nodes
    with Engine(testbed.url(second), GEOMETRY, ranks=2):
        (listed,) = wait_until(lambda: prompts.overview(first)["engines"], "the report")
        assert (listed["state"], listed["model"], listed["ranks"]) == ("up", "org/model", 2)
        assert listed["name"] in prompts.command(binary, first, "monitor", "--verbose", "--count", 1).stdout
    assert prompts.overview(first)["engines"] == []
    counts = {"salt_prefix": "", "loaded": 48, "computed": 16, "saved_gpu_seconds": 2.5}
    prompts.report(connect(second), [counts], model="far")
    stats = prompts.command(binary, first, "stats").stdout
    assert stats.startswith("GPU seconds saved in the last 15 minutes: 2.5, by the engines' estimate\n3 of 3 nodes")
    assert "far default ~2.5 75.0 % 48 16" in " ".join(stats.split())


def test_stats_shows_a_token_only_the_savings_of_its_service(binary, guarded, connect, tmp_path):
    counts = {"salt_prefix": "", "loaded": 1, "computed": 0, "saved_gpu_seconds": 1}
    for service in "alpha", "beta":
        prompts.report(connect(guarded, token=TOKENS[service]), [counts], model=f"model-of-{service}")
    (tmp_path / "token").write_text(TOKENS["alpha:read"])
    stats = prompts.command(binary, guarded, "stats", "--token-file", tmp_path / "token").stdout
    assert "model-of-alpha" in stats and "beta" not in stats


def test_doctor_names_an_engine_that_is_refused(own_node):
    with Engine(testbed.url(own_node), GEOMETRY, service="misspelt"):
        finding = wait_until(lambda: diagnosis.finding(own_node, "engine_refused"), "the finding")
    assert "its token is refused" in str(prompts.erase(own_node, "ann")["uncovered_engines"])
    assert finding["is_problem"] and f"{socket.gethostname()} at 127.0.0.1 (service_unknown)" in finding["detail"]


def test_doctor_names_an_engine_that_saves_little_or_is_on_a_slow_path(binary):
    with testbed.start_node(binary, {"services": {"default": {"bytes_max": 64 << 10}}}) as node:
        with Engine(testbed.url(node), GEOMETRY, transport="tcp") as engine:
            conversations.run_turn(engine, Conversation().extended(512))
            wait_until(lambda: diagnosis.finding(node, "engine_saves_little"), "the finding")
            assert "by TCP" in diagnosis.finding(node, "engine_slow_path")["detail"]
        assert not diagnosis.finding(node, "engine_saves_little")


@pytest.mark.parametrize(
    "fields", [{"id": ""}, {"ranks": "two"}, {"counts": [{"salt_prefix": "", "loaded": 1, "computed": 0, "saved_gpu_seconds": -1}]}]
)
def test_a_wrong_report_is_refused(client, fields):
    with pytest.raises(RequestError, match="report_invalid"):
        prompts.report(client, **fields)


def cache_pages(engine, pages, salt, request=None, **fields):
    """Runs a request's step, in which vLLM caches its pages. Returns the request."""
    if request is None:
        request = Conversation().extended(len(pages)).request(cache_salt=salt, kv_transfer_params={"ultrakv_save": False}, **fields)
        engine.scheduler.on_new_request(request)
        engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks(pages), 0)
    for page in pages:
        engine.pool.blocks[page].block_hash = b"hash"
    engine.step({request.request_id: (1, pages)}, new_pages={request.request_id: (pages,)})
    return request


def serve(engine, pages, salt, **fields):
    engine.scheduler.request_finished(cache_pages(engine, pages, salt, **fields), pages)


def cached_pages(engine):
    return [block.block_id for block in engine.pool.blocks if block.block_hash]


def idle_engine(node):
    """An engine that has reported. Its loop runs only in `handle_inputs`."""
    engine = Engine(testbed.url(node), GEOMETRY)
    engine.core.input_queue = queue.Queue()
    wait_until(lambda: engine.scheduler._scheduler._reporter._cursor, "the first report")
    return engine


def handle_inputs(engine):
    while not engine.core.input_queue.empty():
        engine.core._handle_client_request(*engine.core.input_queue.get())
    return cached_pages(engine)


def erase_beside(engine, *arguments):
    with concurrent.futures.ThreadPoolExecutor() as pool:
        erasure = pool.submit(prompts.erase, *arguments)
        wait_until(lambda: (handle_inputs(engine), erasure.done())[1], "the erasure")
    return erasure.result()


def test_an_idle_engine_evicts_a_user_of_another_service_and_nobody_else(start_gateway):
    node, stand_in = start_gateway()
    with idle_engine(node) as engine:
        serve(engine, [1, 2], salt_of(node, stand_in, "other", "ann"))
        serve(engine, [3], salt_of(node, stand_in, "other", "ann") + "-ultrakv-in-memory")
        serve(engine, [4], salt_of(node, stand_in, "other", "bob"))
        serve(engine, [5], salt_of(node, stand_in, "probe", "ann"))
        serve(engine, [6], "ann")
        serve(engine, [7], None)
        assert erase_beside(engine, node, "ann", "other")["confirmed_engines"] == 1
        assert cached_pages(engine) == [4, 5, 6, 7]
        erase_beside(engine, node, "ann")
        assert cached_pages(engine) == [4, 5, 7]


def test_a_request_that_outlasts_its_users_erasure_leaves_no_page(own_node):
    with idle_engine(own_node) as engine:
        running = cache_pages(engine, [1], "ann")
        erase_beside(engine, own_node, "ann")
        serve(engine, [2], "ann")
        serve(engine, [4], "ann", arrival_time=running.arrival_time)
        cache_pages(engine, [3], "ann", running)
        engine.scheduler.request_finished(running, [1, 3])
        engine.step()
        assert cached_pages(engine) == [2]


def test_an_engine_learns_no_salt_of_another_service(start_gateway):
    node, stand_in = start_gateway()
    salt = salt_of(node, stand_in, "other", "ann")
    prompts.erase(node, "ann", "other")
    assert prompts.report(stand_in.client, erases=True)["erased"] == [f"{user_digest(salt):016x}"]


def test_an_erasure_names_what_it_cannot_vouch_for(own_node, connect):
    client = connect(own_node)
    prompts.report(client, id="1", name="hung", erases=True)
    prompts.report(client, id="2", name="sglang")
    prompts.report(client, id="3", name="gone", erases=True, has_stopped=True)
    prompts.report(client, id="4", name="offloading", erases=True, has_stopped=True, other_caches=["LMCache"])
    erasure = prompts.erase(own_node, "ann")
    reasons = {it["engine"]: it["reason"] for it in erasure["uncovered_engines"] if it["reason"] != "unknown"}
    assert (erasure["confirmed_engines"], reasons) == (0, {"hung": "unconfirmed", "sglang": "own_cache", "offloading": "own_cache"})


def test_an_engine_catches_up_with_an_erasure_from_before_its_nodes_restart(binary, tmp_path):
    with testbed.start_node(binary, {"node": {"data": str(tmp_path)}}) as node:
        restarts.keep_address(node)
        client = Client(testbed.url(node))
        cursor = prompts.report(client, erases=True)["cursor"]
        persistence.stop(node)
        node.start()
        # The node has forgotten the engine, and says so.
        assert [it["reason"] for it in prompts.erase(node, "ann")["uncovered_engines"]] == ["unknown"]
        persistence.stop(node)
        node.start()
        assert f"{user_digest('ann'):016x}" in prompts.report(client, cursor=cursor, erases=True)["erased"]
        client.close()


def test_an_engine_that_cannot_catch_up_drops_the_pages_of_all_users(own_node):
    with idle_engine(own_node) as engine:
        serve(engine, [1], "ann")
        serve(engine, [2], None)
        reporter = engine.scheduler._scheduler._reporter
        response = prompts.report(reporter._client, cursor=reporter._cursor | {"log": "another cluster"}, erases=True, id="other")
        assert response["erased"] is None
        with concurrent.futures.ThreadPoolExecutor() as pool:
            pool.submit(reporter._follow, response, 0)
            wait_until(lambda: handle_inputs(engine) == [2], "the eviction")


def test_an_engines_texts_are_bounded_and_printable(own_node, connect):
    prompts.report(connect(own_node), name="\x1b[2J" + "é" * 1000)
    (engine,) = prompts.overview(own_node)["engines"]
    assert engine["name"] == "[2J" + "é" * 78
