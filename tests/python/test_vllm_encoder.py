"""The encoder connector, with a real node and a stand-in for vLLM."""

import pathlib
import threading
import uuid

import fake_encoder
import numpy as np
import pytest
from fake_encoder import COLUMNS, Engine, Object, Tensor, picture, request
from harness import testbed
from ultrakv import RequestError
from ultrakv.vllm import _weights
from ultrakv.vllm._encoder import config, fetches, names, store

ITEM_BYTES = 100 * COLUMNS * 4
GOLDEN = pathlib.Path(__file__).with_name("encoder-item-v1.txt")


@pytest.fixture
def engine(node):
    """Starts engines that share only with each other."""
    salt = uuid.uuid4().hex
    return lambda *arguments, **options: Engine(testbed.url(node), *arguments, **{"salt": salt} | options)


def encodes(engine, *requests, **options):
    """How many items a new engine encodes."""
    with engine(**options) as served:
        return served.serve(*requests)


def setting(path, value):
    def change(owner):
        *parents, name = path.split(".")
        for parent in parents:
            owner = getattr(owner, parent)
        setattr(owner, name, value)

    return change


def await_count(served, name, count=1):
    testbed.wait_until(lambda: served.count(name) == count, f"{name} to be {count}")


@pytest.mark.parametrize("rows", [1, 64, 65, 3000])
def test_every_rank_of_another_engine_gets_the_item_under_any_identifier(engine, rows):
    with engine(ranks=2) as first:
        assert first.serve(request(picture(1, rows))) == 1
        await_count(first, "saves")
    with engine(ranks=4) as second:
        assert second.serve(request(picture(2), picture(1, rows, "another path"))) == 1
    assert first.counts["encoder_save_bytes"] == second.counts["encoder_load_bytes"] == rows * COLUMNS * 4
    assert second.counts["encoder_hits"] == second.counts["encoder_misses"] == 1


def test_the_numbers_beside_a_videos_frames_are_part_of_its_key(engine):
    videos = [request(picture(1, modality="video", timestamps=times)) for times in ([0.5, 1], [0.5, 2], [0.5, 1])]
    assert [encodes(engine, video) for video in videos] == [1, 1, 0]


@pytest.mark.parametrize(
    "options",
    [
        {"salt": "other"},
        {"revision": "other"},
        {"change": setting("model_config.model", __file__)},
        {"change": setting("model_config.dtype", "bfloat16")},
        {"change": setting("model_config.quantization", "fp8")},
        {"change": setting("model_config.multimodal_config.mm_processor_kwargs", {"image_mean": 0})},
        {"change": setting("model_config.multimodal_config.mm_device_do_normalize", True)},
        {"change": setting("model_config.multimodal_config.video_pruning_rate", 0.5)},
    ],
)
def test_other_weights_and_settings_miss(engine, options):
    assert [encodes(engine, request(picture(1)), **it) for it in ({}, options, options)] == [1, 1, 0]


def test_what_the_device_reads_from_files_is_keyed_by_their_contents(engine, monkeypatch, tmp_path):
    def change(config):
        vars(config.model_config.multimodal_config).update(mm_device_do_normalize=True, mm_encoder_fp8_scale_path=scales)

    scales, counts = tmp_path / "scales.json", []
    for mean, scale in (0, "1"), (0, "1"), (1, "1"), (1, "2"):
        monkeypatch.setitem(fake_encoder.processor_config, "image_mean", mean)
        scales.write_text(scale)
        counts.append(encodes(engine, request(picture(1)), change=change))
    assert counts == [1, 0, 1, 1]


def test_a_draft_model_does_not_separate_items(engine):
    def add_draft(config):
        draft = Object(**vars(config.model_config) | {"model": __file__})
        config.speculative_config = Object(draft_model_config=draft)

    assert [encodes(engine, request(picture(1)), change=change) for change in (None, add_draft)] == [1, 0]


def test_an_identifier_that_a_client_reuses_gets_and_stores_no_other_picture(engine):
    assert encodes(engine, request(picture(1, identifier="mine"))) == 1
    assert encodes(engine, request(picture(2, identifier="mine"))) == 1
    # vLLM gives the second request the first one's item.
    with engine("ec_producer") as served:
        assert served.serve(request(picture(3, identifier="mine"))) == 1
        assert served.serve(request(picture(4, identifier="mine")), is_checked=False) == 0
    assert [encodes(engine, request(picture(seed))) for seed in (3, 4)] == [0, 1]


