"""The vLLM connector's KV events, as a router sees them."""

import contextlib
import random
import threading

import pytest
from conversations import BLOCK_TOKENS, GEOMETRY, Conversation, cached_tokens, run_turn
from fake_vllm import Engine
from harness import prompts, testbed
from harness.testbed import wait_until
from ultrakv.vllm import _announced, _events


class Router:
    """Notes as a fault each event that is repeated or out of order."""

    def __init__(self):
        self.parents = {}
        self.removed = 0
        self.faults = []

    def publish(self, batch):
        for event in batch.events:
            if type(event).__name__ == "BlockStored":
                self._store(event)
            else:
                self._remove(event)

    def _store(self, event):
        for parent, block in zip([event.parent_block_hash, *event.block_hashes], event.block_hashes, strict=False):
            if block in self.parents or not (parent is None or parent in self.parents):
                self.faults.append(event)
            self.parents[block] = parent

    def _remove(self, event):
        for block in event.block_hashes:
            if block not in self.parents or block in self.parents.values():
                self.faults.append(event)
            self.parents.pop(block, None)
            self.removed += 1

    def blocks(self, conversation):
        return sum(_events.maybe_convert_block_hash(key) in self.parents for key in conversation.keys)


@pytest.fixture(autouse=True)
def quick_checks(monkeypatch):
    monkeypatch.setattr(_events, "_ROUND_PAUSE_SECONDS", 0.01)


@contextlib.contextmanager
def publishing(node, geometry=GEOMETRY, **options):
    router = Router()
    with Engine(testbed.url(node), geometry, **options) as engine:
        engine.publish_events(router)
        yield engine, router
    assert not router.faults


def erase(node, user):
    prompts.send(node, {"cache_salt": user}, "/api/v1/kv-cache/erase")


def await_a_check(node, engine, router):
    """Returns once the prompts that were announced so far have been looked up again."""
    for marker in (Conversation().extended(1), Conversation().extended(1)):
        user = marker.keys[0].hex()
        run_turn(engine, marker, cache_salt=user)
        erase(node, user)
        wait_until(lambda marker=marker: not router.blocks(marker), "the removal")


def test_a_router_follows_conversations_that_grow_fork_and_are_evicted(binary):
    draw = random.Random(1)
    conversations = [Conversation().extended(8)]
    with testbed.start_node(binary, {"cache": {"tokens_max": 300 * BLOCK_TOKENS}}) as node, publishing(node) as (engine, router):
        run_turn(engine, conversations[0])
        for _ in range(120):
            conversations.append(draw.choice(conversations[-12:]).extended(draw.randint(1, 12)))
            run_turn(engine, conversations[-1], local_blocks=draw.choice([0, 8]))
        cached = [cached_tokens(engine, it) // BLOCK_TOKENS for it in conversations]
        wait_until(lambda: list(map(router.blocks, conversations)) == cached, "the router to agree")
        assert router.removed and any(cached)


@pytest.mark.parametrize("ranks", [1, 2])
def test_loaded_blocks_are_announced_and_stay_whichever_size_stored_them(own_node, ranks):
    conversation = Conversation().extended(6)
    shard = GEOMETRY | {"shape": [1024, 8 // ranks, BLOCK_TOKENS, 8], "strides": [1024 // ranks, 128, 8, 1], "page_bytes": 4096 // ranks}
    with Engine(testbed.url(own_node), shard, ranks, heads=8) as writer:
        run_turn(writer, conversation)
    with publishing(own_node, heads=8) as (engine, router):
        assert run_turn(engine, conversation, kv_transfer_params={"ultrakv_save": False}) == 6 * BLOCK_TOKENS
        await_a_check(own_node, engine, router)
        assert router.blocks(conversation) == 6


def test_an_erased_users_blocks_are_withdrawn_and_missed(own_node):
    systems = {user: Conversation().extended(3) for user in ("ann", "bob")}
    with publishing(own_node) as (engine, router):
        for user in 3 * list(systems):
            run_turn(engine, systems[user].extended(2), cache_salt=user)
        erase(own_node, "ann")
        wait_until(lambda: not router.blocks(systems["ann"]), "the removal")
        assert len(router.parents) == 9
        assert [run_turn(engine, systems[user], cache_salt=user) for user in systems] == [0, 3 * BLOCK_TOKENS]


def test_the_limit_withdraws_idle_prompts_and_not_those_in_use(own_node, monkeypatch):
    monkeypatch.setattr(_announced, "_BLOCKS_MAX", 200)
    system = Conversation().extended(4)
    questions = [system.extended(2) for _ in range(20)]
    agent = system
    with publishing(own_node) as (engine, router):
        run_turn(engine, system)
        for question in questions:
            agent = agent.extended(1)
            run_turn(engine, question, local_blocks=4)
            run_turn(engine, agent, local_blocks=len(agent.keys) - 1)
        assert [router.blocks(it) for it in (agent, questions[1], questions[-1])] == [24, 4, 6]
        assert router.removed + len(router.parents) == 24 + 2 * 20


def test_blocks_that_are_stored_again_during_a_check_stay(own_node, monkeypatch):
    conversation = Conversation().extended(3)
    is_missed = threading.Event()
    is_stored = threading.Event()
    look_up = _events.Events._cached

    def delayed(*arguments):
        if not (blocks := look_up(*arguments)):
            is_missed.set()
            is_stored.wait(60)
        return blocks

    monkeypatch.setattr(_events.Events, "_cached", delayed)
    with publishing(own_node) as (engine, router):
        run_turn(engine, conversation)
        prompts.send(own_node, {}, "/api/v1/kv-cache/clear")
        assert is_missed.wait(60)
        run_turn(engine, conversation)
        is_stored.set()
        await_a_check(own_node, engine, router)
        assert router.blocks(conversation) == 3


def test_blocks_are_announced_again_after_vllm_has_cleared_the_routers(own_node):
    conversation = Conversation().extended(3)
    with publishing(own_node) as (engine, router):
        run_turn(engine, conversation)
        assert engine.manager.reset_prefix_cache()
        assert not router.parents
        run_turn(engine, conversation)
        assert router.blocks(conversation) == 3
