"""Engines share blocks exactly when their weights are equal."""

import functools
import os
import shutil

import pytest
import small_models
from engine import Engine, generate, prompt, write_model
from harness import testbed, vllm_servers

PROMPTS = [prompt(1, 300)]


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    """Two folders, each with its tokens for the prompt."""
    found = []
    for seed in (1, 2):
        with Engine(folder := write_model("llama", tmp_path_factory.mktemp("model"), seed)) as alone:
            found.append((folder, alone.generate(PROMPTS).tokens))
    assert found[0][1] != found[1][1]
    return found


@pytest.fixture
def connector(own_node):
    return vllm_servers.connector(testbed.url(own_node), lookup_timeout=30)


def outcome(engine, **options):
    result = engine.generate(PROMPTS, **options)
    return result.tokens, result.cached[0]


def test_a_copy_shares_and_other_weights_with_its_path_size_and_time_do_not(models, connector, tmp_path):
    (first, tokens), (second, other_tokens) = models
    with Engine(first, connector) as engine:
        assert outcome(engine) == (tokens, 0)
    copy = shutil.copytree(first, tmp_path / "copy", copy_function=shutil.copy)
    ngram = {"method": "ngram", "num_speculative_tokens": 2, "prompt_lookup_max": 3}
    with Engine(copy, connector, load_format="safetensors", speculative_config=ngram) as engine:
        assert outcome(engine) == (tokens, 288)
    before = (copy / "model.safetensors").stat()
    os.utime(shutil.copy(second / "model.safetensors", copy), ns=(before.st_atime_ns, before.st_mtime_ns))
    with Engine(copy, connector) as engine:
        assert outcome(engine) == (other_tokens, 0)


def test_reloaded_weights_get_their_own_blocks_and_none_from_a_stale_prefix_cache(models, connector):
    (first, tokens), (second, other_tokens) = models
    with Engine(first, connector) as engine:
        assert outcome(engine) == (tokens, 0)
        engine.run(lambda llm: llm.collective_rpc("reload_weights", kwargs={"weights_path": str(second)}))
        engine.generate([PROMPTS[0] + prompt(2, 100)])
        for cached in (0, 288):
            engine.reset()
            assert outcome(engine) == (other_tokens, cached)
    for folder, expected in models:
        with Engine(folder, connector) as engine:
            assert outcome(engine) == (expected, 288)


def from_an_iterator(worker):
    import torch

    worker.reload_weights(weights_iterator=[("model.layers.0.input_layernorm.weight", torch.rand(128))], is_checkpoint_format=False)


def scale(worker, factor=2):
    next(tensor for name, tensor in worker.get_model().named_parameters() if name.endswith("0.input_layernorm.weight")).data.mul_(factor)


def flip_two_signs(worker):
    weight = next(tensor for name, tensor in worker.get_model().named_parameters() if name.endswith("embed_tokens.weight"))
    weight.data[5, 1:5:2] *= -1


def from_some_files(worker, quantization=None):
    import torch
    from safetensors.torch import save_file

    model = worker.vllm_config.model_config
    folder = shutil.copytree(model.model, f"{model.model}-{quantization}")
    save_file({"model.layers.0.input_layernorm.weight": torch.rand(128)}, f"{folder}/model.safetensors")
    model.quantization = quantization
    worker.reload_weights(weights_path=folder)


@pytest.mark.parametrize(
    "update", [from_an_iterator, scale, flip_two_signs, from_some_files, functools.partial(from_some_files, quantization="fp8")]
)
def test_weights_of_unknown_origin_neither_load_nor_save(models, connector, own_node, update):
    def apply(llm):
        import torch

        with torch.no_grad():
            llm.collective_rpc(update)

    with Engine(models[0][0], connector) as engine:
        engine.generate(PROMPTS)
        moved = testbed.metric(own_node, "ultrakv_binary_bytes_total")
        engine.run(apply)
        engine.reset()
        assert engine.generate([*PROMPTS, prompt(2, 300)]).cached == [0, 0]
        assert testbed.metric(own_node, "ultrakv_binary_bytes_total") == moved > 0