def test_nothing_is_promised_for_an_identifier_with_two_sizes(engine):
    encodes(engine, request(picture(1)))
    with engine() as served:
        assert served.serve(request(picture(1, identifier="mine"), picture(2, 200, "mine")), is_checked=False) == 1


def test_a_request_with_only_an_identifier_is_refused_before_the_encoder_runs(engine):
    encodes(engine, request(picture(1)))
    with engine() as served:
        bare = request(picture(1, pixels=None, grid=Tensor(np.ones(3))))
        assert not served.is_ready(bare)
        assert served.connector.take_unavailable_requests() == {bare.request_id}
        assert served.connector.take_unavailable_requests() == set()


def test_so_is_one_whose_own_picture_could_evict_the_item_of_that_identifier(engine):
    with engine() as served:
        served.serve(request(picture(1)))
        assert served.is_ready(request(picture(1, pixels=None, grid=Tensor(np.ones(3)))))
        mixed = request(picture(2), picture(1, pixels=None, grid=Tensor(np.ones(3))))
        served.is_ready(mixed)
        assert served.connector.take_unavailable_requests() == {mixed.request_id}


def test_media_that_the_scheduler_cannot_read_is_encoded_and_counted(engine):
    with engine() as served:
        assert served.serve(request(picture(1, address="in shared memory"))) == 1
    assert served.counts == {"encoder_misses": 1, "encoder_skipped_unnamed": 1}


def test_users_share_nothing_and_an_erasure_reaches_their_items(own_node):
    def engine():
        return Engine(testbed.url(own_node))

    def encodes_for(*users):
        return [encodes(engine, request(picture(1), cache_salt=user)) for user in users]

    assert encodes_for("ann", "bob", None, "ann", "bob", None) == [1, 1, 1, 0, 0, 0]
    running = request(picture(2), cache_salt="ann")
    status, erased = own_node.post("/api/v1/kv-cache/erase", {"cache_salt": "ann"})
    assert (status, erased["blocks"]) == (200, 3)
    assert encodes_for("ann", "bob") == [1, 0]
    # A request that began before the erasure stores nothing.
    assert [encodes(engine, it) for it in (running, request(picture(2), cache_salt="ann"))] == [1, 1]


@pytest.mark.parametrize(("role", "parameters"), [("ec_consumer", None), ("ec_both", {"ultrakv_save": False})])
def test_what_may_not_save_still_loads(engine, role, parameters):
    encodes(engine, request(picture(1)))
    assert encodes(engine, request(picture(1), picture(2), kv_transfer_params=parameters), role=role) == 1
    assert encodes(engine, request(picture(2))) == 1


def test_an_item_expires_with_its_requests_prompt(engine):
    with engine("ec_producer") as served:
        served.serve(request(picture(1), kv_transfer_params={"ultrakv_ttl": 0.2}))
        assert served.count("saves") == 1
    testbed.wait_until(lambda: encodes(engine, request(picture(1)), role="ec_consumer"), "the item to expire")


def test_an_encoding_instance_responds_after_the_save_also_from_its_own_cache(engine):
    with engine("ec_producer") as encoder, engine("ec_consumer") as decoder:
        for user, encoded in (("ann", 1), ("bob", 0)):
            assert encoder.serve(request(picture(1), cache_salt=user)) == encoded
            assert decoder.serve(request(picture(1), cache_salt=user)) == 0
            decoder.reset()
        assert encoder.counts["encoder_saves"] == 2
    assert encodes(engine, request(picture(1), cache_salt="ann"), role="ec_producer") == 0


@pytest.mark.parametrize("backend", ["mp", "ray"])
def test_an_encoding_instance_on_model_runner_v1_has_its_counters_collected(engine, backend):
    def change(config):
        config.use_v2_model_runner = False
        config.parallel_config.distributed_executor_backend = backend

    with engine("ec_producer", change=change) as served:
        served.serve(request(picture(1)))
    assert (served.counts["encoder_saves"], served.calls[names.COUNTS_CALL]) == (1, 1)


