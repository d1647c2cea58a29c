"""The vLLM connector without vLLM: requests that queue, and a cache that would slow the engine."""

import contextlib
import math
import threading
import time

import fake_vllm
import pytest
from fake_vllm import Engine
from harness import testbed
from harness.link import Link
from harness.testbed import chain, wait_until
from test_vllm_connector import BY_LAYER, compute, load, matched, new_request, unsettled
from ultrakv._connection import Connection
from ultrakv.vllm import _breaker, _health, _queue, _worker
from vllm_calls import settled


@pytest.fixture
def skip_seconds(monkeypatch):
    """Advances the clock of the scheduler's decisions."""
    skipped = []
    for module in (_breaker, _health, _queue):
        monkeypatch.setattr(module, "monotonic", lambda: time.monotonic() + sum(skipped))
    return skipped.append


def ask(engine, request, call=settled):
    return call(engine.scheduler, "get_num_new_matched_tokens", request, 0)[0]


def counts(connector):
    return getattr(connector.get_kv_connector_stats(), "data", {})


def health(engine):
    return engine.scheduler._scheduler._health


def test_a_miss_is_repeated_at_once_after_an_own_save(node):
    with Engine(testbed.url(node), BY_LAYER) as engine:
        queued = new_request(keys := chain(3))
        assert matched(engine, queued) == 0
        compute(engine, keys)
        assert ask(engine, queued) == 12


@pytest.mark.parametrize(("before", "after"), [(0, 3), (1, 3), (3, 0)])
def test_an_old_result_is_repeated(own_node, skip_seconds, before, after):
    with Engine(testbed.url(own_node), BY_LAYER) as engine, Engine(testbed.url(own_node), BY_LAYER) as other:
        compute(other, (keys := chain(3))[:before])
        queued = new_request(keys)
        assert matched(engine, queued) == 4 * before
        assert own_node.post("/api/v1/kv-cache/clear", {})[0] == 200
        compute(other, keys[:after])
        skip_seconds(3)
        # However long a step takes, a result serves the next one.
        engine.step()
        assert ask(engine, queued) == 4 * before
        engine.step()
        assert ask(engine, queued) == 4 * after


def test_a_failed_lookup_is_repeated(binary, own_node, skip_seconds):
    with Engine(testbed.url(own_node), BY_LAYER) as engine:
        compute(engine, keys := chain(2))
        testbed.kill(own_node)
        queued = new_request(keys)
        assert matched(engine, queued) == 0
        with testbed.start_node(binary, http=own_node.http), Engine(testbed.url(own_node), BY_LAYER) as other:
            compute(other, keys)
            skip_seconds(1)
            wait_until(lambda: not health(engine).down.is_open(), "the probe")
            assert engine.step() == engine.step() == set() and ask(engine, queued) == 8


def test_lookups_stay_near_the_head_of_the_queue_which_keeps_its_order(own_node):
    with Engine(testbed.url(own_node), BY_LAYER) as engine:
        compute(engine, chain(1))
        requests = [new_request(chain(at != 1 and 10)) for at in range(20)]
        with testbed.paused(own_node):
            assert [ask(engine, request, unsettled) for request in requests[:8]] == [None] * 8
            # Without pages for the next one, vLLM stops.
            assert ask(engine, requests[8], unsettled) == 0 and engine.manager.allocate_slots(requests[8]) is None
            states = map(engine.scheduler._scheduler.state, requests)
            assert [at for at, state in enumerate(states) if state.waiting.lookup] == [0, *range(2, 8)]
        engine.step()
        assert all(matched(engine, request) == 0 and engine.manager.allocate_slots(request) == [] for request in requests)


def test_a_request_waits_for_the_save_of_its_prefix(own_node):
    def without_own_cache(config):
        config.cache_config.enable_prefix_caching = False

    with Engine(testbed.url(own_node), BY_LAYER, change=without_own_cache) as engine:
        first, second = new_request(keys := chain(3)), new_request(keys)
        assert matched(engine, first) == 0
        engine.scheduler.update_state_after_alloc(first, fake_vllm.blocks([1, 2, 3, 4]), 0)
        assert ask(engine, second) is None
        with testbed.paused(own_node):
            engine.step({first.request_id: (13, [1, 2, 3, 4])}, unsettled)
            assert ask(engine, second, unsettled) is None
        assert matched(engine, second) == 12


def test_a_node_that_times_out_is_left_alone_until_a_probe_succeeds(own_node, caplog):
    with Engine(testbed.url(own_node), BY_LAYER, lookup_timeout=4) as engine:
        compute(engine, keys := chain(2))
        with testbed.paused(own_node):
            assert matched(engine, new_request(keys)) == 0
            wait_until(health(engine).down.is_open, "the timeout")
            request = new_request(chain(2))
            assert ask(engine, request, unsettled) == 0
            engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks([1, 2, 3]), 0)
            engine.step({request.request_id: (9, [1, 2, 3])}, unsettled)
            assert not engine.pool.held()
            assert counts(engine.scheduler).items() >= {"loads_skipped_down": 1, "saves_skipped_down": 1}.items()
        wait_until(lambda: not health(engine).down.is_open(), "the probe")
        assert matched(engine, new_request(keys)) == 8
    assert "pauses loads and saves" in caplog.text and "because no node responds" in caplog.text


