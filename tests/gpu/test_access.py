"""What the connector asks vLLM to allocate, and the memory that it leaves the node. tests/show/checks/vllm-gpu-share has the real vLLM."""

import sys
from types import FunctionType
from types import SimpleNamespace as Object

import fake_torch
import fake_vllm
import gpulib
import pytest
from fake_vllm import KVCacheAccess as Access
from harness import nodes, testbed
from ultrakv import RequestError
from ultrakv.vllm import UltraKVConnector, _reserve, _siblings


def in_module(name):
    """Makes a function look like one of a module of vLLM."""
    return lambda function: FunctionType(function.__code__, globals() | {"__name__": name})


@in_module("vllm.config.vllm")
def decide(self, transfer):
    return UltraKVConnector.kv_cache_access(transfer)


@in_module("vllm.v1.worker.extensible_kv_cache")
def allocate(vllm_config):
    return UltraKVConnector.kv_cache_access(vllm_config.kv_transfer_config)


@in_module("vllm.distributed.kv_transfer.kv_connector.v1.multi_connector")
def layout_of_child(vllm_config):
    return UltraKVConnector.get_required_kvcache_layout(vllm_config)


def gpu_config(url, **options):
    config = fake_vllm.config(url, 1, options)
    config.device_config.device_type = "cuda"
    vars(config.model_config).update(is_hybrid=False, use_mla=False)
    vars(config.cache_config).update(enable_extensible_kv_cache=None, gpu_memory_utilization=None)
    vars(config.cache_config).update(block_size=16, kv_cache_dtype_skip_layers=[])
    return config


def absent_node():
    return f"http://127.0.0.1:{nodes.free_ports(1)[0]}"


class KVConnectorBase_V1:
    kv_cache_access = None


def sibling(module="vllm.offloading", access=None, layout=None):
    members = {"__module__": module, "get_required_kvcache_layout": lambda _: layout}
    if access is not None:
        members["kv_cache_access"] = access
    return {"connector": type("Sibling", (KVConnectorBase_V1,), members), "kv_connector_extra_config": {}}


def multi(*children):
    return {"connector": type("MultiConnector", (), {}), "kv_connector_extra_config": {"connectors": children}}


@pytest.fixture
def beside(monkeypatch):
    """Puts the connector into a `MultiConnector`. Returns its own transfer settings."""
    factory = Object(get_connector_class=lambda it: it.connector, kv_cache_access=lambda it: it.connector.kv_cache_access or Access(0))
    monkeypatch.setattr(_siblings, "KVConnectorFactory", factory)

    def join(config, children):
        own = config.kv_transfer_config
        config.kv_transfer_config = Object(**multi(vars(own) | {"connector": UltraKVConnector}, *children))
        return own

    return join


@pytest.mark.parametrize("is_up", [True, False])
def test_descriptors_are_declared_only_where_vllm_allocates(node, is_up):
    config = gpu_config(testbed.url(node) if is_up else absent_node())
    assert decide(config, config.kv_transfer_config) == Access.IN_PROCESS
    assert allocate(config) == Access.EXPORTS_FD
    assert UltraKVConnector.kv_cache_access(config.kv_transfer_config) == Access.LEGACY_IPC


def test_an_option_forces_classic_handles():
    config = gpu_config(absent_node(), gpu_descriptors=False)
    assert decide(config, config.kv_transfer_config) == Access.LEGACY_IPC
    with pytest.raises(RequestError, match="gpu_descriptors is true or false"):
        allocate(gpu_config(absent_node(), gpu_descriptors="false"))


def test_sleep_mode_asks_for_no_handle():
    config = gpu_config(absent_node(), gpu_descriptors=False)
    config.model_config.enable_sleep_mode = True
    assert decide(config, config.kv_transfer_config) == allocate(config) == Access.IN_PROCESS


NIXL = sibling("vllm.nixl.connector", Access.REGISTERS | Access.EXPORTS_FABRIC)


@pytest.mark.parametrize(
    ("children", "access"),
    [
        ([sibling()], Access.IN_PROCESS),
        ([NIXL], Access.LEGACY_IPC),
        ([multi(sibling(), NIXL)], Access.LEGACY_IPC),
        ([NIXL, sibling(access=Access.EXPORTS_FD)], Access.IN_PROCESS),
        ([sibling("plug_in")], Access.LEGACY_IPC),
        ([sibling("plug_in", Access.IN_PROCESS)], Access.IN_PROCESS),
    ],
    ids=["offloading", "nixl", "nested nixl", "another exporter", "undeclared plug-in", "declared plug-in"],
)
def test_the_access_beside_other_connectors(beside, children, access):
    config = gpu_config(absent_node())
    assert decide(config, beside(config, children)) == access