@pytest.mark.parametrize(("stages", "runner_type"), [(2, "generate"), (1, "pooling")])
def test_model_runner_v1_has_the_counters_that_it_discards_collected_until_the_saves_end(engine, monkeypatch, stages, runner_type):
    def change(config):
        config.use_v2_model_runner = False
        config.parallel_config.pipeline_parallel_size = stages
        config.model_config.runner_type = runner_type

    may_save = threading.Event()
    save = store.StoredItem.save
    monkeypatch.setattr(store.StoredItem, "save", lambda *arguments: may_save.wait(60) and save(*arguments))
    with engine(change=change) as served:
        served.serve(request(picture(1)))
        assert served.count("saves") == 0
        may_save.set()
        await_count(served, "saves")

        def steps_without_a_call():
            calls = served.calls[names.COUNTS_CALL]
            # In a pipeline, one step sends a call and the next one reads it.
            served.serve(request())
            served.serve(request())
            return served.calls[names.COUNTS_CALL] == calls

        testbed.wait_until(steps_without_a_call, "the calls to end")
    assert stages == 1 or served.calls["waits"] == 0


@pytest.mark.parametrize("backend", ["mp", "uni"])
def test_an_item_that_arrived_before_an_update_of_the_weights_is_not_promised(engine, backend):
    encodes(engine, request(picture(1)))
    with engine(change=setting("parallel_config.distributed_executor_backend", backend)) as served:
        served.await_ready(waiting := request(picture(1)))
        served.execute({})
        if backend == "uni":
            served.workers[0].update_weights("new")
        else:
            served.collective_rpc("update_weights", ("new",))
        assert served.serve(waiting) == served.count("skipped_unnamed") == 1


def test_a_version_names_new_weights_and_items_of_the_old_ones_are_not_saved_under_it(engine):
    def update(served):
        served.collective_rpc("update_weights", ("new",))
        served.set_weight_version("2")

    with engine("ec_producer") as first, engine() as second:
        first.serve(request(picture(1)))
        update(first)
        assert first.serve(request(picture(1), picture(2)), is_checked=False) == 1
        update(second)
        assert second.serve(request(picture(1), picture(2))) == 1


def test_a_reset_of_the_prefix_cache_finds_weights_that_were_written_to(engine, monkeypatch):
    encodes(engine, request(picture(1)))
    with engine() as served:
        monkeypatch.setattr(_weights, "tensor_digest", lambda *_, **__: "written to")
        assert served.scheduler.reset_prefix_cache()
        assert served.serve(request(picture(1))) == served.count("skipped_unnamed") == 1


def test_workers_in_other_processes_are_not_asked_for_each_picture(engine):
    with engine() as served:
        for seed in range(3):
            served.serve(request(picture(seed)))
    assert served.calls[names.NAME_CALL] == 1


def test_text_and_media_that_vllm_has_cached_cause_no_request(own_node):
    with Engine(testbed.url(own_node)) as served:
        served.local["hash-2"] = set()
        assert served.serve(request(), request(picture(1), num_computed_tokens=100), request(picture(2)), is_checked=False) == 0
    assert (served.counts, testbed.metric(own_node, "ultrakv_binary_requests_total")) == ({}, 0)


def test_a_promised_item_survives_an_empty_step_and_the_death_of_the_node(own_node):
    def engine():
        return Engine(testbed.url(own_node))

    encodes(engine, request(picture(1), picture(2)))
    with engine() as served:
        served.await_ready(waiting := request(picture(1), picture(2)))
        assert served.allocate(waiting) == []
        testbed.kill(own_node)
        # The request is preempted at once and then aborted, and vLLM evicts one of its items.
        del served.local["hash-2"]
        served.execute({})
        served.connector.request_finished(waiting)
        assert served.serve(request(picture(1))) == 0
        assert list(served.workers[0].cache) == ["hash-1"]
    assert served.counts["encoder_hits"] == 1


def test_a_paused_node_costs_encodes_until_it_resumes(own_node):
    url = testbed.url(own_node)
    encodes(lambda: Engine(url), request(picture(1)))
    with Engine(url, lookup_timeout=0.3, timeout=1) as served:
        with testbed.paused(own_node):
            assert served.serve(request(picture(1))) == 1
            testbed.wait_until(served.connector._fetches._down.is_open, "the breaker to open")
            second = request(picture(2))
            assert served.is_ready(second)
            assert served.serve(second) == 1
            assert served.count("skipped_down") >= 1

        def hits():
            served.reset()
            return served.serve(request(picture(1))) == 0

        testbed.wait_until(hits, "a hit")


