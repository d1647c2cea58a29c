"""Traffic for `Engine.run`. A workload is a module's function whose first argument is the engine's `Core`."""

import random

from .models import OUTPUT_TOKEN

# What a busy engine prefills for other requests in each step.
BUSY_TOKENS = 2048
TURN_PAUSE_SECONDS = 0.5


def tokens(seed, count):
    return random.Random(seed).choices(range(OUTPUT_TOKEN + 1, 32_000), k=count)


def prompt(cached_tokens, seed=""):
    """A prompt of which a hit covers so many tokens: vLLM always computes the last one."""
    return tokens(f"{seed} {cached_tokens}", cached_tokens + 1)


def batch(core, prompts, **options):
    """All prompts arrive at once. Returns their answers."""
    return [core.add(prompt, **options) for prompt in prompts]


def one_by_one(core, prompts, **options):
    """Each prompt arrives at an idle engine. Returns the tokens that were loaded for each."""
    loaded = []
    for prompt in prompts:
        before = core.counts()["hit_tokens"]
        core.add(prompt, **options)
        loaded.append(core.counts()["hit_tokens"] - before)
    return loaded


def fill(core):
    """Computes prompts until every page of the engine's own cache has a block."""
    config = core.vllm.vllm_config.cache_config
    for seed in range(config.num_gpu_blocks * config.block_size // BUSY_TOKENS + 1):
        core.add(prompt(BUSY_TOKENS, f"filler {seed}"), loads=False)
        core.drain()


def growing_conversation(core, opening_tokens, turns, message_tokens=100, **options):
    """Each turn arrives at an idle engine, and ends with its first token. Returns the answers."""
    history = tokens(f"opening {opening_tokens} {options}", opening_tokens)
    answers = []
    for turn in range(turns):
        history = history + tokens(f"turn {turn}", message_tokens)
        answers.append(core.add(history, **options))
        core.drain()
        core.advance_to(core.now() + TURN_PAUSE_SECONDS)
    return answers


def first_token(core, prompt, is_busy):
    """Returns the answer to one prompt. On a busy engine, it arrives just after a step has begun."""
    if not is_busy:
        return core.add(prompt)
    other = tokens("another prompt", BUSY_TOKENS)

    def step():
        if not any(request.prompt_token_ids is other for request in core.vllm.scheduler.waiting):
            core.add(other, loads=False, saves=False)
        core.step()

    for _ in range(3):
        step()
    answer = core.add(prompt)
    while answer.seconds is None:
        step()
    return answer


def chats(core, count, turns=2, system_tokens=7800, opening_tokens=100, message_tokens=100, reply_tokens=100):
    """Chats share a system prompt, and each sends a message when its last has been answered. Returns the seconds until all have ended."""

    def send(chat, turn, history):
        if turn == turns:
            return
        prompt = history + tokens(f"chat {chat}, turn {turn}", message_tokens)
        reply = [OUTPUT_TOKEN] * round(reply_tokens * random.Random(chat).uniform(0.5, 1.5))
        core.add(prompt, len(reply), on_end=lambda _: send(chat, turn + 1, prompt + reply))

    system = tokens("system prompt", system_tokens)
    for chat in range(count):
        send(chat, 0, system + tokens(f"chat {chat}", opening_tokens))
    began = core.now()
    while core.unanswered:
        core.step()
    return core.now() - began
