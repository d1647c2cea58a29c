"""Requests for a fleet. As in Mooncake's traces, a prompt is a list of block numbers, each of which stands for 512 tokens."""

import functools
import hashlib
import itertools
import math
import random

import numpy as np
from harness.simulated_engines import BLOCK_TOKENS, Request, read_trace

from . import sessions

AGENTS = 300
SYSTEM_BLOCKS = 16
# A conversation ends at 32 000 to 128 000 tokens, and a turn adds 2 000 on average.
FINAL_BLOCKS = (64, 250)
TURN_BLOCKS = (1, 7)
# The time from one turn to the next is this minimum plus a log-normal pause, 90 s in all on average.
TURN_SECONDS_MIN = 10
PAUSE_SECONDS_MEDIAN = 49
RAMP_SECONDS = 300
JITTER_SECONDS = 0.001


def agents(count, seed=1, agents=AGENTS):
    """Agents share a system prompt. Each begins within a conversation, and starts another when that has ended."""
    rng = random.Random(seed)
    new_blocks = itertools.count(SYSTEM_BLOCKS)

    def conversation(progress):
        blocks = [*range(SYSTEM_BLOCKS), *itertools.islice(new_blocks, rng.randint(*FINAL_BLOCKS) - SYSTEM_BLOCKS)]
        length = SYSTEM_BLOCKS + 1 + int(progress * (len(blocks) - SYSTEM_BLOCKS))
        while length <= len(blocks):
            yield blocks[:length]
            length += rng.randint(*TURN_BLOCKS)

    def prompts():
        yield from conversation(rng.random())
        while True:
            yield from conversation(0)

    due = {prompts(): rng.uniform(0, RAMP_SECONDS) for _ in range(agents)}
    for _ in range(count):
        agent = min(due, key=due.get)
        blocks = next(agent)
        yield Request(due[agent], blocks, len(blocks) * BLOCK_TOKENS - rng.randrange(BLOCK_TOKENS), rng.randint(50, 500))
        due[agent] += TURN_SECONDS_MIN + rng.lognormvariate(math.log(PAUSE_SECONDS_MEDIAN), 1)


def recorded(path, count, seed):
    """A trace's first requests. The seed delays each a little, which orders those that arrive at one instant."""
    rng = random.Random(seed)
    requests = read_trace(path, count)
    for request in requests:
        request.time += rng.uniform(0, JITTER_SECONDS)
    return sorted(requests, key=lambda request: request.time)


@functools.lru_cache(1 << 15)
def _contents(block):
    return hashlib.shake_128(b"%d" % block).digest(BLOCK_TOKENS)


def _bytes_of(request):
    if not isinstance(request, sessions.RecordedRequest):
        return b"".join(map(_contents, request.blocks))
    text = bytearray()
    for writer, end in request.parts:
        text += hashlib.shake_128(b"%d" % writer).digest(end - len(text))
    return text


def tokens(request, stride=1):
    numbers = np.frombuffer(_bytes_of(request), np.uint8, request.prompt_tokens)
    return numbers[stride - 1 :: stride].tolist()


def _repeated_in_blocks(requests):
    seen = {}
    for request in requests:
        yield sum(seen.get(block, 0) for block in request.blocks)
        for at, block in enumerate(request.blocks):
            seen[block] = max(seen.get(block, 0), min(BLOCK_TOKENS, request.prompt_tokens - at * BLOCK_TOKENS))


def repeated_tokens(requests, unit):
    """For each request, the tokens that a cache without limits would have for it, if hits are multiples of `unit`."""
    repeated = sessions.repeated_tokens if isinstance(requests[0], sessions.RecordedRequest) else _repeated_in_blocks
    return [min(count, request.prompt_tokens - 1) // unit * unit for request, count in zip(requests, repeated(requests), strict=True)]