@pytest.mark.parametrize("stage", ["load_shape", "load"])
@pytest.mark.parametrize("fault", ["erase", "kill", "pause"])
def test_a_fault_after_the_lookup_costs_an_encode(own_node, monkeypatch, stage, fault):
    url, original = testbed.url(own_node), getattr(store.StoredItem, stage)
    encodes(lambda: Engine(url), request(picture(1), cache_salt="ann"))

    def faulty(stored, *arguments):
        if fault == "pause":
            with testbed.paused(own_node):
                return original(stored, *arguments[:-1], 0.1)
        if fault == "kill":
            testbed.kill(own_node)
        else:
            own_node.post("/api/v1/kv-cache/erase", {"cache_salt": "ann"})
        return original(stored, *arguments)

    monkeypatch.setattr(store.StoredItem, stage, faulty)
    with Engine(url, change=setting("ec_transfer_config.ec_buffer_size", ITEM_BYTES)) as served:
        assert served.serve(request(picture(1), cache_salt="ann")) == served.count("load_failures") == 1
        assert served.connector._fetches._budget.reserve(ITEM_BYTES)


def test_a_request_does_not_wait_for_a_load_that_hangs(engine, monkeypatch):
    resume = threading.Event()
    monkeypatch.setattr(store.StoredItem, "is_cached", lambda *_: not resume.wait())
    with engine(lookup_timeout=0.05) as served:
        try:
            assert served.serve(request(picture(1))) == served.count("skipped_slow") == 1
        finally:
            resume.set()


def test_nor_an_encoding_instance_for_a_save(engine, monkeypatch):
    resume = threading.Event()
    monkeypatch.setattr(store.StoredItem, "is_cached", lambda *_: False)
    monkeypatch.setattr(store.StoredItem, "save", lambda *_: resume.wait())
    monkeypatch.setattr(store.Store, "ping", lambda _: resume.is_set())
    with engine("ec_producer", lookup_timeout=0.5) as served:
        try:
            served.serve(request(picture(1)))
            served.serve(request(picture(2)))
            assert (served.count("handovers_skipped"), served.count("skipped_slow")) == (1, 1)
        finally:
            resume.set()


def test_items_beyond_the_buffer_are_skipped_and_counted_here_and_on_the_node(own_node):
    url, small = testbed.url(own_node), setting("ec_transfer_config.ec_buffer_size", ITEM_BYTES)
    encodes(lambda: Engine(url), request(picture(1), picture(2), picture(3), picture(4)))
    with Engine(url, change=small) as served:
        served.await_ready(aborted := request(picture(1)))
        assert served.serve(request(picture(2))) == 1
        served.connector.request_finished(aborted)
        assert [served.serve(request(picture(seed))) for seed in (3, 4)] == [0, 0]
        assert served.serve(request(picture(5, 101))) == 1
        assert (served.count("skipped_memory"), served.count("saves")) == (2, 0)
    header = len(store.Shape("float32", 1, 1).header())
    expected = {
        'lookups_total{result="hit"}': 4,
        'lookups_total{result="miss"}': 5,
        'bytes_total{operation="store"}': 4 * (header + ITEM_BYTES),
        'bytes_total{operation="load"}': 4 * header + 3 * ITEM_BYTES,
        "skips_total": 2,
    }
    assert {name: testbed.metric(own_node, f"ultrakv_encoder_{name}") for name in expected} == expected
    assert testbed.metric(own_node, "ultrakv_engine_tokens_total") == 0


def test_a_long_queue_loads_its_items_in_turns(engine):
    count = 3 * fetches._PENDING_MAX
    encodes(engine, *(request(picture(seed)) for seed in range(count)))
    # A step can start new fetches beside those that it schedules.
    buffer = setting("ec_transfer_config.ec_buffer_size", 2 * fetches._PENDING_MAX * ITEM_BYTES)
    assert encodes(engine, *(request(picture(seed)) for seed in range(count)), change=buffer) == 0


