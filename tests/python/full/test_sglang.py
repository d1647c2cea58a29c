"""The HiCache backend, created by SGLang's own factory, on SGLang's own host pool. The device pool is on the CPU and unused."""

import dataclasses
import fcntl
import itertools
import json
import sys
import threading
from types import SimpleNamespace

import pytest
import torch
from harness import testbed
from sglang.srt import runtime_context
from sglang.srt.mem_cache import hicache_storage
from sglang.srt.mem_cache.device_pool_info import KVBufferLayout, KVBuffers, MHABufferInfo
from sglang.srt.mem_cache.hicache_storage import HiCacheStorageConfig, HiCacheStorageExtraInfo, PoolHitPolicy, PoolName, PoolTransfer
from sglang.srt.mem_cache.hybrid_cache import hybrid_cache_controller as hybrid
from sglang.srt.mem_cache.memory_pool_host import DeepSeekV4PagedHostPool, LogicalHostPool
from sglang.srt.mem_cache.pool_host.mha import AsymmetricMHATokenToKVPoolHost, MHATokenToKVPoolHost
from sglang.srt.mem_cache.pool_host.page_interleave import PageInterleaveHostPool
from sglang.srt.mem_cache.storage.backend_factory import StorageBackendFactory
from ultrakv import RequestError, _sglang_weights

PAGE, PAGES, LAYERS, HEADS, HEAD_SIZE = 4, 16, 3, 2, 8
BACKEND = {"backend_name": "ultrakv", "module_path": "ultrakv.sglang", "class_name": "UltraKVStorage"}
numbers = itertools.count()
IS_RELEASE_1 = hasattr(HiCacheStorageConfig, "rank_replicated")
since_release_1 = pytest.mark.skipif(not IS_RELEASE_1, reason="needs SGLang 1.0")


def host_pool(layout, allocator="default"):
    k, v = (tuple(torch.zeros(PAGE * PAGES, HEADS, HEAD_SIZE, dtype=torch.bfloat16) for _ in range(LAYERS)) for _ in "kv")
    k_pointers, v_pointers = (torch.tensor([layer.data_ptr() for layer in layers], dtype=torch.uint64) for layers in (k, v))
    buffers = KVBuffers(k=k, v=v, k_data_ptrs=k_pointers, v_data_ptrs=v_pointers, layout=KVBufferLayout.NHD)
    shape = {"page_size": PAGE, "head_num": HEADS, "head_dim": HEAD_SIZE, "v_head_dim": HEAD_SIZE}
    info = MHABufferInfo(buffers=buffers, dtype=torch.bfloat16, device=torch.device("cpu"), **shape)
    sizes = {"device_capacity_tokens": PAGE * PAGES, "start_layer": 0, "end_layer": LAYERS}
    pool = MHATokenToKVPoolHost(info, 2, 0, PAGE, layout, False, allocator_type=allocator, **sizes)
    pool.kv_buffer.normal_()
    return pool


