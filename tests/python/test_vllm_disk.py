"""The vLLM connector without vLLM: hits that are partly or wholly on disk."""

import contextlib
import threading

import fake_vllm
import pytest
from fake_vllm import Engine, FullAttentionSpec, MambaSpec
from harness import nodes, persistence, testbed
from harness.testbed import KIB, MIB, chain, wait_until
from test_checkpoints import NAMES, PAGE, TAILS, attach, attach_tail
from test_vllm_connector import BY_LAYER, compute, load, matched, new_request, unsettled
from test_vllm_queue import ask, counts, health
from ultrakv import _connection
from ultrakv._connection import Connection
from ultrakv.vllm import _worker
from ultrakv.vllm._requests import Awaited

# After a restart, a block returns to memory only when it is loaded.
SETTINGS = persistence.settings(32 * MIB, 64 * MIB)
SETTINGS["cache"]["prefetch"] = False
# The seconds of a block on disk, either side of the engines' margin.
QUICK, SLOW = 1e-6, 1e9


@pytest.fixture
def node(binary):
    with testbed.start_node(binary, SETTINGS) as node:
        yield persistence.loaded(node)


@pytest.fixture
def read_seconds(monkeypatch):
    """Sets the time of each block that a node reports to be on disk."""
    split = _connection._split_disk_part

    def set_to(seconds):
        def scaled(body):
            part, rest = split(body)
            runs = tuple(run._replace(seconds=seconds * (run.end - run.first)) for run in part.runs)
            return part._replace(wait_seconds=0.0, runs=runs), rest

        monkeypatch.setattr(_connection, "_split_disk_part", scaled)

    return set_to


def on_disk(cache, keys, names=(), **options):
    runs = cache.find_checkpoints(keys, names, disk=True, **options).disk.runs
    assert all(run.seconds > 0 for run in runs)
    return [run[:3] for run in runs]


def test_a_lookup_says_which_blocks_attachments_and_tails_are_only_on_disk(node, connect):
    cache = connect(node).namespace("m")
    cache.store(keys := chain(4), [PAGE] * 4)
    attach(cache, keys[:3])
    attach_tail(cache, keys, 2)
    assert on_disk(cache, keys, NAMES, tails=TAILS) == []
    persistence.restart(node)
    cache = connect(node).namespace("m")
    assert on_disk(cache, keys, NAMES, tails=TAILS) == [(0, 0, 4), (1, 2, 3), (2, 2, 3), (3, 2, 3)]
    assert persistence.report(node)["hits"] == 0
    assert cache.load(keys[:2], [bytearray(4 * KIB) for _ in range(2)]) == 2
    wait_until(lambda: on_disk(cache, keys) == [(0, 2, 4)], "the loaded blocks to be in memory")


def test_a_lookup_reaches_the_disk_of_another_member(binary, connect):
    with nodes.Cluster(binary, 2, SETTINGS | {"cluster": testbed.LONG_TIMEOUTS}) as cluster:
        first, _ = map(persistence.loaded, cluster.nodes)
        connect(first, transport="tcp").namespace("m").store(keys := chain(4), [PAGE] * 4)
        persistence.restart(*cluster.nodes)
        for member in cluster.nodes:
            cache = connect(member, transport="tcp").namespace("m")
            wait_until(lambda cache=cache: on_disk(cache, keys) == [(0, 0, 4)], "the holder's disk part")


def test_a_slow_disk_leaves_the_prefix_that_is_in_memory(node, read_seconds):
    with Engine(testbed.url(node), BY_LAYER) as engine:
        compute(engine, keys := chain(6))
    persistence.restart(node)
    with Engine(testbed.url(node), BY_LAYER) as engine:
        read_seconds(QUICK)
        assert not load(engine, keys[:2], [1, 2])[1]
        read_seconds(SLOW)
        wait_until(lambda: matched(engine, new_request(keys)) == 8, "the loaded blocks to be in memory")
        # What the engine has itself costs nothing, wherever the node has it.
        compute(engine, longer := keys + chain(2))
        assert matched(engine, new_request(longer), 24) == 8
        request = new_request(longer)
        assert matched(engine, request) == 8
        engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks(list(range(1, 10))), 8)
        assert not engine.step() and counts(engine.scheduler)["loads_skipped_disk"] == 1
        read_seconds(QUICK)
        assert matched(engine, new_request(longer)) == 32


