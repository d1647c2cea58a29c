"""Blocks on their way between GPUs and the host."""

import itertools
import json

import gpulib
import pytest
from harness import persistence
from harness.backups import backup
from harness.persistence import BLOCK_BYTES, Api, content
from harness.testbed import MIB, chain, wait_until

HOST_BLOCKS = 32
numbers = itertools.count()


def start(binary, gpu_blocks, **settings):
    return gpulib.start(binary, bytes_max=HOST_BLOCKS * BLOCK_BYTES, gpu_bytes_max=gpu_blocks * BLOCK_BYTES, use_cuda=True, **settings)


def stored(node, count, query=""):
    names = [f"block-{next(numbers)}" for _ in range(count)]
    Api(node).store(names, query)
    return names


def promoted(node, count, query=""):
    before, names = node.total("promoted"), stored(node, count, query)
    wait_until(lambda: Api(node).read(names) and node.total("promoted") >= before + count, "the promotions")
    return names


def only_on_gpus(node, count):
    names = promoted(node, count)
    stored(node, HOST_BLOCKS + 1)
    return names


def are_intact(node, names):
    return Api(node).read(names) == {name: content(name) for name in names}


def delete(node, name):
    assert json.loads(Api(node).block("DELETE", name)[1]) == {"removed": True}


def start_promotion(node, has_started):
    (name,) = stored(node, 1)
    for _ in range(2):
        Api(node).read([name])
    wait_until(has_started, "the promotion to start")
    return name


@pytest.fixture
def small(binary):
    """One GPU with a capacity of four blocks."""
    with start(binary, 4, device="cuda:0") as node:
        yield node


def test_a_gpu_serves_what_the_host_has_evicted_and_demotes_it_later(small):
    names = only_on_gpus(small, 4)
    hits, demoted = small.total("hits"), small.total("demoted")
    assert are_intact(small, names)
    assert small.total("hits") == hits + 4
    assert Api(small).block("PUT", f"{names[0]}?tokens=1", b"the first writer wins")[0] == 200
    promoted(small, 4)
    assert (small.total("demoted"), small.total("used_bytes")) == (demoted + 4, 4 * BLOCK_BYTES)
    assert are_intact(small, names)


def test_a_block_is_admitted_at_its_second_read_unless_the_policy_prefers_the_victim(binary):
    with start(binary, 1, device="cuda:0", strategy="lfu") as node:
        (once,), (hot,), (warm,), (hotter,) = (stored(node, 1) for _ in range(4))
        for name in [once, *[hot] * 5]:
            Api(node).read([name])
        wait_until(lambda: node.total("promoted"), "the promotion")
        for name in [warm] * 3:
            Api(node).read([name])
        # Promotions run one at a time, so the others were refused by then.
        wait_until(lambda: Api(node).read([hotter]) and node.total("evicted"), "the promotion")
        wait_until(lambda: node.total("blocks"), "its end")
        for name in (once, hot, warm):
            delete(node, name)
        assert [node.total(field) for field in ("promoted", "blocks")] == [2, 1]


def test_deleted_purged_and_expired_blocks_leave_the_gpu(small):
    deleted, purged = only_on_gpus(small, 2)
    delete(small, deleted)
    assert list(Api(small).read([deleted, purged])) == [purged]
    assert Api(small).call("POST", "/api/v1/kv-cache/clear")[0] == 200
    wait_until(lambda: small.total("blocks") == 0, "the purge")
    promoted(small, 1, "&ttl_ms=2000")
    wait_until(lambda: small.total("blocks") == 0, "the expiry")


def test_a_backup_includes_blocks_that_only_a_gpu_holds(binary, small, tmp_path):
    names, path = only_on_gpus(small, 4), tmp_path / "gpu.ukvb"
    backup(binary, "create", path, node=small)
    with gpulib.start(binary, device="cpu") as target:
        backup(binary, "restore", path, node=target)
        assert are_intact(target, names)