@pytest.fixture
def start(node, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    backends = []

    def start(layout="page_first", tp_rank=0, fields=None, **options):
        extra = BACKEND | {"url": testbed.url(node), "timeout": 60, "lookup_timeout": 60} | options
        config = HiCacheStorageConfig(tp_rank, 2, 0, 1, 0, 1, False, False, layout == "page_first", "model", extra_config=extra)
        config, pool = dataclasses.replace(config, **fields or {}), host_pool(layout, options.get("allocator", "default"))
        backends.append(StorageBackendFactory.create_backend("dynamic", config, pool))
        backends[-1].register_mem_pool_host(pool)
        return backends[-1], pool

    yield start
    for backend in backends:
        backend.close()


def new_keys(count):
    return [f"{next(numbers):064x}" for _ in range(count)]


def indices(*pages):
    return torch.cat([torch.arange(page * PAGE, (page + 1) * PAGE) for page in pages])


def contents(pool, *pages):
    return torch.stack([pool.get_data_page(page * PAGE) for page in pages])


@pytest.mark.parametrize("layout", ["layer_first", "page_first", "page_first_direct"])
@pytest.mark.parametrize("passes_prefix", [True, False])
def test_pages_go_from_one_host_pool_to_another(start, monkeypatch, layout, passes_prefix):
    (writer, source), (reader, target) = (start(layout, interface_v1=1) for _ in range(2))
    monkeypatch.setattr("ultrakv.sglang._STAGING_BYTES", 2 * source.get_dummy_flat_data_page().nbytes)
    keys, untouched = new_keys(6), contents(target, 3)

    def after(count):
        return HiCacheStorageExtraInfo(prefix_keys=keys[:count] if passes_prefix else None)

    assert writer.batch_set_v1(keys[:2], indices(5, 1), after(0)) == [True] * 2
    assert writer.batch_set_v1(keys[2:5], indices(7, 2, 9), after(2)) == [True] * 3
    assert reader.batch_exists(keys, after(0)) == 5
    assert reader.batch_exists(keys[1:], after(1)) == 4
    assert reader.batch_get_v1(keys[1:], indices(8, 0, 6, 4, 3), after(1)) == [True] * 4 + [False]
    assert torch.equal(contents(target, 8, 0, 6, 4), contents(source, 1, 7, 2, 9))
    assert torch.equal(contents(target, 3), untouched)


def test_a_pool_in_shared_memory_shares_pages_with_others(start):
    (writer, source), (reader, target) = start(interface_v1=1), start(interface_v1=1, allocator="shm")
    keys = new_keys(2)
    assert writer.batch_set_v1(keys, indices(5, 1)) == [True] * 2
    assert reader.batch_get_v1(keys, indices(0, 6)) == [True] * 2
    assert torch.equal(contents(target, 0, 6), contents(source, 5, 1))
    # If a release allows this seal, a node could map the pool.
    with pytest.raises(PermissionError):
        fcntl.fcntl(target.allocator.fd, fcntl.F_ADD_SEALS, fcntl.F_SEAL_SHRINK)


def test_the_older_interface_works_and_ranks_and_layouts_stay_apart(start):
    (backend, pool), keys = start(), new_keys(3)
    pages = contents(pool, 1, 2)
    assert backend.batch_set(keys[:2], list(pages))
    assert backend.batch_exists(keys, HiCacheStorageExtraInfo(prefix_keys=[])) == 2
    *found, missing = backend.batch_get(keys, [pool.get_dummy_flat_data_page() for _ in keys])
    assert torch.equal(torch.stack(found), pages) and missing is None
    assert backend.set(keys[2], pages[0]) and torch.equal(backend.get(keys[2]), pages[0])
    assert not start(tp_rank=1)[0].exists(keys[0])
    assert not start("layer_first")[0].exists(keys[0])


def test_a_dead_cache_is_a_miss(start, own_node):
    (backend, _), keys = start(url=testbed.url(own_node), interface_v1=1, timeout=2, lookup_timeout=2), new_keys(1)
    assert backend.batch_set_v1(keys, indices(0)) == [True]
    testbed.kill(own_node)
    assert backend.batch_exists(keys) == 0
    assert backend.batch_get_v1(keys, indices(0)) == backend.batch_set_v1(keys, indices(0)) == [False]


def test_a_misspelt_option_is_named(start):
    with pytest.raises(ValueError, match="tokn"):
        start(tokn="secret")


def controller_of(backend):
    """SGLang's controller without its threads and device pool, which need a GPU."""
    controller = hybrid.HybridCacheController.__new__(hybrid.HybridCacheController)
    vars(controller).update(storage_backend=backend, storage_config=backend._config, page_size=PAGE)
    controller.storage_backend_type, controller.storage_stop_event = "dynamic", threading.Event()
    controller.page_set_func = controller._page_set_zero_copy
    return controller


@pytest.mark.parametrize("prefix", [[], None])
@pytest.mark.parametrize("has_window", [False, True])
def test_a_restarted_controller_finds_what_another_wrote(start, monkeypatch, prefix, has_window):
    (writer, _), (reader, _), keys = start(interface_v1=1), start(interface_v1=1), new_keys(8)
    source, target = host_pool("page_first"), host_pool("page_first")
    writer.register_mem_host_pool_v2(source, PoolName.SWA)
    reader.register_mem_host_pool_v2(target, PoolName.SWA)
    # SGLang compiles its hash function at first use.
    monkeypatch.setattr(hybrid, "get_storage_hash_str", lambda tokens, *_, **__: keys[: len(tokens) // PAGE])

    def window(*pages):
        return [PoolTransfer(PoolName.SWA, indices(*pages), keys=keys[4:6], hit_policy=PoolHitPolicy.TRAILING_PAGES)] * has_window

    def found(pages):
        query = hybrid.PrefetchOperation(SimpleNamespace(rid="request"), [0] * pages * PAGE, None, prefix, pool_transfers=window(0, 0))
        return controller_of(reader)._storage_hit_query(query)[1] // PAGE

    backup = hybrid.StorageOperation(indices(*range(6)), [0] * 6 * PAGE, None, keys[:6], prefix, pool_transfers=window(3, 1))
    controller_of(writer)._page_backup_with_stable_layout(backup)
    assert (found(8), found(5)) == (6, 0 if has_window else 5)
    if has_window:
        ((extra_info, transfers),) = hybrid._trailing_chain_groups(prefix, keys[:6], window(7, 9))
        assert reader.batch_get_v2(transfers, extra_info) == {PoolName.SWA: [True, True]}
        assert torch.equal(contents(target, 7, 9), contents(source, 3, 1))


@pytest.mark.parametrize("interface_v1", [0, 1])
def test_deepseek_v4_has_all_its_bytes_in_further_pools(start, interface_v1):
    name = PoolName.DEEPSEEK_V4_C4
    keys = new_keys(4)

    def engine():
        backend, _ = start(interface_v1=interface_v1, fields={"is_mla_model": True})
        backend.register_mem_pool_host(LogicalHostPool(PAGE * PAGES, PAGE))
        layers = [torch.zeros(PAGES, 128, dtype=torch.uint8) for _ in range(LAYERS)]
        pool = DeepSeekV4PagedHostPool(name, layers, 128, PAGES, PAGE, "page_first", pin_memory=False)
        pool.kv_buffer.random_()
        backend.register_mem_host_pool_v2(pool, name)
        return backend, pool

    writer, source = engine()
    reader, target = engine()
    compressed = [PoolTransfer(name, indices_from_pool=PoolName.KV)]
    backup = hybrid.StorageOperation(indices(1, 2, 3), [0] * 3 * PAGE, None, keys[:3], [], pool_transfers=compressed)
    controller_of(writer)._page_backup_with_stable_layout(backup)
    after_first = HiCacheStorageExtraInfo(prefix_keys=keys[:1])
    assert reader.batch_exists_v2(keys[1:], [PoolTransfer(name)], after_first).kv_hit_pages == 2
    assert reader.batch_get_v1(keys[1:], indices(7, 5, 6), after_first) == [True, True, False]
    assert reader.batch_get_v2([PoolTransfer(name, indices(7, 5), keys=keys[1:3])], after_first) == {name: [True, True]}
    assert torch.equal(contents(target, 7, 5), contents(source, 2, 3))


def test_pages_load_although_only_sglang_has_their_beginning(start):
    backend, _ = start(interface_v1=1)
    keys = new_keys(2)
    held = HiCacheStorageExtraInfo(prefix_keys=new_keys(3))
    assert backend.batch_set_v1(keys, indices(0, 1), held) == [True, True]
    assert backend.batch_exists(keys, held) == 2
    assert backend.batch_get_v1(keys, indices(2, 3), held) == [True, True]


def test_a_request_is_counted_once(start, own_node):
    fields = {"model_name": "served-dtype_bfloat16"}
    ranks = [start(url=testbed.url(own_node), interface_v1=1, tp_rank=rank, fields=fields)[0] for rank in range(2)]
    for request_id, pages in [("waits", 1), ("waits", 1), ("__storage_hit_query__", 1), ("last", 10)]:
        for backend in reversed(ranks):
            backend.batch_exists(new_keys(pages), HiCacheStorageExtraInfo([], {"request_id": request_id}))

    def missed():
        rows = json.loads(own_node.get("/v1/overview", "admin")[1])["misses"]
        return sum(row["tokens"] for row in rows if row["model"] == "served")

    testbed.wait_until(lambda: missed() > 10 * PAGE, "the last lookup")
    assert missed() == 11 * PAGE


@pytest.mark.parametrize("fields", [{}, pytest.param({"rank_replicated": False}, marks=since_release_1)])
def test_mla_ranks_share_pages_unless_these_hold_a_draft(start, fields):
    ranks, keys = [start(tp_rank=rank, fields={"is_mla_model": True, **fields}) for rank in range(2)], new_keys(1)
    for backend, _ in ranks:
        assert controller_of(backend).backup_skip or backend.batch_set_v1(keys, indices(1)) == [True]
    for backend, pool in ranks:
        assert backend.batch_get_v1(keys, indices(2)) == [True]
        assert torch.equal(contents(pool, 2), contents(pool if fields else ranks[0][1], 1))


@since_release_1
def test_each_mla_rank_keeps_its_own_heads_of_a_separate_draft(start):
    keys, drafts = new_keys(2), [host_pool("page_first") for _ in range(2)]
    backends = [start(tp_rank=rank, fields={"is_mla_model": True}, interface_v1=1)[0] for rank in range(2)]
    for backend, draft in zip(backends, drafts, strict=True):
        backend.register_mem_host_pool_v2(draft, PoolName.DRAFT)
        controller, transfers = controller_of(backend), [PoolTransfer(PoolName.DRAFT, indices(0, 1), keys=keys)]
        controller.mem_pool_host = SimpleNamespace(entry_map={PoolName.DRAFT: SimpleNamespace(host_pool=draft)})
        backup = hybrid.StorageOperation(indices(0, 1), [0] * 2 * PAGE, None, keys, [], pool_transfers=transfers)
        controller._page_backup_with_stable_layout(backup)
    for backend, draft in zip(backends, drafts, strict=True):
        transfers = [PoolTransfer(PoolName.DRAFT, indices(2, 3), keys=keys)]
        assert backend.batch_get_v2(transfers, HiCacheStorageExtraInfo(prefix_keys=[])) == {PoolName.DRAFT: [True, True]}
        assert torch.equal(contents(draft, 2, 3), contents(draft, 0, 1))


def test_stages_of_other_layers_and_other_8_bit_formats_stay_apart(monkeypatch, server):
    def stage(partition="3,5", name="model-dtype_float8_e4m3fn"):
        monkeypatch.setenv("SGLANG_PP_LAYER_PARTITION", partition)
        return server("a", b"one", fields={"pp_size": 2, "model_name": name})

    (backend, pool), (key,) = stage(), new_keys(1)
    assert backend.set(key, contents(pool, 1)) and stage(name="renamed-dtype_float8_e4m3fn")[0].exists(key)
    assert not stage("5,3")[0].exists(key) and not stage(name="model-dtype_float8_e4m3fnuz")[0].exists(key)


@pytest.mark.parametrize(
    ("fields", "cause"),
    [
        ({"should_split_heads": True}, "tp_lcm_size"),
        ({"is_mla_model": True, "dcp_size": 2, "logical_page_size": 2 * PAGE}, "context parallelism"),
        pytest.param({"unified_suffixes": ["chunk"]}, "unified_suffixes", marks=since_release_1),
        pytest.param({"kv_sharded_store": True}, "kv_sharded_store", marks=since_release_1),
        pytest.param({"storage_writer_override": False}, "storage_writer_override", marks=since_release_1),
    ],
)
def test_configurations_that_divide_pages_otherwise_are_refused(start, fields, cause):
    with pytest.raises(RequestError, match=f"{cause}.*model_unsupported"):
        start(fields=fields)


def test_pools_whose_pages_cannot_be_stored_are_refused(start):
    backend, pool = start(fields={"is_mla_model": True})
    placement = SimpleNamespace(spec=SimpleNamespace(shard_rank=0, shard_size=2, page_size=PAGE))
    with pytest.raises(RequestError, match="sharding"):
        backend.register_mem_pool_host(PageInterleaveHostPool(pool, placement))
    with pytest.raises(RequestError, match="without MLA"):
        backend.register_mem_host_pool_v2(pool, PoolName.SWA if IS_RELEASE_1 else PoolName.DRAFT)
    with pytest.raises(RequestError, match="no flat pages"):
        backend.register_mem_pool_host(object.__new__(type("Pool", (AsymmetricMHATokenToKVPoolHost,), {"page_size": PAGE})))


@pytest.mark.parametrize(
    "change",
    [
        lambda patch: patch.setitem(sys.modules, hicache_storage.__name__, None),
        lambda patch: patch.delattr(hicache_storage, "PoolHitPolicy"),
        lambda patch: patch.delattr(HiCacheStorageConfig, "is_storage_writer"),
        lambda patch: patch.delattr(runtime_context, "get_spec"),
    ],
)
def test_a_release_that_cannot_be_served_is_told_the_supported_ones(start, monkeypatch, change):
    for module in ("ultrakv.sglang", "ultrakv._sglang_release"):
        monkeypatch.delitem(sys.modules, module, raising=False)
    change(monkeypatch)
    with pytest.raises(RequestError, match=r"supports SGLang 0\.5\.23 to 1\.0\.1"):
        start()


@pytest.fixture
def server(start, monkeypatch, tmp_path):
    """Starts a backend in a server with these weights and arguments."""

    class WeightUpdater:
        def update_weights_from_tensor(self):
            return "updated"

    monkeypatch.setitem(sys.modules, _sglang_weights._UPDATER, SimpleNamespace(WeightUpdater=WeightUpdater))
    monkeypatch.setattr("psutil.Process.create_time", lambda _: float("inf"))
    monkeypatch.setattr("ultrakv._checkpoint.WAIT_SECONDS", 120)

    def server(folder, weights, fields=None, revision=None, **arguments):
        (tmp_path / folder).mkdir(exist_ok=True)
        (tmp_path / folder / "model.safetensors").write_bytes(weights)
        with runtime_context.get_context().override_server_args(model_path=str(tmp_path / folder), **arguments):
            backend, pool = start(fields=fields, revision=revision)
        backend._weights.digest()
        return backend, pool

    return server


def test_a_release_whose_updates_would_be_missed_is_refused(server):
    del sys.modules[_sglang_weights._UPDATER].WeightUpdater.update_weights_from_tensor
    with pytest.raises(RequestError, match=r"supports SGLang .* weights would be missed"):
        server("a", b"one")


@pytest.mark.parametrize(
    "arguments",
    [
        {"speculative_draft_kv_cache_dtype": "fp8_e5m2"},
        pytest.param({"training_free_loop": '{"start": 0, "end": 1}'}, marks=since_release_1),
        pytest.param({"enable_fp4_indexer": True}, marks=since_release_1),
    ],
)
def test_settings_that_change_pages_keep_servers_apart(server, arguments):
    (backend, pool), (other, _), (key,) = server("a", b"one"), server("b", b"one", **arguments), new_keys(1)
    assert backend.set(key, contents(pool, 1)) and not other.exists(key) and other.set(key, contents(pool, 1))


def test_files_are_hashed_whole_also_with_a_revision(start, server, tmp_path):
    # These differ in one byte.
    first, second = bytes(1 << 20), bytes(2000) + b"1" + bytes((1 << 20) - 2001)
    (tmp_path / "files").mkdir()
    adapters = [SimpleNamespace(lora_path=str(tmp_path / "files"))]

    def shares(create):
        (key,), found = new_keys(1), []
        for weights in (first, second):
            (tmp_path / "files" / "adapter_model.safetensors").write_bytes(weights)
            backend, pool = create(weights)
            found.append(backend.exists(key))
            assert backend.set(key, contents(pool, 1))
        return found[1]

    assert not shares(lambda weights: server(str(weights[2000]), weights, revision="1"))
    assert not shares(lambda _: server("a", first, revision="1", lora_paths=adapters))
    assert not shares(lambda _: start(fields={"model_name": str(tmp_path / "files")}))


def test_a_server_shares_by_the_contents_of_its_files_and_not_after_an_update(server):
    (backend, pool), (key, later) = server("a", b"one"), new_keys(2)
    assert backend.set(key, contents(pool, 1))
    assert server("b", b"one")[0].exists(key) and not server("a", b"two")[0].exists(key)
    assert not server("c", b"one", weight_cache_mode="client")[0].exists(key)
    assert sys.modules[_sglang_weights._UPDATER].WeightUpdater().update_weights_from_tensor() == "updated"
    assert not backend.exists(key) and not backend.set(later, contents(pool, 1))