def test_an_adapter_is_named_by_the_files_that_vllm_has_read(models, connector, tmp_path):
    options = {"enable_lora": True, "max_lora_rank": 8, "dtype": "bfloat16"}
    adapter = {"lora_name": "tuned", "lora_int_id": 1, "lora_path": str(tmp_path)}
    with Engine(models[0][0], connector, **options) as engine:
        engine.run(lambda _: small_models.write_adapter(tmp_path, 1))
        old, _ = outcome(engine, adapter=adapter)
        engine.run(lambda _: small_models.write_adapter(tmp_path, 2))
        engine.reset()
        assert outcome(engine, adapter=adapter) == (old, 288)
        # With a new id vLLM reads the new files, but its own cache gives it the old pages.
        engine.generate([PROMPTS[0] + prompt(2, 100)], adapter=adapter | {"lora_int_id": 2})
        with Engine(models[0][0], connector, **options) as restarted:
            new, cached = outcome(restarted, adapter=adapter)
        assert new != old and cached == 0
        engine.reset()
        assert outcome(engine, adapter=adapter | {"load_inplace": True})[0] == new
        engine.reset()
        assert outcome(engine, adapter=adapter) == (new, 288)
        engine.reset()
        copy = {"lora_name": "copy", "lora_int_id": 3, "lora_path": str(shutil.copytree(tmp_path, f"{tmp_path}-copy"))}
        assert outcome(engine, adapter=copy) == (new, 288)


@pytest.mark.parametrize("ranks", [1, 2])
def test_pushed_weights_are_shared_under_their_version(models, connector, ranks):
    def push(factor, version):
        def update(llm):
            llm.collective_rpc(scale, args=(factor,))
            llm.update_weight_version(version)
            assert llm.reset_prefix_cache()

        return update

    with Engine(models[0][0], connector, tensor_parallel_size=ranks) as engine:
        engine.run(lambda llm: llm.update_weight_version("0"))
        assert outcome(engine) == (models[0][1], 0)
        engine.run(push(2, "1"))
        tokens, cached = outcome(engine)
        assert tokens != models[0][1] and cached == 0
    with Engine(models[0][0], connector, tensor_parallel_size=ranks) as engine:
        assert outcome(engine) == (models[0][1], 288)
        engine.run(push(2, "1"))
        assert outcome(engine) == (tokens, 288)
        # Another run with the same version.
        engine.run(push(2, "1"))
        assert outcome(engine)[1] == 0


def test_an_image_hits_whatever_the_path_of_the_model(connector, tmp_path):
    def ask(llm, colour, **fields):
        from PIL import Image

        text = [small_models.IMAGE_TOKEN, *(min(token, small_models.IMAGE_TOKEN - 1) for token in PROMPTS[0])]
        result = generate(llm, [text], multi_modal_data={"image": Image.new("RGB", (32, 32), colour)}, **fields)
        return result.tokens, result.cached[0]

    with Engine() as process:
        first = process.run(lambda _: small_models.write_llava(tmp_path / "first"))
    with Engine(first, connector, skip_tokenizer_init=False) as engine:
        red, _ = engine.run(lambda llm: ask(llm, "red"))
    with Engine(shutil.copytree(first, tmp_path / "second"), connector, skip_tokenizer_init=False) as engine:
        assert engine.run(lambda llm: ask(llm, "red")) == (red, 288)
        blue, cached = engine.run(lambda llm: ask(llm, "blue"))
        assert blue != red and cached == 0
    # A client gives a second image the identifier of a first.
    with Engine(first, connector, skip_tokenizer_init=False) as engine:
        engine.run(lambda llm: ask(llm, "red", multi_modal_uuids={"image": ["1"]}))
        engine.run(lambda llm: (llm.reset_prefix_cache(), llm.reset_mm_cache(), llm.llm_engine.reset_encoder_cache()))
        assert engine.run(lambda llm: ask(llm, "blue", multi_modal_uuids={"image": ["1"]})) == (blue, 0)
