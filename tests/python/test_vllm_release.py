"""The connector's check of vLLM's release."""

import importlib
import re
import sys
from types import SimpleNamespace

import fake_vllm
import pytest
from harness import common, testbed
from test_vllm_connector import BY_LAYER, compute, matched, new_request
from ultrakv import RequestError
from ultrakv.vllm import UltraKVConnector, _hooks, _release


def import_again(monkeypatch, version):
    monkeypatch.setattr(sys.modules["vllm"], "__version__", version)
    importlib.reload(sys.modules["ultrakv.vllm"])


@pytest.mark.parametrize("member", ["req_ids", "shared_prefix_boundary", "get_transfer_results"])
def test_a_release_that_lacks_a_member_is_refused_with_the_supported_range(monkeypatch, member):
    monkeypatch.setattr(fake_vllm.Complete, "lacks", [member])
    with pytest.raises(RequestError, match=rf"supports vLLM 0.32 to 0.\d+, and cannot serve this 9.1.0 \(it has no \w+.{member}\)"):
        import_again(monkeypatch, "9.1.0")


def test_so_is_one_that_lacks_a_module_or_a_setting(node, monkeypatch):
    with pytest.raises(RequestError, match=r"supports vLLM .*served_model_name"):
        fake_vllm.Engine(testbed.url(node), BY_LAYER, change=lambda config: delattr(config.model_config, "served_model_name"))
    monkeypatch.setitem(sys.modules, "vllm.v1.request", None)
    with pytest.raises(RequestError, match=r"supports vLLM .*vllm\.v1\.request"):
        import_again(monkeypatch, "0.11.2")


def test_a_release_must_have_the_names_that_it_brought(monkeypatch):
    config = SimpleNamespace(speculative_config=object())
    assert _release.lookahead_tokens(config) == 0
    monkeypatch.setattr(sys.modules["vllm"], "__version__", "0.34.0")
    with pytest.raises(AttributeError, match="num_hash_lookahead_tokens"):
        _release.lookahead_tokens(config)


def test_nothing_is_saved_where_vllm_can_misname_a_state(node, monkeypatch):
    exporter = SimpleNamespace(has_prefill_checkpoint_blocks=True)
    early = SimpleNamespace(enable_partial_hash_hits=True, single_type_managers=[exporter])
    monkeypatch.setattr("ultrakv.vllm._components.misnames_states", lambda _: _release.misnames_states(early))
    for expected in (0, 8):
        with fake_vllm.Engine(testbed.url(node), BY_LAYER) as engine, fake_vllm.Engine(testbed.url(node), BY_LAYER) as reader:
            compute(engine, keys := testbed.chain(2))
            assert matched(reader, new_request(keys)) == expected
        exporter._mid_block_states = {}


WORKER_HOOKS = sorted({*_hooks.HOOKS["worker"], *_hooks.HOOKS["worker's memory"]})


def built_in_worker(monkeypatch, methods):
    monkeypatch.setattr(fake_vllm.Worker, "__module__", "vllm.v1.worker.gpu_worker")
    for name in methods:
        monkeypatch.setattr(fake_vllm.Worker, name, lambda _: None, raising=False)


@pytest.mark.parametrize("method", WORKER_HOOKS)
def test_a_release_whose_worker_lacks_a_wrapped_method_is_refused(node, monkeypatch, method):
    built_in_worker(monkeypatch, set(WORKER_HOOKS) - {method})
    with pytest.raises(RequestError, match=rf"it has no Worker\.{method}"):
        fake_vllm.Engine(testbed.url(node), BY_LAYER)


@pytest.mark.parametrize("method", ["update_weights", "start_weight_update", "start_draft_weight_update", "reset_weights", "load_model"])
def test_nothing_is_saved_after_the_weights_are_replaced(node, monkeypatch, method):
    built_in_worker(monkeypatch, WORKER_HOOKS)
    with fake_vllm.Engine(testbed.url(node), BY_LAYER) as engine, fake_vllm.Engine(testbed.url(node), BY_LAYER) as reader:
        compute(engine, before := testbed.chain(2))
        getattr(engine.runners[0], method)()
        compute(engine, after := testbed.chain(2))
        assert [matched(reader, new_request(keys)) for keys in (before, after)] == [8, 0]


def test_the_book_lists_every_wrapped_method():
    page = (common.ROOT / "docs/vllm.md").read_text()
    assert [name for methods in _hooks.HOOKS.values() for name in methods if f"`{name}`" not in page] == []


@pytest.mark.parametrize(("version", "warns"), [("0.36.1rc1+cpu", False), ("9.1.0", True)])
def test_an_untested_release_that_has_everything_gets_a_warning(monkeypatch, caplog, version, warns):
    import_again(monkeypatch, version)
    assert ("is not tested" in caplog.text) == warns


def test_the_check_covers_what_the_source_reads_of_requests_and_steps():
    source = "".join(path.read_text() for path in (common.ROOT / "python/ultrakv/vllm").glob("*.py"))
    used = set(re.findall(r"\b(?:request|output|feature|_pool|scheduled_cached_reqs)\.([a-z]\w+)", source))
    assert used - set(re.findall(r"\w+", " ".join(_release.MEMBERS.values()))) == {"submit", "shutdown"}


@pytest.mark.parametrize(("options", "access"), [({}, 8), ({"gpu_ipc": False}, 0), ({"transport": "tcp"}, 0)])
def test_an_unknown_caller_is_asked_for_classic_handles(options, access):
    assert UltraKVConnector.kv_cache_access(fake_vllm.Object(kv_connector_extra_config=options)) == access