def test_with_a_slow_disk_a_hybrid_resumes_from_its_last_state_in_memory(node, read_seconds):
    def save(engine, keys):
        request, states = new_request(keys), [0] * (len(keys) - 1) + [9]
        tables = [list(range(1, len(keys) + 1)), states]
        engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks(*tables), 0)
        engine.step({request.request_id: (4 * len(keys), *tables)}, states={request.request_id: [(1, 9, 4 * len(keys))]})

    keys = chain(4)
    with Engine(testbed.url(node), BY_LAYER, specs=[FullAttentionSpec, MambaSpec]) as engine:
        save(engine, keys[:2])
        save(engine, keys)
    persistence.restart(node)
    with Engine(testbed.url(node), BY_LAYER, specs=[FullAttentionSpec, MambaSpec]) as engine:
        read_seconds(SLOW)
        assert matched(engine, new_request(keys)) == 0
        read_seconds(QUICK)
        request = new_request(keys[:2])
        assert matched(engine, request) == 8
        engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks([1, 2], [0, 9]), 8)
        assert not engine.step()
        assert matched(engine, new_request(keys)) == 16
        read_seconds(SLOW)
        wait_until(lambda: matched(engine, new_request(keys)) == 8, "the first checkpoint to be in memory")


def test_stalled_loads_from_disk_neither_delay_nor_pause_those_from_memory(node, read_seconds, monkeypatch):
    cold = [chain(2) for _ in range(_worker.LOAD_THREADS)]
    # It shares its start with a prompt on disk.
    hot = cold[0][:1] + chain(1)
    with Engine(testbed.url(node), BY_LAYER) as engine:
        for keys in cold:
            compute(engine, keys)
    persistence.restart(node)
    is_released, original = threading.Event(), Connection.load

    def stall_cold(connection, chain, batch):
        if chain._keys._keys in cold:
            is_released.wait()
        original(connection, chain, batch)

    with Engine(testbed.url(node), BY_LAYER) as engine, contextlib.ExitStack() as stack:
        stack.callback(is_released.set)
        compute(engine, hot)
        read_seconds(QUICK)
        assert not load(engine, hot, [10, 11])[1]
        read_seconds(SLOW)
        wait_until(lambda: matched(engine, new_request(hot)) == 8, "the hot prompt to be in memory")
        read_seconds(QUICK)
        monkeypatch.setattr(Connection, "load", stall_cold)
        for at, keys in enumerate(cold):
            request = new_request(keys)
            assert matched(engine, request) == 8
            engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks([4 + 2 * at, 5 + 2 * at]), 8)
        engine.step(call=unsettled)
        loads = engine.workers[0]._worker._loads
        wait_until(lambda: all(it.job.began for it in loads.values()), "the loads to begin")
        waiting = new_request(hot)

        def ask_in_next_step():
            engine.step(call=unsettled)
            return ask(engine, waiting, unsettled)

        assert wait_until(ask_in_next_step, "the hit in memory") == 8
        assert Awaited.LOAD not in engine.scheduler._scheduler.state(waiting).waiting.since
        with monkeypatch.context() as late:
            deadline = max(it.job.deadline for it in loads.values())
            late.setattr(_worker, "monotonic", lambda: deadline + 1)
            assert engine.step(call=unsettled) | engine.step(call=unsettled) == {4, 5, 6, 7}
        assert not health(engine).slow.is_open()
        assert not load(engine, hot, [10, 11])[1]
