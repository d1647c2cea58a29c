"""Runs the turns of conversations through the vLLM connector, with `fake_vllm` as the engine."""

import collections
import hashlib
import itertools
import random

import fake_vllm
from harness import testbed
from vllm_calls import settled

BLOCK_TOKENS = 16
PAGE_BYTES = 4096
PAGES = 1024
GEOMETRY = {
    "pages": PAGES,
    "block_tokens": BLOCK_TOKENS,
    "page_bytes": PAGE_BYTES,
    "storage_bytes": PAGES * PAGE_BYTES,
    "shape": [PAGES, 8, BLOCK_TOKENS, 8],
    "strides": [1024, 128, 8, 1],
    "offsets": {"a": 0},
}
SYSTEM_BLOCKS = 32
TURN_BLOCKS = 2
# The agents' last prompts, the tokens of all their prompts, and those that no cache served.
Traffic = collections.namedtuple("Traffic", "agents tokens computed")
_numbers = itertools.count()


class Conversation:
    def __init__(self, tokens=(), keys=()):
        self.tokens = list(tokens)
        self.keys = list(keys)

    def extended(self, blocks):
        """A copy with so many more blocks, which no other conversation has."""
        longer = Conversation(self.tokens, self.keys)
        for number in itertools.islice(_numbers, blocks):
            longer.tokens += [number] * BLOCK_TOKENS
            longer.keys.append(hashlib.sha256(b"%d" % number).digest())
        return longer

    def request(self, **fields):
        tokens = [*self.tokens, 0]
        return fake_vllm.request(str(next(_numbers)), self.keys, len(tokens), all_token_ids=tokens, **fields)


def _match(engine, request, local_tokens):
    def result():
        found = settled(engine.scheduler, "get_num_new_matched_tokens", request, local_tokens)
        if found[0] is not None:
            return found
        engine.step()

    return testbed.wait_until(result, "the lookup")[0]


def cached_tokens(engine, conversation):
    request = conversation.request()
    tokens = _match(engine, request, 0)
    engine.scheduler.request_finished(request, [])
    return tokens


def run_turn(engine, conversation, local_blocks=0, **fields):
    """Loads, computes and saves a prompt, of which the engine's own cache has `local_blocks`. Returns the loaded tokens."""
    request = conversation.request(**fields)
    pages = list(range(1, len(conversation.keys) + 2))
    local_tokens = local_blocks * BLOCK_TOKENS
    loaded = _match(engine, request, local_tokens)
    engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks(pages), loaded)
    request.num_computed_tokens = local_tokens + loaded
    if loaded:
        if failed_pages := engine.step():
            request.num_computed_tokens = pages.index(min(failed_pages)) * BLOCK_TOKENS
            loaded = request.num_computed_tokens - local_tokens
        engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks(pages), 0)
    engine.step({request.request_id: (request.num_tokens - request.num_computed_tokens, pages)})
    request.num_computed_tokens = request.num_tokens
    engine.scheduler.request_finished(request, pages)
    if engine.scheduler.has_pending_push_work():
        engine.step()
    return loaded


def run_agents(engine, count, turns, after_turn=lambda: None, **fields):
    """A third of the agents are at work at any time. The engine's own cache has the system prompt and the latest conversations."""
    draw = random.Random(71)
    agents = [Conversation().extended(SYSTEM_BLOCKS)] * count
    unfinished = list(range(count))
    recent = collections.deque(maxlen=count // 6)
    tokens = 0
    local = 0
    loaded = 0
    while unfinished:
        number = draw.choice(unfinished[: count // 3 + 1])
        local_blocks = SYSTEM_BLOCKS if tokens else 0
        if number in recent:
            local_blocks = len(agents[number].keys)
        agents[number] = agents[number].extended(TURN_BLOCKS)
        local += local_blocks * BLOCK_TOKENS
        loaded += run_turn(engine, agents[number], local_blocks, **fields)
        tokens += len(agents[number].tokens) + 1
        recent.append(number)
        after_turn()
        if len(agents[number].keys) == SYSTEM_BLOCKS + TURN_BLOCKS * turns:
            unfinished.remove(number)
    assert loaded, "the node served no token"
    return Traffic(agents, tokens, tokens - local - loaded)
