"""A memory folder's files follow the budget, and only what does not fit is lost."""

import os
import random

import pytest
from harness import prompts, resp, restarts, testbed
from harness.persistence import stop
from harness.restarts import BLOCK_BYTES, BLOCKS, start_with, store, whole
from harness.testbed import KIB, MIB, wait_until

PROMPT_BYTES = BLOCKS * BLOCK_BYTES
# They fill the budget of 8 MiB up to its low watermark.
ALL = range(200)
# The files keep one spare chunk.
CHUNK_BYTES = 128 * KIB


@pytest.fixture
def folder():
    with restarts.memory_folder() as folder:
        yield folder


def allocated(folder):
    return (folder / "memory-0").stat().st_blocks * 512


def set_budget(binary, node, budget):
    assert prompts.command(binary, node, "budget", "--bytes", str(budget)).returncode == 0


def store_interleaved(node):
    """Conversations that take turns. Each one's blocks lie all over the memory, and its first have the most hits."""
    with restarts.namespace(node) as cache:
        for number in range(BLOCKS):
            for prompt in ALL:
                assert cache.load(restarts.keys(prompt, number), [bytearray(BLOCK_BYTES) for _ in range(number)]) == number
                block = restarts.blocks(prompt, None)[number]
                assert cache.store(restarts.keys(prompt, number + 1), [block], start=number) == 1


@pytest.mark.parametrize("policy", ["adaptive", "lru"])
@pytest.mark.parametrize("restarts_node", [False, True])
def test_a_lower_budget_keeps_the_prompts_that_fit_and_frees_the_rest(binary, folder, restarts_node, policy):
    with testbed.start_node(binary, restarts.settings(folder), arguments=[f"--set=cache.policy={policy}"]) as node:
        store_interleaved(node)
        assert whole(node, random.Random(1).sample(ALL, len(ALL))) == len(ALL)
        if restarts_node:
            stop(node)
            start_with(node, "cache.bytes_max=6MiB")
        else:
            set_budget(binary, node, 6 * MIB)
        wait_until(lambda: allocated(folder) <= 6 * MIB, "the memory to be freed")
        kept = whole(node, ALL)
        assert kept >= 0.99 * (6 * MIB // PROMPT_BYTES)
        stop(node)
        node.start()
        wait_until(lambda: allocated(folder) == 8 * MIB, "the file to grow")
        store(node, range(1000, 1000 + len(ALL) - kept - 2))
        assert whole(node, ALL) == kept


def test_a_lower_budget_at_a_restart_keeps_a_shared_prefix(binary, folder):
    shared, tails = restarts.keys("shared"), [testbed.chain(BLOCKS) for _ in ALL[:-1]]
    block = os.urandom(BLOCK_BYTES)
    with testbed.start_node(binary, restarts.settings(folder), arguments=["--set=cache.policy=lru"]) as node:
        with restarts.namespace(node) as cache:
            # Only the first and the last prompt begin with it.
            chains = [shared + tails[0], *tails[1:-1], shared + tails[-1]]
            for keys in chains:
                cache.store(keys, [block] * len(keys))
        stop(node)
        start_with(node, "cache.bytes_max=2MiB")
        with restarts.namespace(node) as cache:
            assert cache.load(chains[-1], [bytearray(BLOCK_BYTES)] * 2 * BLOCKS) == 2 * BLOCKS


def test_entries_take_their_memory_from_the_folder_and_give_it_back(binary, folder):
    settings = restarts.settings(folder)
    settings["cache"]["entry_bytes_max"] = 4 * MIB
    with resp.start_node(binary, settings) as node, resp.Raw(resp.port(node)) as redis:
        store(node, ALL)
        for number in range(20):
            assert redis.call("SET", f"name-{number}", os.urandom(100 * KIB)) == b"+OK\r\n"
        left = 8 * MIB - 20 * 100 * KIB
        wait_until(lambda: allocated(folder) <= left + 2 * CHUNK_BYTES, "the folder to shrink")
        assert whole(node, ALL) >= 0.96 * left / PROMPT_BYTES
        assert redis.call("FLUSHDB") == b"+OK\r\n"
        wait_until(lambda: allocated(folder) == 8 * MIB, "the folder to grow")
        store(node, ALL)
        assert whole(node, ALL) == len(ALL)
