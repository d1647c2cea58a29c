"""`BaseKVCache`: the victims that `_evict` chooses are the blocks that leave the node."""

import asyncio
import http.client
import uuid

import pytest
from harness import common, testbed
from ultra_adaptive_kv_cache_engine import BaseKVCache, EngineError, KVCacheConfig

TOKENS = 64


def cache_of(kind, node, **limits):
    return kind(KVCacheConfig(**limits), url=testbed.url(node), admin_url=f"http://{node.admin}")


def send(address, method, path, body=None):
    connection = http.client.HTTPConnection(address, timeout=120)
    connection.request(method, path, body, {"content-type": "application/json"} if isinstance(body, str) else {})
    return connection.getresponse().status


def put(node, depths):
    for depth in depths:
        assert send(node.http, "PUT", f"/v1/kv/blocks/b{depth}?tokens={TOKENS}&depth={depth}", bytes(100)) == 201


def present(node, depths):
    return [depth for depth in depths if node.get(f"/v1/kv/blocks/b{depth}")[0] == 200]


@pytest.mark.parametrize(("sign", "kept"), [(1, [3, 4]), (-1, [1, 2])])
def test_the_chosen_blocks_are_evicted_and_no_more(own_node, sign, kept):
    class ByDepth(BaseKVCache):
        def _evict(self):
            return sorted(self.candidates(), key=lambda block: sign * block.depth)

    put(own_node, [1, 2, 3, 4])
    cache = cache_of(ByDepth, own_node, max_tokens=2 * TOKENS)
    assert len(cache.evict()) == 2 and cache.evict() == []
    assert present(own_node, [1, 2, 3, 4]) == kept
    assert cache.get_stats()["cache"]["tokens_max"] is None


def test_requests_evict_the_end_of_their_prefix(binary):
    with testbed.start_node(binary, {"cache": {"devices": 1}}) as node:
        cache, text = cache_of(BaseKVCache, node, max_tokens=2 * TOKENS), f"{uuid.uuid4()} " * 8
        cache.process_request_sync({"text": text + "a", "max_length": 1})
        assert cache.get_stats()["cache"]["tokens"] == 2 * TOKENS
        (result,) = asyncio.run(cache.process_batch([{"text": text + "b", "max_length": 1}]))
        assert result["answer"]["metadata"]["reused_tokens"] == 2 * TOKENS
        assert cache.get_stats()["cache"]["tokens"] == 2 * TOKENS


def test_no_choice_a_wrong_one_and_a_pinned_block_evict_nothing(own_node):
    class Fixed(BaseKVCache):
        def _evict(self, num_tokens):
            self.excess = num_tokens
            return self.victims

    put(own_node, [1, 2, 3])
    cache = cache_of(Fixed, own_node, max_tokens=2 * TOKENS)
    candidates, cache.victims = cache.candidates(), None
    assert cache.evict() == [] and cache.excess == TOKENS
    cache.victims = [candidates[0].key]
    with pytest.raises(TypeError, match="candidates"):
        cache.evict()
    assert send(own_node.admin, "PUT", "/v1/pins", '{"keys": ["b1"]}') == 200
    cache.victims = [block for block in candidates if block.depth == 1]
    assert len(cache.victims) == 1 and cache.evict() == []
    assert present(own_node, [1, 2, 3]) == [1, 2, 3]


@pytest.mark.parametrize(("keys", "code"), [([], "batch_size"), (["0" * 64] * 257, "batch_size"), (["b1"], "field_invalid")])
def test_the_route_refuses_bad_keys(node, keys, code):
    status, problem = common.post(node.admin, "/v1/policy/evict", {"keys": keys})
    assert (status, problem["code"]) == (400, code)


def test_the_admin_listener_is_taken_from_the_environment_only_with_the_node(node, monkeypatch):
    monkeypatch.setenv("ULTRAKV_URL", testbed.url(node))
    for cache in (BaseKVCache(), BaseKVCache(url=testbed.url(node))):
        with pytest.raises(EngineError, match="admin_url_missing"):
            cache.candidates()
    monkeypatch.setenv("ULTRAKV_ADMIN_URL", node.admin)
    assert isinstance(BaseKVCache().candidates(), list)
    with pytest.raises(EngineError, match="admin_url_missing"):
        BaseKVCache(url=testbed.url(node)).candidates()


def test_a_failed_eviction_keeps_the_response(node):
    cache = BaseKVCache(KVCacheConfig(max_tokens=TOKENS), url=testbed.url(node))
    with pytest.warns(UserWarning, match="nothing was evicted.*admin_url_missing"):
        assert "result" in cache.process_request_sync({"text": "Once upon a time", "max_length": 2})
