"""Engines for the models with states or windows, which check every page that they read, and a crowd of requests for them."""

import random

from . import workloads
from .engine import Engine
from .models import DEEPSEEK_V4, GEMMA_3, GEMMA_4, KIMI_K3, QWEN_3_5

# Each has the scale of its bytes, the tokens of a block, and its engine's fields.
SHAPES = {
    "kimi-k3": (576, 1536, {"model": KIMI_K3, "ranks": 8}),
    "kimi-k3-context": (576, 11_520, {"model": KIMI_K3, "ranks": 2, "context_ranks": 2}),
    "qwen3.5": (256, 1056, {"model": QWEN_3_5, "ranks": 8}),
    "deepseek-v4": (146, 256, {"model": DEEPSEEK_V4, "ranks": 2}),
    "gemma-3": (128, 16, {"model": GEMMA_3, "ranks": 2}),
    "gemma-4": (256, 32, {"model": GEMMA_4, "ranks": 4}),
}


def hybrid_engine(cache, shape, gpu_tokens=600_000, **fields):
    _, block, shape_fields = SHAPES[shape]
    arguments = {"max_model_len": max(4096, 8 * block), "max_num_batched_tokens": max(1024, 2 * block)} | fields.pop("arguments", {})
    options = {"load_margin": 60} | fields.pop("options", {})
    return Engine(cache, gpu_tokens=gpu_tokens, checks_pages=True, options=options, vllm_arguments=arguments, **shape_fields | fields)


def crowded_turns(core, seed, block):
    """Turns of a few chats, some of which rewrite their last turn or are aborted. Returns the aborts and the preemptions."""
    rng = random.Random(seed)
    system = workloads.tokens("system prompt", block + 50)
    histories = [system] * 6
    requests = []
    aborts = 0
    resets = 0
    while len(requests) < 40 or core.unanswered:
        if len(requests) < 40 and len(core.unanswered) < 6:
            chat = rng.randrange(len(histories))
            kept = histories[chat][: -rng.choice([1, 1, 1, block // 2])] if len(histories[chat]) < 5 * block else system
            histories[chat] = kept + workloads.tokens(f"turn {len(requests)}", rng.randrange(block // 4, block))
            core.add(histories[chat], rng.randrange(1, 6))
            requests.append(next(reversed(core.vllm.scheduler.requests.values())))
        is_abort_overdue = not aborts and len(requests) >= 30
        if core.unanswered and (rng.random() < 0.03 or is_abort_overdue):
            core.abort(rng.choice(list(core.unanswered)))
            aborts += 1
        if core.vllm.scheduler.running and rng.random() < 0.03:
            core.vllm.scheduler._preempt_request(core.vllm.scheduler.running.pop(), 0.0)
        core.step()
        # Otherwise vLLM's own cache may serve every hit.
        if len(requests) % 10 == 0 and len(requests) > resets * 10:
            core.forget()
            resets += 1
    return aborts, sum(request.num_preemptions for request in requests)
