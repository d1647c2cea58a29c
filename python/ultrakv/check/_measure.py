"""The prompts, and the order in which a server gets them."""

from __future__ import annotations

import random
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from time import monotonic

from ._server import NEW_TOKENS, Completion, Server

_WORDS = """air bank bird boat book bread bridge car cat city cloud day dog door field fire fish floor game garden glass gold hand hill
horse house king lake light map milk moon music night paper rain river road rock room salt school sea ship snow star stone sun table
town train tree wall water wind window wood year"""


@dataclass
class Prompts:
    warm_up: list[int]
    single: list[list[int]]
    batch: list[list[int]]


@dataclass
class Batch:
    prompt_tokens_per_second: float
    cached_share: float
    completions: list[Completion]


@dataclass
class Computed:
    """Each single prompt when it is new, and then twice from vLLM's own prefix cache."""

    new: list[Completion]
    own_hits: list[Completion]
    repeats: list[Completion]


@dataclass
class Baseline:
    computed: Computed
    batch: Batch


@dataclass
class Connected:
    computed: Computed
    loaded: list[Completion]
    # What vLLM's counters gained during those loads.
    load_counts: dict[str, float]
    new_batch: Batch
    loaded_batch: Batch
    final_counts: dict[str, float]


def make_prompts(server: Server, count: int, tokens: int) -> Prompts:
    """Each repeats a passage of random words. To continue it, the model must attend to tokens half a prompt away."""
    tokens = min(tokens, server.context_tokens() - NEW_TOKENS)
    period = tokens // 2 + NEW_TOKENS
    prompts = []
    for seed in range(1 + 2 * count):
        words = random.Random(seed).choices(_WORDS.split(), k=period)
        # The first token may mark the beginning of a text.
        first, *passage = server.tokenize(" ".join(words))[:period]
        prompts.append([first, *passage, *passage][:tokens])
    return Prompts(prompts[0], prompts[1 : 1 + count], prompts[1 + count :])


def _compute(server: Server, prompts: list[list[int]]) -> Computed:
    computed = Computed([], [], [])
    for prompt in prompts:
        computed.new.append(server.complete(prompt))
        computed.own_hits.append(server.complete(prompt))
        computed.repeats.append(server.complete(prompt))
    return computed


def _run_batch(server: Server, prompts: list[list[int]]) -> Batch:
    server.empty_own_cache()
    pool = ThreadPoolExecutor(len(prompts))
    began = monotonic()
    try:
        completions = list(pool.map(server.complete, prompts))
    finally:
        # After Ctrl-C, the requests end only when the server does.
        pool.shutdown(wait=False)
    tokens = sum(map(len, prompts))
    cached = sum(completion.cached_tokens for completion in completions)
    return Batch(tokens / (monotonic() - began), cached / tokens, completions)


def without_connector(server: Server, prompts: Prompts) -> Baseline:
    _compute(server, [prompts.warm_up])
    computed = _compute(server, prompts.single)
    return Baseline(computed, _run_batch(server, prompts.batch))


def with_connector(server: Server, prompts: Prompts) -> Connected:
    # The first save and the first load also connect and map memory.
    _compute(server, [prompts.warm_up])
    server.empty_own_cache()
    server.complete(prompts.warm_up)

    computed = _compute(server, prompts.single)
    server.empty_own_cache()
    before = server.metrics()
    loaded = [server.complete(prompt) for prompt in prompts.single]
    load_counts = {name: count - before[name] for name, count in server.metrics().items()}

    new_batch = _run_batch(server, prompts.batch)
    loaded_batch = _run_batch(server, prompts.batch)
    return Connected(computed, loaded, load_counts, new_batch, loaded_batch, server.metrics())