@pytest.mark.parametrize(
    ("children", "layout"),
    [
        ([sibling()], "BLHNC"),
        ([sibling(layout="BLHNC")], "BLHNC"),
        ([sibling(), sibling(layout="LBHNC")], None),
        ([multi(sibling(layout="LBHNC"))], None),
        ([NIXL], None),
    ],
    ids=["indifferent", "agreeing", "objecting", "nested", "nixl without a preference"],
)
def test_the_layout_beside_other_connectors(beside, children, layout):
    config = gpu_config(absent_node())
    beside(config, children)
    assert layout_of_child(config) == layout


class Worker(fake_vllm.Worker):
    def __init__(self, config):
        self.vllm_config = config

    def choose_memory(self):
        return allocate(self.vllm_config)


@pytest.fixture
def module(monkeypatch):
    """vLLM's module of the GPU worker. Its measurement returns the memory that is taken meanwhile, and its limit."""
    fake_torch.set_device(Object(index=0))
    free = gpulib.free_bytes()
    module = Object(measure_kv_cache_blocks=lambda _cache, requested_memory: (free - gpulib.free_bytes(), requested_memory))
    monkeypatch.setattr(_reserve, "_torch_peak_bytes", 0)
    monkeypatch.setitem(sys.modules, "vllm.v1.worker.gpu_worker", module)
    return module


def reserved(module, config, kept_free=0):
    cache = Object(reserved_headroom_bytes=kept_free // 2, torch_reserve_growth_bytes=kept_free)
    measure = module.measure_kv_cache_blocks
    worker = Worker(config)
    worker.choose_memory()
    worker.choose_memory()
    size, limit = module.measure_kv_cache_blocks(cache, requested_memory=1 << 30)
    assert limit == (1 << 30) + size
    worker.choose_memory()
    assert module.measure_kv_cache_blocks is measure and measure(cache, 0) == (0, 0)
    return size


@pytest.mark.simulated
def test_the_node_opens_only_the_workers_gpu_before_the_measurement(binary, module):
    with gpulib.start(binary) as node:
        fake_torch.set_device(Object(index=1))
        Worker(gpu_config(testbed.url(node))).choose_memory()
        assert [device["open"] for device in node.report()["devices"]] == [False, True]


@pytest.mark.simulated
def test_the_measurement_misses_what_the_node_may_still_take(binary, module):
    budget = 200 << 20
    with gpulib.start(binary, gpu_bytes_max=budget) as node:
        size = reserved(module, gpu_config(testbed.url(node)))
        assert size + node.counts()["memory"] >= budget and size < _reserve._CONTEXT_BYTES


@pytest.mark.simulated
def test_a_context_is_left_for_a_node_that_is_absent_or_silent(node, module, monkeypatch):
    # Earlier tests have taken a part of the simulated GPU.
    monkeypatch.setattr(_reserve, "_CONTEXT_BYTES", 64 << 20)
    assert reserved(module, gpu_config(absent_node())) == 64 << 20
    with testbed.paused(node):
        assert reserved(module, gpu_config(testbed.url(node), timeout=0.1)) == 64 << 20


@pytest.mark.simulated
def test_nothing_is_left_for_a_node_without_gpus(binary, module):
    with gpulib.start(binary, device="cpu") as node:
        assert reserved(module, gpu_config(testbed.url(node))) == 0


@pytest.mark.simulated
def test_a_reserve_that_does_not_fit_is_a_warning(module, monkeypatch, caplog):
    monkeypatch.setattr(_reserve, "_CONTEXT_BYTES", 1 << 50)
    assert reserved(module, gpu_config(absent_node())) == 0
    assert caplog.text.count("cannot leave its node") == 1


@pytest.mark.simulated
def test_the_headroom_shrinks_as_torch_uses_it(module, monkeypatch):
    held = [100]
    monkeypatch.setattr(_reserve.torch.cuda, "memory_reserved", lambda: held[0])
    assert _reserve.headroom() == 0
    reserved(module, gpu_config(absent_node()), kept_free=40)
    for held[0], headroom in ((100, 40), (130, 10), (150, 0), (90, 50)):
        assert _reserve.headroom() == headroom
