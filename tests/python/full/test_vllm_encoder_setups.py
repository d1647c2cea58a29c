"""The encoder connector in real vLLM, in the set-ups that the scripts `vllm-encoder*` leave out."""

import pytest
import small_models
from engine import scheduler
from harness import testbed, vllm_servers
from pictures import END, IMAGE, START, Ask, VisionEngine, encoded, media_of, words, write_model

FIRST, LATER = Ask(1, 1), Ask(2, 1)


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return write_model("qwen3_vl", tmp_path_factory.mktemp("model"))


@pytest.fixture(scope="module")
def alone(model):
    with VisionEngine(model) as engine:
        yield engine


@pytest.fixture
def connector(own_node):
    return lambda role="ec_both": vllm_servers.encoder_connector(testbed.url(own_node), role, lookup_timeout=30)


def expected(alone, *asks):
    alone.forget()
    return alone.answer(*asks).answers


def tokens(answers):
    return [generated for generated, _ in answers]


def test_beside_the_kv_connector_with_its_options_weights_and_breaker(own_node, model, alone):
    def shares_the_breaker(llm):
        return scheduler(llm).ec_connector._fetches._down is scheduler(llm).connector._scheduler._health.down

    both = vllm_servers.encoder_connector(None), vllm_servers.connector(testbed.url(own_node), lookup_timeout=30)
    with VisionEngine(model, *both) as first:
        assert first.answer(FIRST) == (expected(alone, FIRST), 1)
        first.await_saves(1)
    with VisionEngine(model, *both) as second:
        assert second.answer(LATER) == (expected(alone, LATER), 0)
        second.forget()
        # The prefix ends within the picture.
        again = second.answer(FIRST)
        assert (tokens(again.answers), again.encoded) == (tokens(expected(alone, FIRST)), 0)
        assert second.run(lambda llm: next(it.value for it in llm.get_metrics() if it.name == "vllm:ultrakv_hit_tokens")) == 160
        assert second.counters()["hits"] == 2
        assert second.run(shares_the_breaker)


def test_from_an_encoding_instance_to_a_consumer(connector, model, alone):
    with VisionEngine(model, connector("ec_producer")) as encoder, VisionEngine(model, connector("ec_consumer")) as decoder:
        # The second user's item comes from the encoding instance's own cache.
        for user, encodes in ("ann", 1), ("bob", 0):
            assert encoder.answer(FIRST, tokens=1, cache_salt=user).encoded == encodes
            assert decoder.answer(LATER, cache_salt=user) == (expected(alone, LATER), 0)
            decoder.forget()
        encoder.forget()
        assert encoder.answer(FIRST, tokens=1, cache_salt="ann").encoded == 0
        assert encoder.counters()["saves"] == 2
        assert decoder.answer(Ask(2, 2)) == (expected(alone, Ask(2, 2)), 1)


@pytest.mark.parametrize("parallel", [{"tensor_parallel_size": 2, "async_scheduling": True}, {"pipeline_parallel_size": 2}])
def test_engines_of_other_sizes_exchange_items(connector, model, alone, parallel):
    with VisionEngine(model, connector()) as one, VisionEngine(model, connector(), **parallel) as two:
        if "pipeline_parallel_size" in parallel:  # A later stage allocates its input during the warm-up, which an eager CPU engine skips.
            two.run(lambda llm: llm.collective_rpc(lambda worker: worker.model_runner.profile_run()))
        for writer, reader, picture in (one, two, 1), (two, one, 2):
            assert writer.answer(Ask(1, picture)).encoded == 1
            writer.await_saves(1)
            loaded = reader.answer(Ask(2, picture))
            assert (tokens(loaded.answers), loaded.encoded) == (tokens(expected(alone, Ask(2, picture))), 0)
        assert two.counters()["saves"] == 1


def test_a_pooling_model_saves_loads_and_counts(connector, model):
    def embed(llm):
        prompt = {"prompt_token_ids": [*words(1), START, IMAGE, END], "multi_modal_data": {"image": media_of(FIRST)}}
        (output,) = llm.embed(prompt, use_tqdm=False)
        return output.outputs.embedding, encoded(llm)

    def saves(llm):
        llm.embed({"prompt_token_ids": words(0, 1)}, use_tqdm=False)
        return next(it.value for it in llm.get_metrics() if it.name == "vllm:ultrakv_encoder_saves")

    with VisionEngine(model, connector(), runner="pooling") as engine:
        computed, _ = engine.run(embed)
        testbed.wait_until(lambda: engine.run(saves) == 1, "the save")
        engine.forget()
        assert engine.run(embed) == (computed, 1)


