"""The vLLM connector without vLLM: a recorded call sequence, and cases that need several ranks or a faulty node."""

import contextlib
import functools
import math
import threading
from types import SimpleNamespace as Object

import fake_vllm
import pytest
from fake_vllm import Engine, FullAttentionSpec, MambaSpec, SlidingWindowSpec
from harness import testbed
from harness.testbed import chain
from ultrakv import RequestError
from ultrakv._connection import Connection
from ultrakv.vllm import _copier, _staging
from ultrakv.vllm._pages import Pages
from vllm_calls import plain, settled

# Three layers of 16 pages with 256 bytes each: layer after layer, and with a page's layers together.
SMALL = {"pages": 16, "block_tokens": 4, "page_bytes": 256, "storage_bytes": 3 * 4096, "shape": [16, 2, 4, 8]}
BY_LAYER = SMALL | {"strides": [64, 32, 8, 1], "offsets": {"a": 0, "b": 4096, "c": 8192}}
BY_PAGE = SMALL | {"strides": [192, 32, 8, 1], "offsets": {"a": 0, "b": 256, "c": 512}}
UNEVEN = BY_LAYER | {"offsets": {"a": 0, "b": 4096, "c": 9000}, "storage_bytes": 4 * 4096}


def test_the_recorded_calls_get_the_same_results_and_the_right_pages(binary, monkeypatch):
    geometry = fake_vllm.RECORDED
    monkeypatch.setattr(_staging, "_CHUNK_BYTES", 1)
    requests, seen = {}, set()

    def request(name, changes):
        known = requests.setdefault(name, fake_vllm.request(name, []))
        known.block_hashes += map(bytes.fromhex, changes.get("new_hashes", []))
        vars(known).update(changes)
        return known

    def forward(scheduled):
        """Writes the blocks that the step computes, and checks all that it attends to."""
        size = engine.block_tokens
        for name, (tokens, pages) in scheduled.items():
            done, hashes = requests[name].num_computed_tokens, requests[name].block_hashes
            for at in range(done // size, (done + tokens - 1) // size + 1):
                memory.write(pages[at], hashes[at] if (at + 1) * size <= done + tokens else b"incomplete")
            seen.add("concurrency" if len(scheduled) > 1 else "")
            seen.add("preemption" if requests[name].num_preemptions else "")
            seen.add("chunked prefill" if done + tokens < requests[name].num_prompt_tokens else "")
        for name, (_, pages) in scheduled.items():
            assert all(map(memory.holds, pages[: requests[name].num_computed_tokens // size], requests[name].block_hashes)), name

    with contextlib.ExitStack() as stack:
        node = stack.enter_context(testbed.start_node(binary))
        engine = stack.enter_context(Engine(testbed.url(node), geometry))
        (worker,), (memory,) = engine.workers, engine.memories
        results = {}
        for method, recorded, expected in (call for step in fake_vllm.STEPS for call in step):
            connector, arguments = engine.scheduler, []
            match method:
                case "lose_cache":
                    testbed.kill(node)
                    node = stack.enter_context(testbed.start_node(binary, http=node.http))
                    continue
                case "reset_prefix_cache":
                    assert engine.manager.reset_prefix_cache()
                    continue
                case "on_new_request":
                    arguments = [request(*recorded[0])]
                case "get_num_new_matched_tokens":
                    arguments = [request(*recorded[0]), recorded[1]]
                    seen.add("load beside the prefix cache" if recorded[1] and expected[0] else "")
                case "update_state_after_alloc":
                    arguments = [request(*recorded[0]), fake_vllm.blocks(recorded[1]), recorded[2]]
                case "request_finished_all_groups":
                    arguments = [request(*recorded[0]), recorded[1]]
                case "build_connector_meta":
                    scheduled = {request(*changes).request_id: (tokens, pages) for changes, tokens, pages in recorded[0]}
                    output = fake_vllm.scheduler_output(scheduled, recorded[1])
                    arguments, engine.pool.free = [output], recorded[2]
                case "update_connector_output":
                    report = results.pop("build_connector_worker_meta")
                    result = Object(kv_connector_worker_meta=report, finished_recving=recorded[0], answered=())
                    engine.core.scheduler.update_from_output(output, result)
                    continue
                case "bind_connector_metadata":
                    forward(scheduled)
                    connector, arguments = worker, [results.pop("build_connector_meta")]
                case _:
                    connector, arguments = worker, recorded
            results[method] = settled(connector, method, *arguments)
            assert plain(method, results[method]) == expected, method
            seen.add("failed load" if method == "get_block_ids_with_load_errors" and expected else "")
        assert not engine.pool.held() and not engine.scheduler.has_pending_push_work()
        assert engine.config.kv_transfer_config.kv_load_failure_policy == "recompute"
    assert seen >= {"concurrency", "preemption", "chunked prefill", "load beside the prefix cache", "failed load"}


def new_request(keys, extra_tokens=1, **fields):
    return fake_vllm.request(chain(1)[0].hex(), keys, 4 * len(keys) + extra_tokens, **fields)


def unsettled(connector, method, *arguments):
    return getattr(connector, method)(*arguments)


def compute(engine, keys, replicas=1, first_page=1, call=settled, local=0, **fields):
    """`local` blocks come from vLLM's own prefix cache."""
    request, pages = new_request(keys, skip_reading_prefix_cache=True, **fields), list(range(first_page, first_page + len(keys) + 1))
    assert matched(engine, request, 4 * local) == 0
    engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks(pages), 0)
    for rank, memory in enumerate(engine.memories):
        for page, key in zip(pages, keys, strict=False):
            memory.write(page, key + bytes([rank // replicas]))
    engine.step({request.request_id: (request.num_tokens, pages)}, call)
    assert engine.scheduler.request_finished(request, pages) == (False, None)


def matched(engine, request, local_tokens=0):
    """A request may wait some steps: the first one for the workers' names."""

    def ask():
        if (result := settled(engine.scheduler, "get_num_new_matched_tokens", request, local_tokens))[0] is not None:
            return result
        engine.step()

    return testbed.wait_until(ask, "the lookup")[0]


def load(engine, keys, pages, before=lambda: None):
    request = new_request(keys)
    assert matched(engine, request) == 4 * len(keys)
    engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks(pages), 4 * len(keys))
    before()
    return request, engine.step()


@pytest.mark.parametrize("geometry", [BY_LAYER, BY_PAGE, UNEVEN])
@pytest.mark.parametrize(("ranks", "replicas"), [(2, 1), (4, 2), (4, 4)])
def test_each_shard_is_stored_once_and_loaded_by_its_ranks(node, monkeypatch, geometry, ranks, replicas):
    keys, pages, saves, save = chain(7), [15, 3, 9, 1, 8, 0, 12], [], _copier.Copier._store
    monkeypatch.setattr(_staging, "_CHUNK_BYTES", 2 * 768)
    monkeypatch.setattr(_copier.Copier, "_store", lambda *arguments: saves.append(1) or save(*arguments))
    with Engine(testbed.url(node), geometry, ranks, replicas) as engine:
        compute(engine, keys, replicas)
        assert len(saves) == ranks // replicas and not engine.pool.held()
    with Engine(testbed.url(node), geometry, ranks, replicas) as engine:
        assert not load(engine, keys, pages)[1]
        for rank, memory in enumerate(engine.memories):
            assert all(memory.holds(page, key + bytes([rank // replicas])) for page, key in zip(pages, keys, strict=True))
            assert not any(layer.any() for page in set(range(16)) - set(pages) for layer in memory.layers(page))


def test_a_transfer_of_many_chunks_locates_once_and_sends_each_key_once(node, monkeypatch):
    keys, located, locate = chain(12), [], Connection.locate
    monkeypatch.setattr(_staging, "_CHUNK_BYTES", 1)
    monkeypatch.setattr(Connection, "locate", lambda *arguments: located.append(1) or locate(*arguments))
    with Engine(testbed.url(node), BY_LAYER) as engine:
        before = testbed.metric(node, "ultrakv_binary_keys_total")
        compute(engine, keys)
        assert not load(engine, keys, list(range(12)))[1]
    # The save, the scheduler's lookup and the load, which uses that lookup's handle.
    assert (len(located), testbed.metric(node, "ultrakv_binary_keys_total") - before) == (3, 2 * 12)


@pytest.mark.parametrize(
    ("section", "field", "value"),
    [
        ("model_config", "model", __file__),
        ("load_config", "load_format", "dummy"),
        ("model_config", "dtype", "bfloat16"),
        ("model_config", "hf_config", Object(to_json_string=lambda: '{"rope_theta": 1}')),
        ("cache_config", "cache_dtype", "fp8"),
        ("cache_config", "kv_cache_layout", "LBNHC"),
        (None, "backend", "FLASH_ATTN"),
    ],
)
def test_a_different_engine_shares_no_blocks(node, monkeypatch, section, field, value):
    monkeypatch.setattr(_staging, "_CHUNK_BYTES", 1)
    keys, url = chain(2), testbed.url(node)
    with Engine(url, BY_LAYER) as engine, Engine(url, BY_LAYER, change=lambda c: setattr(vars(c).get(section, c), field, value)) as other:
        compute(engine, keys)
        assert (matched(engine, new_request(keys)), matched(other, new_request(keys))) == (8, 0)


def changed_model(**fields):
    return lambda config: vars(config.model_config).update(fields)


def media_config(**fields):
    return Object(**{"mm_processor_cache_gb": 4, "mm_processor_kwargs": None, "video_pruning_rate": None} | fields)


@pytest.mark.parametrize(("rope", "shared"), [("longrope", 0), ("default", 8)])
def test_the_context_length_separates_only_longrope_engines(node, rope, shared):
    keys, url, hf_config = chain(2), testbed.url(node), Object(to_json_string=lambda: f'{{"rope_type": "{rope}"}}')
    short, long = (changed_model(hf_config=hf_config, max_model_len=length) for length in (4096, 8192))
    with Engine(url, BY_LAYER, change=short) as engine, Engine(url, BY_LAYER, change=long) as other:
        compute(engine, keys)
        assert (matched(engine, new_request(keys)), matched(other, new_request(keys))) == (8, shared)


@pytest.mark.parametrize("fields", [{"mm_processor_kwargs": {"max_pixels": 1024}}, {"video_pruning_rate": 0.5}])
def test_engines_that_process_media_differently_share_no_blocks(node, fields):
    keys, url = chain(2), testbed.url(node)
    default, changed = (changed_model(multimodal_config=media) for media in (media_config(), media_config(**fields)))
    with Engine(url, BY_LAYER, change=default) as engine, Engine(url, BY_LAYER, change=changed) as other:
        compute(engine, keys)
        assert (matched(engine, new_request(keys)), matched(other, new_request(keys))) == (8, 0)


@pytest.mark.parametrize(("cache_gb", "prefix_caching", "cached"), [(0, False, 0), (4, False, 8), (0, True, 8)])
def test_media_are_cached_only_when_vllm_hashes_their_contents(node, cache_gb, prefix_caching, cached):
    def change(config):
        config.model_config.multimodal_config = media_config(mm_processor_cache_gb=cache_gb)
        config.cache_config.enable_prefix_caching = prefix_caching

    with Engine(testbed.url(node), BY_LAYER, change=change) as engine:
        media = [Object(identifier="image", modality="image", data=None, mm_position=Object(length=4))]
        compute(engine, saved_with_media := chain(2), mm_features=media)
        compute(engine, keys := chain(2))
        assert matched(engine, new_request(keys)) == 8
        assert matched(engine, new_request(keys, mm_features=media)) == matched(engine, new_request(saved_with_media)) == cached


def test_a_request_is_not_saved_once_its_image_shares_an_identifier_with_another(node, monkeypatch):
    class Item(dict):
        """Unlike a dict, it can have a weak reference."""

    def image(pixels):
        return [Object(identifier="uuid", modality="image", data=Item(pixels=Object(data=pixels)), mm_position=Object(length=4))]

    monkeypatch.setattr("ultrakv.vllm._media.content_digest", lambda _, __, fields: fields["pixels"])
    with Engine(testbed.url(node), BY_LAYER) as engine:
        for later, is_saved in (("cat", True), ("dog", False)):
            request = new_request(chain(2), mm_features=image("cat"))
            engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks([1, 2, 3]), 0)
            matched(engine, new_request(chain(2), mm_features=image(later)))
            engine.step({request.request_id: (9, [1, 2, 3])})
            assert ("save_bytes" in getattr(engine.workers[0].get_kv_connector_stats(), "data", {})) == is_saved


def test_the_last_token_is_left_to_compute(node):
    with Engine(testbed.url(node), BY_LAYER) as engine:
        compute(engine, keys := chain(3))
        assert matched(engine, new_request(keys, extra_tokens=0)) == 8


def test_a_timed_out_load_is_recomputed_and_its_staging_is_replaced(own_node, monkeypatch):
    keys, original = chain(2), Connection.load
    with Engine(testbed.url(own_node), BY_LAYER) as engine, contextlib.ExitStack() as pause:
        compute(engine, keys)
        # Each page has its own request. One that still had to connect would wait for its whole timeout.
        connected = threading.Barrier(2, lambda: pause.enter_context(testbed.paused(own_node)), 120)

        def load_from_a_paused_node(connection, chain, batch):
            connection._addresses(batch.views)  # Registers the staging memory.
            connected.wait()
            connection.stream.deadline = 0
            original(connection, chain, batch)

        with monkeypatch.context() as patch:
            patch.setattr(Connection, "load", load_from_a_paused_node)
            request, failed = load(engine, keys, [8, 9])
        pause.close()
        assert failed == {8, 9}
        assert engine.workers[0]._worker._shard.copier._stagings[-1].is_detached()
        client = engine.workers[0]._client
        testbed.wait_until(lambda: client._cluster.local_node(math.inf), "the node")
        assert matched(engine, request) == 0
        assert not load(engine, keys, [10, 11])[1]
        assert engine.memories[0].holds(11, keys[1] + b"\0")


def test_a_paused_node_blocks_no_step(own_node):
    with Engine(testbed.url(own_node), BY_LAYER) as engine:
        first, second = chain(9), chain(2)
        assert matched(engine, new_request(first)) == 0
        engine.step()
        with testbed.paused(own_node):
            assert engine.scheduler.get_num_new_matched_tokens(new_request(first), 0) == (None, False)
            engine.step(call=unsettled)
            compute(engine, first, call=unsettled)
            compute(engine, second, first_page=11, call=unsettled)
            assert engine.pool.held() == [*range(1, 10), 11, 12]
            assert engine.scheduler.has_pending_push_work() and engine.scheduler.has_pending_block_frees()
        engine.step()
        assert not engine.pool.held()
        assert (matched(engine, new_request(first)), matched(engine, new_request(second))) == (36, 8)


def test_a_dead_node_costs_only_a_recompute(own_node):
    with Engine(testbed.url(own_node), BY_LAYER) as engine:
        compute(engine, keys := chain(2))
        assert load(engine, keys, [8, 9], before=lambda: testbed.kill(own_node))[1] == {8, 9}
        assert matched(engine, new_request(keys)) == 0
        compute(engine, keys)
        assert not engine.pool.held()


def test_pages_of_earlier_weights_are_not_saved_under_the_new_ones(node):
    with Engine(testbed.url(node), BY_LAYER) as engine:
        compute(engine, (keys := chain(4))[:2])
        engine.config.model_config.model = __file__
        engine.runners[0].model_runner.reload_weights()
        compute(engine, keys, local=2)
        assert matched(engine, new_request(keys)) == 0
        compute(engine, keys[:2])
        compute(engine, keys, local=2)
        assert matched(engine, new_request(keys)) == 16
        update = functools.partial(engine.runners[0].model_runner.reload_weights, weights_iterator=[])
        # The scheduler still has the old name, but the worker does not load under it.
        assert load(engine, keys, [8, 9, 10, 11], update)[1] == {8, 9, 10, 11}


def test_a_reset_succeeds_during_a_save_which_keeps_its_pages(own_node):
    with Engine(testbed.url(own_node), BY_LAYER) as engine:
        with testbed.paused(own_node):
            compute(engine, keys := chain(2), call=unsettled)
            assert engine.manager.reset_prefix_cache() and engine.pool.held() == [1, 2]
        assert matched(engine, new_request(keys)) == 8 and not engine.pool.held()


def test_nothing_is_saved_behind_a_synchronous_load_of_another_connector(node):
    with Engine(testbed.url(node), BY_LAYER) as engine:
        request = new_request((keys := chain(4))[:3])
        engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks([1, 2, 3, 4]), 0)
        request.num_computed_tokens = 8
        engine.step({request.request_id: (5, [1, 2, 3, 4])}, has_sync_kv_loads=True)
        compute(engine, keys, local=1)
        assert matched(engine, new_request(keys)) == 0


def test_a_hit_needs_its_window_and_state_and_loads_only_those(own_node):
    keys, tables = chain(4), [[1, 2, 3, 4], [5, 6, 7, 8], [0, 0, 0, 9]]
    with Engine(testbed.url(own_node), BY_LAYER, specs=[FullAttentionSpec, SlidingWindowSpec, MambaSpec]) as engine:
        request, (memory,) = new_request(keys), engine.memories
        engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks(*tables), 0)
        for page in range(16):
            memory.write(page, bytes([page]))
        engine.step({request.request_id: (16, *tables)}, states={request.request_id: [(2, 9, 16)]})
        assert engine.workers[0].get_kv_connector_stats().data["save_bytes"] == 7 * 768
        assert matched(engine, parting := new_request(keys[:3] + chain(2))) == 0 and parting.shared_prefix_boundary == 12
        for fails in (False, True):
            longer = new_request(keys + chain(1))
            assert matched(engine, longer, 4) == 12
            engine.scheduler.update_state_after_alloc(longer, fake_vllm.blocks([1, 10, 11, 12], [0, 0, 13, 14], [0, 0, 0, 15]), 12)
            if fails:
                testbed.kill(own_node)
            assert engine.step() == ({longer.request_id} if fails else set())
            assert all(map(memory.holds, [0, *range(10, 16)], [bytes([page]) for page in (0, 2, 3, 4, 7, 8, 9)]))


def test_with_eagle_the_last_matched_block_is_recomputed(node):
    def speculate(config):
        eagle = {"use_eagle": lambda: True, "use_eagle_block_drop": lambda: True, "uses_draft_model": bool}
        config.speculative_config = Object(method="mtp", draft_model_config=config.model_config, **eagle)
        config.parallel_config.pipeline_parallel_size = 1

    with Engine(testbed.url(node), BY_LAYER, change=speculate) as engine:
        compute(engine, keys := chain(3))
        assert [matched(engine, new_request(keys + chain(more), extra)) for more, extra in ((0, 0), (0, 1), (2, 1))] == [8, 8, 8]


def test_a_request_waits_for_a_load_of_its_prefix(node):
    with Engine(testbed.url(node), BY_LAYER) as engine:
        compute(engine, keys := chain(3))
        second, results = new_request(keys), []
        load(engine, keys[:2], [8, 9], lambda: results.append(settled(engine.scheduler, "get_num_new_matched_tokens", second, 0)))
        assert results == [(None, False)] and matched(engine, second, 8) == 4


def begin_turn(engine, keys, local):
    """Computes a prompt of which vLLM's own cache has `local` blocks."""
    request = new_request(list(keys))
    pages = list(range(1, 16))
    assert matched(engine, request, 4 * local) == 0
    engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks(pages), 0)
    request.num_computed_tokens = 4 * local
    engine.step({request.request_id: (request.num_tokens - 4 * local, pages)})
    return request, pages


def finish_turn(engine, request, pages, key):
    """Generates one more block."""
    request.block_hashes.append(key)
    request.num_computed_tokens = request.num_tokens
    engine.step({request.request_id: (4, pages)})
    request.num_computed_tokens += 4
    engine.scheduler.request_finished(request, pages)
    engine.step()


def named(engine):
    """The keys and the pages that the last step sent to the workers."""
    (save,) = engine.metadata.saves.values()
    return [key for new in engine.metadata.keys for key in new.keys], save.runs[0].pages


def test_a_turn_sends_each_key_once_and_names_only_new_pages(own_node):
    with Engine(testbed.url(own_node), BY_LAYER) as engine:
        compute(engine, (keys := chain(11))[:8])
        before = testbed.metric(own_node, "ultrakv_binary_keys_total")
        request, pages = begin_turn(engine, keys[:10], local=8)
        assert named(engine) == (keys[:10], [9, 10])
        finish_turn(engine, request, pages, keys[10])
        assert named(engine) == (keys[10:], [11])
        assert testbed.metric(own_node, "ultrakv_binary_keys_total") - before == 11
        assert matched(engine, new_request(keys)) == 44
        engine.step()
        assert not engine.workers[0]._worker._prompts


def test_a_prefix_that_the_cluster_has_lost_is_saved_again_by_the_next_turn(own_node):
    with Engine(testbed.url(own_node), BY_LAYER) as engine:
        request, pages = begin_turn(engine, (keys := chain(6))[:4], local=0)
        assert own_node.post("/api/v1/kv-cache/clear", {})[0] == 200
        engine.workers[0].get_kv_connector_stats()
        finish_turn(engine, request, pages, keys[4])
        assert engine.workers[0].get_kv_connector_stats().data["save_bytes"] == 0
        begin_turn(engine, keys, local=5)
        assert matched(engine, new_request(keys)) == 24


def test_keys_that_streamed_input_replaces_are_not_sent_by_their_old_handle(node):
    with Engine(testbed.url(node), BY_LAYER) as engine:
        request = new_request(list(keys := chain(3)))
        assert matched(engine, request) == 0
        engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks([1, 2, 3, 4]), 0)
        request.block_hashes[2:] = chain(1)
        engine.step({request.request_id: (13, [1, 2, 3, 4])})
        assert [matched(engine, new_request(it)) for it in (keys, request.block_hashes)] == [8, 12]


def test_a_request_can_opt_out_or_set_a_ttl(node):
    with Engine(testbed.url(node), BY_LAYER) as engine:
        for parameters, cached in (({"ultrakv_save": False}, 0), ({"ultrakv_ttl": "soon"}, 0), ({"ultrakv_ttl": 600}, 8)):
            compute(engine, keys := chain(2), kv_transfer_params=parameters)
            assert matched(engine, new_request(keys)) == cached
        compute(engine, keys := chain(2), kv_transfer_params={"ultrakv_ttl": 0.05})
        testbed.wait_until(lambda: matched(engine, new_request(keys)) == 0, "the blocks to expire")


@pytest.mark.parametrize("geometry", [BY_LAYER, BY_PAGE, UNEVEN])
@pytest.mark.parametrize("options", [{}, {"transport": "tcp"}, {"declare_layout": True}])
def test_shared_pages_are_filled_without_staging_unless_they_have_a_layout(node, connect, monkeypatch, geometry, options):
    with Engine(testbed.url(node), geometry, allocate=connect(node).buffer, **options) as engine:
        compute(engine, keys := chain(3))
        if "declare_layout" not in options:
            monkeypatch.delattr(Pages, "copy")
        assert not load(engine, keys, [15, 7, 9])[1]
        assert all(map(engine.memories[0].holds, [15, 7, 9], [key + b"\0" for key in keys]))
        assert not any(layer.any() for page in (0, 8, 14) for layer in engine.memories[0].layers(page))


def speculate_in_a_pipeline(config):
    config.speculative_config, config.use_v2_model_runner = Object(method="ngram", model=None), False
    config.parallel_config.pipeline_parallel_size = 2


@pytest.mark.parametrize(
    ("code", "arguments"),
    [
        ("option_invalid", {"geometry": BY_LAYER, "uri": "misspelled"}),
        ("model_unsupported", {"geometry": BY_LAYER, "specs": [fake_vllm.Spec]}),
        ("model_unsupported", {"geometry": BY_LAYER, "specs": [fake_vllm.CircularBufferSpec]}),
        ("option_invalid", {"geometry": BY_LAYER, "load_margin": "1s"}),
        ("model_unsupported", {"geometry": BY_LAYER, "change": speculate_in_a_pipeline}),
        ("model_unsupported", {"geometry": BY_LAYER, "specs": [type("RSWASpec", (FullAttentionSpec,), {"rswa_window": 8})]}),
        ("model_unsupported", {"geometry": BY_LAYER | {"strides": [32, 512, 8, 1]}}),
    ],
)
def test_what_cannot_work_stops_the_start(code, arguments):
    with pytest.raises(RequestError, match=code):
        Engine("http://127.0.0.1:1", **arguments)


@pytest.mark.parametrize(("max_tokens", "cached"), [(1, 8), (16, 0)])
def test_a_producer_loads_only_for_a_prefill(node, max_tokens, cached):
    with Engine(testbed.url(node), BY_LAYER, change=lambda config: setattr(config.kv_transfer_config, "is_kv_consumer", False)) as engine:
        compute(engine, keys := chain(2))
        assert matched(engine, new_request(keys, max_tokens=max_tokens)) == cached


def test_a_group_that_vllm_rebuilds_is_left_out_and_a_failed_load_fails_its_request(own_node):
    keys, tables = chain(2), [[1, 2, 3], [4]]
    with Engine(testbed.url(own_node), BY_LAYER, specs=[FullAttentionSpec, fake_vllm.CircularBufferSpec]) as engine:
        engine.scheduler.update_state_after_alloc(request := new_request(keys), fake_vllm.blocks(*tables), 0)
        engine.step({request.request_id: (9, *tables)})
        assert engine.workers[0].get_kv_connector_stats().data["save_bytes"] == 2 * 768
        request = new_request(keys)
        assert matched(engine, request) == 8
        engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks([5, 6], [7]), 8)
        testbed.kill(own_node)
        assert engine.step() == {request.request_id}