def test_a_load_that_falls_behind_is_given_up_and_keeps_no_pages(own_node, monkeypatch):
    with Engine(testbed.url(own_node), BY_LAYER) as engine:
        compute(engine, keys := chain(8))
        request = new_request(keys)
        engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks(list(range(8, 16))), matched(engine, request))
        with testbed.paused(own_node):
            assert not engine.step(call=unsettled)
            (load,) = engine.workers[0]._worker._loads.values()
            wait_until(lambda: load.job.awaited, "the first page")
            # The first page is due after an eighth of the time.
            load.transfer.seconds = 800
            for seconds, failed in ((99, set()), (101, set(range(8, 16)))):
                monkeypatch.setattr(_worker, "monotonic", lambda seconds=seconds: load.job.began + seconds)
                load.job.deadline = math.inf
                assert engine.step(call=unsettled) | engine.step(call=unsettled) == failed
            assert not engine.pool.held()
        load.future.result()
        assert not any(layer.any() for layer in engine.memories[0].layers(9) + engine.memories[0].layers(15))


def test_a_load_that_is_given_up_keeps_the_blocks_that_arrived(node, monkeypatch):
    is_released, original = threading.Event(), Connection.load

    def stall_after_the_first_page(connection, chain, batch):
        if batch.positions[0]:
            is_released.wait()
        original(connection, chain, batch)

    with Engine(testbed.url(node), BY_LAYER) as engine, contextlib.ExitStack() as stack:
        stack.callback(is_released.set)
        compute(engine, keys := chain(8))
        monkeypatch.setattr(Connection, "load", stall_after_the_first_page)
        request = new_request(keys)
        engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks(list(range(8, 16))), matched(engine, request))
        engine.step(call=unsettled)
        (load,) = engine.workers[0]._worker._loads.values()
        wait_until(lambda: load.job.awaited == 8, "the first page")
        monkeypatch.setattr(_worker, "monotonic", lambda: load.job.deadline + 1)
        assert engine.step(call=unsettled) | engine.step(call=unsettled) == set(range(9, 16))
        assert engine.memories[0].holds(8, keys[0] + b"\0")


def test_after_a_late_load_requests_are_computed_until_the_link_is_quick_again(node, caplog):
    large = BY_LAYER | {"page_bytes": 1 << 16, "storage_bytes": 16 << 16, "shape": [16, 1 << 14], "strides": [1 << 14, 1]}
    large["offsets"] = {"a": 0}
    with Link(node.http) as link, Engine(link.url, large, transport="tcp", lookup_timeout=4) as engine:
        compute(engine, keys := chain(8))
        link.rate = 20e3
        assert load(engine, keys, list(range(1, 9)))[1] == set(range(1, 9))
        request = new_request(keys)
        assert ask(engine, request, unsettled) == 0
        engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks(list(range(1, 10))), 0)
        assert counts(engine.scheduler)["loads_skipped_slow"] == 1
        link.rate = math.inf
        wait_until(lambda: not health(engine).slow.is_open(), "the probe")
        assert not load(engine, keys, list(range(1, 9)))[1]
    assert "a load of 32 tokens ran out of time" in caplog.text


def test_a_save_is_given_up_when_the_engine_has_waited_for_its_pages(own_node, skip_seconds):
    with Engine(testbed.url(own_node), BY_LAYER) as engine:
        compute(engine, chain(1))

        def step_without_pages():
            assert engine.manager.allocate_slots(new_request([], lacks_pages=True)) is None
            engine.step(call=unsettled)
            return engine.pool.held()

        with testbed.paused(own_node):
            compute(engine, keys := chain(3), call=unsettled)
            skip_seconds(100)
            assert step_without_pages() == [1, 2, 3] and engine.scheduler.has_pending_block_frees()
            skip_seconds(100)
            wait_until(lambda: not step_without_pages(), "the pages")
            assert not engine.scheduler.has_pending_block_frees() and counts(engine.workers[0])["saves_given_up"] == 1
            for page in (1, 2, 3):
                engine.memories[0].write(page, b"another request")
        compute(engine, later := chain(1), first_page=5)
        assert (matched(engine, new_request(keys)), matched(engine, new_request(later))) == (0, 4)


def test_saves_run_side_by_side_unless_they_add_the_same_blocks(own_node):
    with Engine(testbed.url(own_node), BY_LAYER) as engine:
        keys = chain(3)
        with testbed.paused(own_node):
            for page, own in ((1, keys), (5, keys + chain(1)), (10, chain(2))):
                compute(engine, own, first_page=page, call=unsettled)
            saves = engine.workers[0]._worker._saves.values()
            wait_until(lambda: all(save.future.running() for save in saves), "three threads")
        engine.step()
        assert counts(engine.workers[0])["save_bytes"] == 6 * 768


def test_generated_blocks_are_saved_early_only_for_the_last_requests_when_pages_run_out(node):
    with Engine(testbed.url(node), BY_LAYER) as engine:
        requests = [new_request(chain(1), num_prompt_tokens=2) for _ in range(3)]
        for page, request in enumerate(requests, 1):
            engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks([page]), 0)
            request.num_computed_tokens = 2
        scheduled = {request.request_id: (2, [page]) for page, request in enumerate(requests, 1)}
        for engine.pool.free, expected in ((16, [0, 0, 0]), (2, [0, 4, 4])):
            engine.step(scheduled)
            assert [matched(engine, new_request(request.block_hashes)) for request in requests] == expected


@pytest.mark.parametrize(("transport", "can_share", "used"), [("auto", 1, "shared_memory"), ("auto", 0, "unix_socket"), ("tcp", 1, "tcp")])
def test_loaded_blocks_are_counted_by_the_transport_that_they_took(node, monkeypatch, transport, can_share, used):
    if not can_share:
        monkeypatch.setattr(Connection, "_register", lambda *_: False)
    with Engine(testbed.url(node), BY_LAYER, transport=transport) as engine:
        keys = chain(3)
        compute(engine, keys)
        request = new_request(keys)
        engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks([8, 9, 10]), matched(engine, request))
        assert not engine.step()
        assert {name: count for name, count in counts(engine.workers[0]).items() if "blocks" in name} == {f"load_blocks_{used}": 3}