def test_requests_that_are_chunked_and_preempted_load_their_items_again(connector, model, alone):
    asks = [Ask(seed, seed % 5) for seed in range(10)]
    crowded = {"max_model_len": 320, "max_num_batched_tokens": 128, "num_gpu_blocks_override": 15, "limit_mm_per_prompt": {"video": 0}}
    with VisionEngine(model, connector(), async_scheduling=True, **crowded) as engine:
        engine.answer(*asks[:5], tokens=1)
        engine.await_saves(5)
        engine.forget()
        loaded = engine.answer(*asks, tokens=60)
        assert engine.run(lambda llm: next(it.value for it in llm.get_metrics() if it.name == "vllm:num_preemptions")) > 0
    assert (tokens(loaded.answers), loaded.encoded) == (tokens(alone.answer(*asks, tokens=60).answers), 0)


@pytest.mark.parametrize("options", [{}, {"video_pruning_rate": 0.5}])
def test_a_video_is_loaded_or_skipped_and_counted(connector, model, options):
    first, later = Ask(1, 1, "video"), Ask(2, 1, "video")
    with VisionEngine(model, connector() | {"ec_buffer_size": 10000}, **options) as small:
        computed = small.answer(later)
        assert (computed.encoded, small.counters()["skipped_memory"]) == (1, 1)
    with VisionEngine(model, connector(), **options) as engine:
        assert engine.answer(first).encoded == 1
        engine.await_saves(1)
        engine.forget()
        assert engine.answer(later) == (computed.answers, 0)


@pytest.mark.parametrize("ranks", [1, 2])
def test_reloaded_weights_have_their_own_items(connector, model, tmp_path, ranks):
    other = write_model("qwen3_vl", tmp_path, seed=1)
    with VisionEngine(model, connector(), tensor_parallel_size=ranks) as engine:
        before = engine.answer(FIRST)
        engine.await_saves(1)
        outcomes = []
        for folder in (other, model):
            engine.run(lambda llm, folder=folder: llm.collective_rpc("reload_weights", kwargs={"weights_path": str(folder)}))
            engine.forget()
            outcomes.append(engine.answer(FIRST))
    assert (outcomes[0].encoded, outcomes[1]) == (1, (before.answers, 0))


def test_an_adapter_of_the_encoder_is_named_by_its_files(connector, model, tmp_path):
    def ask(engine, number, seed):
        engine.run(lambda _: small_models.write_tower_adapter(tmp_path / str(number), seed))
        engine.forget()
        return engine.answer(FIRST, adapter={"lora_name": "tuned", "lora_int_id": number, "lora_path": str(tmp_path / str(number))})

    options = {"enable_lora": True, "enable_tower_connector_lora": True, "dtype": "float16", "mm_processor_cache_gb": 0}
    with VisionEngine(model, connector(), **options) as engine:
        base, first, second = engine.answer(FIRST), ask(engine, 1, seed=1), ask(engine, 2, seed=2)
        assert [base.encoded, first.encoded, second.encoded] == [1, 1, 1]
        assert base.answers != first.answers != second.answers
        engine.await_saves(3)
        assert ask(engine, 3, seed=1) == (first.answers, 0)


def test_a_request_with_only_an_identifier_fails_and_the_engine_goes_on(connector, model, alone):
    def send_layout(llm):
        import torch

        prompt = {"prompt_token_ids": [*words(2), START, IMAGE, END], "multi_modal_uuids": {"image": ["chosen"]}}
        (output,) = llm.generate(prompt | {"multi_modal_data": {"image": {"image_grid_thw": torch.tensor([[1, 20, 20]])}}}, use_tqdm=False)
        return output.outputs[0].finish_reason

    with VisionEngine(model, connector()) as engine:
        engine.answer(FIRST, multi_modal_uuids={"image": ["chosen"]})
        engine.await_saves(1)
        engine.forget()
        assert engine.run(send_layout) == "error"
        assert engine.answer(LATER) == (expected(alone, LATER), 0)