def test_a_clean_stop_writes_blocks_that_only_a_gpu_holds_to_disk(binary, tmp_path):
    disk_blocks = 128
    settings = persistence.settings(HOST_BLOCKS * BLOCK_BYTES, disk_blocks * BLOCK_BYTES, tmp_path / "disk")
    settings["cache"] |= {"strategy": "lru", "device": "cuda:0"}
    with gpulib.Node(binary, json.dumps(settings)) as node:
        names = promoted(persistence.loaded(node), 4)
        # These push them out of the host, and then off the disk.
        stored(node, 2 * HOST_BLOCKS + disk_blocks)
        persistence.restart(node)
        assert are_intact(node, names)


@pytest.mark.simulated
def test_a_block_that_is_deleted_during_a_copy_does_not_come_back(small):
    promoted(small, 1)
    uploaded_bytes = small.counts()["uploaded"]
    with small.stalled():
        uploaded = start_promotion(small, lambda: small.api("stats")["cache"]["leases"])
        assert small.counts()["uploaded"] == uploaded_bytes
        delete(small, uploaded)
    # Promotions run one at a time, so the stalled one has ended after these.
    promoted(small, 1)
    assert not Api(small).read([uploaded])
    demoted, *others = only_on_gpus(small, 4)
    with small.stalled():
        # It holds its block on the host while it waits for the demotion.
        start_promotion(small, lambda: small.api("stats")["cache"]["leases"])
        delete(small, demoted)
    promoted(small, 1)
    assert not Api(small).read([demoted])
    assert are_intact(small, others)


@pytest.mark.simulated
def test_a_block_that_is_damaged_on_its_way_back_is_a_miss(small):
    names = only_on_gpus(small, 1)
    fault = small.inject("corrupt-0")
    found = Api(small).read(names)
    fault.unlink()
    assert (found, small.total("damaged")) == ({}, 1)


@pytest.mark.simulated
def test_load_is_spread_and_a_lost_gpu_costs_only_its_blocks(binary):
    with start(binary, 64) as node:
        names = promoted(node, 16) + only_on_gpus(node, 16)
        first, second = (device["blocks"] for device in node.report()["devices"])
        assert (first + second, min(first, second) > 0) == (32, True)
        node.inject("lost-0")
        wait_until(lambda: node.total("blocks") == second, "the withdrawal")
        found = list(Api(node).read(names))
        assert (len(found), are_intact(node, found)) == (second, True)
        assert are_intact(node, promoted(node, 4))
        assert (node.api("health")["components"]["gpu"], node.get("/readyz", "admin")[0]) == ("unhealthy", 200)
        assert node.log.read_text().count("a GPU is lost") == 1


@pytest.mark.simulated
def test_out_of_memory_shrinks_the_budget_and_loses_nothing(binary):
    with gpulib.start(binary, 1, bytes_max=16 * MIB, gpu_bytes_max=128 * MIB, use_cuda=True) as node, node.client() as client:
        cache, buffer = client.namespace("oom"), client.buffer(4 * MIB)
        # One more than the first allocation of 64 MiB holds.
        keys = chain(17)
        for count, key in enumerate(keys, 1):
            assert cache.store([key], [key * (len(buffer) // len(key))]) == cache.load([key], [buffer]) == cache.load([key], [buffer]) == 1
            wait_until(lambda count=count: node.total("promoted") == count, "the promotion")
            node.inject("oom-0")
        assert [node.total(field) for field in ("out_of_memory", "limit_bytes", "demoted")] == [1, 64 * MIB, 1]
        for key in reversed(keys):
            assert cache.load([key], [buffer]) == 1
            assert bytes(buffer) == key * (len(buffer) // len(key))


def test_gpu_used_is_true_for_a_prefix_that_a_gpu_keeps(binary):
    def gpu_used(ending):
        status, response = node.post("/api/v1/kv-cache/process", {"text": "word " * 40 + ending, "max_length": 1})
        assert status == 200, response
        return response["gpu_used"]

    with gpulib.start(binary, use_cuda=True) as node:
        assert not gpu_used("one")
        wait_until(lambda: gpu_used(str(next(numbers))), "a prefix hit")
        wait_until(lambda: node.total("promoted"), "the promotion")
