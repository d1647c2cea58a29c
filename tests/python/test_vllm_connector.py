"""The vLLM connector without vLLM: a recorded call sequence, and cases that need several ranks or a faulty node."""

import contextlib
from types import SimpleNamespace as Object

import clientlib
import fake_vllm
import pytest
from clientlib import chain
from fake_vllm import Engine
from ultrakv import RequestError
from ultrakv._connection import Connection
from ultrakv.vllm import _worker
from vllm_calls import plain, settled

# Three layers of 16 pages with 256 bytes each: layer after layer, and with a page's layers together.
SMALL = {"pages": 16, "block_tokens": 4, "page_bytes": 256, "storage_bytes": 3 * 4096, "shape": [16, 2, 4, 8]}
BY_LAYER = SMALL | {"strides": [64, 32, 8, 1], "offsets": {"a": 0, "b": 4096, "c": 8192}}
BY_PAGE = SMALL | {"strides": [192, 32, 8, 1], "offsets": {"a": 0, "b": 256, "c": 512}}
UNEVEN = BY_LAYER | {"offsets": {"a": 0, "b": 4096, "c": 9000}, "storage_bytes": 4 * 4096}


def test_the_recorded_calls_get_the_same_results_and_the_right_pages(binary, monkeypatch):
    geometry = fake_vllm.RECORDED
    monkeypatch.setattr(_worker, "_CHUNK_BYTES", 1)
    requests, seen = {}, set()

    def request(name, changes):
        known = requests.setdefault(name, Object(request_id=name, block_hashes=[]))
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
        node = stack.enter_context(clientlib.start_node(binary))
        engine = stack.enter_context(Engine(clientlib.url(node), geometry))
        (worker,), (memory,) = engine.workers, engine.memories
        results = {}
        for method, recorded, expected in (call for step in fake_vllm.STEPS for call in step):
            connector, arguments = engine.scheduler, []
            match method:
                case "lose_cache":
                    clientlib.kill(node)
                    node = stack.enter_context(clientlib.start_node(binary, http=node.http))
                    continue
                case "get_num_new_matched_tokens":
                    arguments = [request(*recorded[0]), recorded[1]]
                    seen.add("load beside the prefix cache" if recorded[1] and expected[0] else "")
                case "update_state_after_alloc":
                    arguments = [request(*recorded[0]), fake_vllm.blocks(recorded[1]), recorded[2]]
                case "request_finished":
                    arguments = [request(*recorded[0]), recorded[1]]
                case "build_connector_meta":
                    scheduled = {request(*changes).request_id: (tokens, pages) for changes, tokens, pages in recorded}
                    arguments = [fake_vllm.scheduler_output(scheduled)]
                case "update_connector_output":
                    arguments = [Object(kv_connector_worker_meta=results.pop("build_connector_worker_meta"))]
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


def new_request(keys, extra_tokens=1, media=()):
    tokens = 4 * len(keys) + extra_tokens
    counts = {"num_tokens": tokens, "num_prompt_tokens": tokens, "num_computed_tokens": 0, "num_preemptions": 0}
    return Object(request_id=chain(1)[0].hex(), block_hashes=keys, skip_reading_prefix_cache=False, mm_features=media, **counts)


def step(engine, scheduled=None, call=settled):
    """Runs a step, and returns the pages that failed to load."""
    metadata, failed, finished = engine.scheduler.build_connector_meta(fake_vllm.scheduler_output(scheduled or {})), set(), None
    for worker in engine.workers:
        worker.bind_connector_metadata(metadata)
        worker.start_load_kv(None)
        worker.wait_for_save()
        call(worker, "get_finished", set())
        failed |= worker.get_block_ids_with_load_errors()
        if report := worker.build_connector_worker_meta():
            finished = finished.aggregate(report) if finished else report
    engine.scheduler.update_connector_output(Object(kv_connector_worker_meta=finished))
    return failed


