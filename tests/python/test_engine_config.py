"""Every field of `KVCacheConfig` is applied, or reported as not in effect."""

import asyncio
import os
import uuid
import warnings

import pytest
from harness import launcher, nodes, testbed
from ultra_adaptive_kv_cache_engine import CacheStrategy, EngineError, KVCacheConfig, UltraAdaptiveKVCacheEngine


def engine_of(node, config=None, **options):
    return UltraAdaptiveKVCacheEngine(config, url=testbed.url(node), **options)


def new_request():
    return {"text": f"{uuid.uuid4()} " * 4, "max_length": 2}


def test_a_disabled_cache_is_neither_written_nor_read(node):
    disabled, enabled, request = engine_of(node, KVCacheConfig(enabled=False)), engine_of(node), new_request()
    assert [disabled.process_request_sync(request)["cache_hit"] for _ in range(2)] == [False, False]
    assert not enabled.process_request_sync(request)["cache_hit"]
    assert not disabled.process_request_sync(request)["cache_hit"]
    assert not asyncio.run(disabled.process_batch([request]))[0]["answer"]["cache_hit"]


def test_fields_that_are_not_in_effect_are_reported_once_with_their_setting(node):
    engine = engine_of(node, KVCacheConfig(cache_strategy=CacheStrategy.LRU, use_compression=True, use_quantization=False))
    reported = engine.validate_configuration()["warnings"]
    assert len(reported) == 2
    assert reported[0].startswith("cache_strategy is adaptive on the node, not lru: set cache.strategy")
    assert reported[1].startswith("use_compression is False on the node, not True: set cache.compress")
    with warnings.catch_warnings(record=True) as raised:
        warnings.simplefilter("always", UserWarning)
        for _ in range(2):
            engine.process_request_sync(new_request())
    assert [str(it.message) for it in raised if it.category is UserWarning] == reported


def test_a_node_that_was_started_with_the_config_does_not_differ(binary):
    config = KVCacheConfig(max_tokens=4099, max_memory_mb=257, block_size=32, use_quantization=True, quantization_bits=8, prefetch_size=4)
    with testbed.start_node(binary, {"kv_cache": config.settings()}) as node:
        assert engine_of(node, config).validate_configuration()["warnings"] == []


def test_the_admin_listener_applies_all_that_can_change_at_run_time(own_node):
    admin_url = f"http://{own_node.admin}"
    config = KVCacheConfig(cache_strategy="lru", use_compression=True, max_tokens=4096, max_memory_mb=100, block_size=1024)
    (warning,) = engine_of(own_node, config, admin_url=admin_url).validate_configuration()["warnings"]
    assert warning.startswith("block_size is ") and warning.endswith("set cache.block_tokens and restart the node")
    with pytest.raises(EngineError, match="strategy_option_invalid"):
        engine_of(own_node, KVCacheConfig(quantization_bits=3), admin_url=admin_url)


def test_a_private_node_has_the_config_and_its_blocks_outlast_it(binary, monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", os.path.dirname(binary))
    options = {"use_compression": True, "enable_persistence": True, "persistence_path": str(tmp_path)}
    config, request = KVCacheConfig(cache_strategy=CacheStrategy.LRU, **options), new_request()
    for has_prefix in (False, True):
        with UltraAdaptiveKVCacheEngine(config, private=True) as engine:
            assert engine.validate_configuration()["warnings"] == []
            assert engine.get_stats()["settings"]["cache_strategy"] == "lru"
            assert (engine.process_request_sync(request)["metadata"]["reused_tokens"] > 0) == has_prefix
        with pytest.raises(EngineError, match="refused"):
            engine.get_stats()
    with UltraAdaptiveKVCacheEngine(KVCacheConfig(use_compression=True, compression_ratio=0.3), private=True) as engine:
        assert ["unreachable with lossless" in warning for warning in engine.validate_configuration()["warnings"]] == [True]
    with pytest.raises(EngineError, match="max_memory_mb"):
        UltraAdaptiveKVCacheEngine(KVCacheConfig(max_memory_mb=1), private=True).process_request_sync(request)


def test_a_signal_after_stdin_has_closed_does_not_cut_the_stop_short(binary):
    flags = "--stop-with-stdin --http 127.0.0.1:0 --admin 127.0.0.1:0 --set limits.shutdown_delay=2s"
    with launcher.Process(binary, *flags.split()) as node:
        node.wait_for_log("stdin closed")
        node.process.terminate()
        assert node.process.wait(120) == 0
        assert "second signal" not in node.log.read_text()


def test_a_config_starts_a_private_node_only_if_no_other_runs(binary, monkeypatch, node):
    monkeypatch.setenv("PATH", os.path.dirname(binary))
    absent, config = f"http://127.0.0.1:{nodes.free_ports(1)[0]}", KVCacheConfig(cache_strategy="lfu")
    for default_url, strategy in [(testbed.url(node), "adaptive"), (absent, "lfu")]:
        with UltraAdaptiveKVCacheEngine(config) as engine:
            engine.url = default_url
            assert engine.get_stats()["settings"]["cache_strategy"] == strategy
    with UltraAdaptiveKVCacheEngine(KVCacheConfig()) as engine:
        engine.url = absent
        assert engine.get_stats()["total_requests"] == 0
    assert not UltraAdaptiveKVCacheEngine(config, url=absent).validate_configuration()["valid"]