def test_a_long_prompt_waits_only_for_the_items_of_its_next_step(engine, monkeypatch):
    hashed, digest = [], fetches.content_digest
    monkeypatch.setattr(fetches, "content_digest", lambda *arguments: hashed.append(arguments[1]) or digest(*arguments))
    with engine() as served:
        served.await_ready(request(picture(1, 3 * fake_encoder.STEP_TOKENS), picture(2)))
    assert hashed == [3 * fake_encoder.STEP_TOKENS]


@pytest.mark.parametrize(("modality", "blocks"), [("image", 3), ("video", 2)])
def test_a_pruned_video_is_one_piece(own_node, modality, blocks):
    pruning = setting("model_config.multimodal_config.video_pruning_rate", 0.5)
    with Engine(testbed.url(own_node), change=pruning) as served:
        served.serve(request(picture(1, modality=modality), cache_salt="ann"))
    assert own_node.post("/api/v1/kv-cache/erase", {"cache_salt": "ann"})[1]["blocks"] == blocks


def golden():
    """The namespace, and the keys and blocks of the chain."""
    model, *lines = [line for line in GOLDEN.read_text().splitlines() if not line.startswith("#")]
    return model, [line.split()[0].encode() for line in lines], [bytes.fromhex(line.split()[1]) for line in lines]


def open_golden(node, salt):
    cache = store.Store(config.EngineOptions(testbed.url(node), salt=salt, lookup_timeout=120))
    return cache.open(store.Key("encoder", "media", 65, store.PIECE_ROWS), store.Scope())


def test_version_1_is_written_and_read_as_recorded(node, connect):
    model, keys, blocks = golden()
    item = store.Item(store.Shape("bfloat16", 65, 1), np.arange(130, dtype=np.uint8))
    assert open_golden(node, "written").save(item, None, 120)
    written = [bytearray(len(block)) for block in blocks]
    assert (connect(node).namespace(model, salt="written").load(keys, written), written) == (3, blocks)
    connect(node).namespace(model, salt="read").store(keys, blocks)
    stored = open_golden(node, "read")
    assert stored.load_shape(120) == item.shape
    assert np.array_equal(stored.load(item.shape, 120).data, item.data)


@pytest.mark.parametrize(("at", "byte"), [(0, 0), (4, 2), (8, 0xFF), (24, 64), (28, 0)])
def test_a_header_that_describes_something_else_is_a_miss(node, connect, at, byte):
    model, keys, (header, *pieces) = golden()
    connect(node).namespace(model, salt=f"wrong {at}").store(keys, [header[:at] + bytes([byte]) + header[at + 1 :], *pieces])
    assert open_golden(node, f"wrong {at}").load_shape(120) is None


def options_beside(kv_options, **own):
    child = {"kv_connector": "UltraKVConnector", "kv_connector_extra_config": kv_options}
    transfer = Object(kv_connector="MultiConnector", kv_connector_extra_config={"connectors": [{"kv_connector": "Other"}, child]})
    return config.parse_options(Object(kv_transfer_config=transfer, ec_transfer_config=Object(ec_connector_extra_config=own)))


def test_the_kv_connectors_options_are_the_defaults_but_its_token_goes_to_no_other_cluster():
    given = {"url": "http://127.0.0.1:1", "token": "secret", "salt": "salt", "revision": "7"}
    assert options_beside(given | {"late_saves": False}, timeout=3) == config.EngineOptions(**given, timeout=3)
    assert options_beside(given, url="http://127.0.0.1:2") == config.EngineOptions("http://127.0.0.1:2", salt="salt", revision="7")
    assert options_beside({"token_file": __file__}, token="own") == config.EngineOptions(token="own")
    with pytest.raises(RequestError, match="different revisions"):
        options_beside(given, revision="8")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"late_saves": False}, "unknown ec_connector_extra_config: late_saves"),
        ({"change": setting("ec_transfer_config.ec_buffer_size", 0)}, "ec_buffer_size is a positive number"),
        ({"change": setting("model_config.multimodal_config", None)}, "does not support a model that takes only text"),
        ({"change": setting("model_config.is_encoder_decoder", True)}, "does not support encoder-decoder models"),
        ({"change": setting("parallel_config.distributed_executor_backend", "external_launcher")}, "does not support the external"),
        ({"change": setting("device_config.device_type", "tpu")}, "does not support the device tpu"),
    ],
)
def test_a_wrong_set_up_is_refused_with_its_cause(engine, options, message):
    with pytest.raises(RequestError, match=message):
        engine(**options)