def compute(engine, keys, replicas=1, first_page=0, media=(), **options):
    request, pages = new_request(keys, media=media), list(range(first_page, first_page + len(keys) + 1))
    engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks(pages), 0)
    for rank, memory in enumerate(engine.memories):
        for page, key in zip(pages, keys, strict=False):
            memory.write(page, key + bytes([rank // replicas]))
    step(engine, {request.request_id: (request.num_tokens, pages)}, **options)
    assert engine.scheduler.request_finished(request, pages) == (False, None)


def matched(engine, request):
    return settled(engine.scheduler, "get_num_new_matched_tokens", request, 0)[0]


def load(engine, keys, pages, before=lambda: None):
    request = new_request(keys)
    assert matched(engine, request) == 4 * len(keys)
    engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks(pages), 4 * len(keys))
    before()
    return request, step(engine)


@pytest.mark.parametrize("geometry", [BY_LAYER, BY_PAGE, UNEVEN])
@pytest.mark.parametrize(("ranks", "replicas"), [(2, 1), (4, 2), (4, 4)])
def test_each_shard_is_stored_once_and_loaded_by_its_ranks(node, monkeypatch, geometry, ranks, replicas):
    keys, pages, saves, save = chain(7), [15, 3, 9, 1, 8, 0, 12], [], _worker.Worker._save_chunks
    monkeypatch.setattr(_worker, "_CHUNK_BYTES", 2 * 768)
    monkeypatch.setattr(_worker.Worker, "_save_chunks", lambda *arguments: saves.append(save(*arguments)))
    with Engine(clientlib.url(node), geometry, ranks, replicas) as engine:
        compute(engine, keys, replicas)
        assert len(saves) == ranks // replicas and not engine.pool.held()
    with Engine(clientlib.url(node), geometry, ranks, replicas) as engine:
        assert not load(engine, keys, pages)[1]
        for rank, memory in enumerate(engine.memories):
            assert all(memory.holds(page, key + bytes([rank // replicas])) for page, key in zip(pages, keys, strict=True))
            assert not any(layer.any() for page in set(range(16)) - set(pages) for layer in memory.layers(page))


def test_a_transfer_of_many_chunks_locates_once_and_sends_each_key_once(node, monkeypatch):
    keys, located, locate = chain(12), [], Connection.locate
    monkeypatch.setattr(_worker, "_CHUNK_BYTES", 1)
    monkeypatch.setattr(Connection, "locate", lambda *arguments: located.append(1) or locate(*arguments))
    with Engine(clientlib.url(node), BY_LAYER) as engine:
        before = clientlib.metric(node, "ultrakv_binary_keys_total")
        compute(engine, keys)
        assert not load(engine, keys, list(range(12)))[1]
    # The save, the scheduler's lookup and the load.
    assert (len(located), clientlib.metric(node, "ultrakv_binary_keys_total") - before) == (3, 3 * 12)


@pytest.mark.parametrize(
    ("section", "field", "value"),
    [
        ("model_config", "model", "org/other"),
        ("model_config", "revision", Object(resolved="2")),
        ("model_config", "dtype", "bfloat16"),
        ("model_config", "hf_config", Object(to_json_string=lambda: "rope")),
        ("cache_config", "cache_dtype", "fp8"),
        ("cache_config", "kv_cache_layout", "LBNHC"),
        (None, "backend", "FLASH_ATTN"),
    ],
)
def test_a_different_engine_shares_no_blocks(node, monkeypatch, section, field, value):
    monkeypatch.setattr(_worker, "_CHUNK_BYTES", 1)
    keys, url = chain(2), clientlib.url(node)
    with Engine(url, BY_LAYER) as engine, Engine(url, BY_LAYER, change=lambda c: setattr(vars(c).get(section, c), field, value)) as other:
        compute(engine, keys)
        assert (matched(engine, new_request(keys)), matched(other, new_request(keys))) == (8, 0)


def changed_model(**fields):
    return lambda config: vars(config.model_config).update(fields)


def media_config(**fields):
    return Object(**{"mm_processor_cache_gb": 4, "mm_processor_kwargs": None, "video_pruning_rate": None} | fields)


@pytest.mark.parametrize(("rope", "shared"), [("longrope", 0), ("default", 8)])
def test_the_context_length_separates_only_longrope_engines(node, rope, shared):
    keys, url, hf_config = chain(2), clientlib.url(node), Object(to_json_string=lambda: f'{{"rope_type": "{rope}"}}')
    short, long = (changed_model(hf_config=hf_config, max_model_len=length) for length in (4096, 8192))
    with Engine(url, BY_LAYER, change=short) as engine, Engine(url, BY_LAYER, change=long) as other:
        compute(engine, keys)
        assert (matched(engine, new_request(keys)), matched(other, new_request(keys))) == (8, shared)


@pytest.mark.parametrize("fields", [{"mm_processor_kwargs": {"max_pixels": 1024}}, {"video_pruning_rate": 0.5}])
def test_engines_that_process_media_differently_share_no_blocks(node, fields):
    keys, url = chain(2), clientlib.url(node)
    default, changed = (changed_model(multimodal_config=media) for media in (media_config(), media_config(**fields)))
    with Engine(url, BY_LAYER, change=default) as engine, Engine(url, BY_LAYER, change=changed) as other:
        compute(engine, keys)
        assert (matched(engine, new_request(keys)), matched(other, new_request(keys))) == (8, 0)


@pytest.mark.parametrize(("cache_gb", "prefix_caching", "cached"), [(0, False, 0), (4, False, 8), (0, True, 8)])
def test_media_are_cached_only_when_vllm_hashes_their_contents(node, cache_gb, prefix_caching, cached):
    def change(config):
        config.model_config.multimodal_config = media_config(mm_processor_cache_gb=cache_gb)
        config.cache_config.enable_prefix_caching = prefix_caching

    with Engine(clientlib.url(node), BY_LAYER, change=change) as engine:
        compute(engine, saved_with_media := chain(2), media=["image"])
        compute(engine, keys := chain(2))
        assert matched(engine, new_request(keys)) == 8
        assert matched(engine, new_request(keys, media=["image"])) == matched(engine, new_request(saved_with_media)) == cached


def test_the_last_token_is_left_to_compute(node):
    with Engine(clientlib.url(node), BY_LAYER) as engine:
        compute(engine, keys := chain(3))
        assert matched(engine, new_request(keys, extra_tokens=0)) == 8


def test_a_timed_out_load_is_recomputed_and_its_staging_is_replaced(own_node, monkeypatch):
    keys, original = chain(2), Connection.load
    with Engine(clientlib.url(own_node), BY_LAYER) as engine, contextlib.ExitStack() as pause:
        compute(engine, keys)

        def load_from_a_paused_node(connection, *arguments):
            pause.enter_context(clientlib.paused(own_node))
            connection.stream.deadline = 0
            original(connection, *arguments)

        with monkeypatch.context() as patch:
            patch.setattr(Connection, "load", load_from_a_paused_node)
            request, failed = load(engine, keys, [8, 9])
        pause.close()
        assert failed == {8, 9}
        assert engine.workers[0]._worker._stagings.queue[-1].is_detached()
        clientlib.wait_until(lambda: engine.workers[0]._worker._cache.lookup(keys), "the node")
        assert matched(engine, request) == 0
        assert not load(engine, keys, [10, 11])[1]
        assert engine.memories[0].holds(11, keys[1] + b"\0")


def test_a_paused_node_blocks_no_step_and_saves_hold_a_bounded_number_of_pages(own_node):
    def unsettled(connector, method, *arguments):
        return getattr(connector, method)(*arguments)

    with Engine(clientlib.url(own_node), BY_LAYER) as engine:
        first, second = chain(9), chain(2)
        with clientlib.paused(own_node):
            assert engine.scheduler.get_num_new_matched_tokens(new_request(first), 0) == (None, False)
            compute(engine, first, call=unsettled)
            compute(engine, second, first_page=10, call=unsettled)
            assert engine.pool.held() == list(range(9))
            assert engine.scheduler.has_pending_push_work() and engine.scheduler.has_pending_block_frees()
        step(engine)
        assert not engine.pool.held()
        assert (matched(engine, new_request(first)), matched(engine, new_request(second))) == (36, 0)


def test_a_dead_node_costs_only_a_recompute(own_node):
    with Engine(clientlib.url(own_node), BY_LAYER) as engine:
        compute(engine, keys := chain(2))
        assert load(engine, keys, [8, 9], before=lambda: clientlib.kill(own_node))[1] == {8, 9}
        assert matched(engine, new_request(keys)) == 0
        compute(engine, keys)
        assert not engine.pool.held()


def speculate_in_a_pipeline(config):
    config.speculative_config, config.use_v2_model_runner = Object(method="ngram", model=None), False
    config.parallel_config.pipeline_parallel_size = 2


@pytest.mark.parametrize(
    ("code", "arguments"),
    [
        ("option_invalid", {"geometry": BY_LAYER, "uri": "misspelled"}),
        ("model_unsupported", {"geometry": BY_LAYER, "spec": Object}),
        ("model_unsupported", {"geometry": BY_LAYER, "change": speculate_in_a_pipeline}),
        ("model_unsupported", {"geometry": BY_LAYER, "spec": type("RSWASpec", (fake_vllm.FullAttentionSpec,), {"rswa_window": 8})}),
        ("model_unsupported", {"geometry": BY_LAYER | {"strides": [32, 512, 8, 1]}}),
    ],
)
def test_what_cannot_work_stops_the_start(code, arguments):
    with pytest.raises(RequestError, match=code):
        Engine("http://127.0.0.1:1", **arguments)
