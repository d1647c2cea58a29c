"""Real vLLM engines with small vision models, which count the items that their encoders compute."""

import functools
import math
import random
from typing import NamedTuple

import small_models
from engine import Engine, generate
from harness import testbed

WRITERS = {"llava": small_models.write_llava, "qwen3_vl": small_models.write_qwen3_vl}
IMAGE, VIDEO, START, END = (token for _, token in small_models.QWEN_TOKENS.values())
PIXELS, FRAMES = 160, 8


class Outcome(NamedTuple):
    # Each prompt's tokens with their log-probability, which shows any difference in an item.
    answers: list[tuple[list[int], float]]
    encoded: int


class Ask(NamedTuple):
    """The seeds of a text, and of the media behind it."""

    text: int
    media: int
    modality: str = "image"


def write_model(family, folder, seed=0):
    with Engine() as process:
        return process.run(lambda _: WRITERS[family](folder, seed))


def words(seed, length=70):
    return random.Random(seed).choices(range(3, END), k=length)


def media_of(ask):
    import numpy as np
    from PIL import Image

    frames = np.random.default_rng(ask.media).integers(0, 256, (FRAMES, PIXELS, PIXELS, 3), np.uint8)
    if ask.modality == "image":
        return Image.fromarray(frames[0])
    return frames, {"fps": 2, "total_num_frames": FRAMES, "frames_indices": list(range(FRAMES)), "do_sample_frames": False}


def count_encodes(worker):
    """From now on. vLLM encodes dummies while it starts."""
    model, worker.encoded = worker.get_model(), 0

    def counting(embed, **inputs):
        items = embed(**inputs)
        worker.encoded += len(items)
        return items

    model.embed_multimodal = functools.partial(counting, model.embed_multimodal)


def encoded(llm):
    return llm.collective_rpc(lambda worker: worker.encoded)[0]


def answer(llm, asks, **fields):
    """The prompts run together."""
    prompts = []
    for ask in asks:
        item = [IMAGE if ask.modality == "image" else VIDEO]
        item = item if llm.model_config.hf_config.model_type == "llava" else [START, *item, END]
        tokens = words(ask.text) + item + words(-1, 5)
        prompts.append({"prompt_token_ids": tokens, "multi_modal_data": {ask.modality: media_of(ask)}})
    before = encoded(llm)
    result = generate(llm, prompts, **{"tokens": 6} | fields)
    # Some processors give no numbers for these models in bfloat16, and any two such answers would differ.
    assert not any(logprob and math.isnan(logprob) for logprob in result.logprobs)
    return Outcome(list(zip(result.tokens, result.logprobs, strict=True)), encoded(llm) - before)


def counters(llm):
    """The connector's, after a step in which the workers report."""
    generate(llm, [words(0, 1)], tokens=1)
    prefix = "vllm:ultrakv_encoder_"
    return {it.name.removeprefix(prefix): it.value for it in llm.get_metrics() if it.name.startswith(prefix)}


def forget(llm):
    """Empties the engine's own caches."""
    assert llm.reset_prefix_cache()
    llm.reset_mm_cache()
    llm.llm_engine.reset_encoder_cache()


class VisionEngine(Engine):
    def __init__(self, model, encoder_connector=None, connector=None, **options):
        options |= {"ec_transfer_config": encoder_connector} if encoder_connector else {}
        super().__init__(model, connector, **{"skip_tokenizer_init": False, "disable_log_stats": False} | options)
        self.run(lambda llm: llm.collective_rpc(count_encodes))

    def answer(self, *asks, **fields):
        return self.run(lambda llm: answer(llm, asks, **fields))

    def counters(self):
        return self.run(counters)

    def await_saves(self, count):
        testbed.wait_until(lambda: self.counters()["saves"] >= count, f"{count} saves")

    def forget(self):
        self.run(forget)
