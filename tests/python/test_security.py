"""Tokens, TLS, and clients that break the rules."""

import ssl

import pytest
from harness import misbehaving, testbed
from harness.misbehaving import TOKENS
from harness.testbed import MIB, chain, payload
from ultrakv import AuthenticationError, UnavailableError


@pytest.mark.parametrize(("token", "code"), [(None, "token_missing"), ("not-a-token-0123456789", "token_unknown")])
def test_a_wrong_token_raises_and_is_not_a_miss(guarded, connect, token, code):
    cache = connect(guarded, token).namespace("m")
    for call in (cache.lookup, lambda keys: cache.load(keys, [bytearray(1)]), lambda keys: cache.lookup_async(keys).result()):
        with pytest.raises(AuthenticationError) as error:
            call(chain(1))
        assert (error.value.code, error.value.status) == (code, 401)


@pytest.mark.parametrize("transport", ["tcp", "local"])
def test_a_read_only_token_loads_and_does_not_store(guarded, connect, transport):
    keys, reader = chain(1), connect(guarded, TOKENS["alpha:read"], transport).namespace("m")
    with pytest.raises(AuthenticationError, match="read_only"):
        reader.store(keys, [bytes(16 * MIB)])
    connect(guarded, TOKENS["alpha"]).namespace("m").store(keys, [b"a"])
    assert reader.load(keys, [bytearray(1)]) == 1


def test_beyond_the_rate_a_lookup_misses_and_a_store_raises(binary, connect):
    with testbed.start_node(binary, {"limits": {"block_rate": "8/day"}}) as node:
        cache, keys = connect(node).namespace("m"), chain(1)
        assert cache.store(keys, [b"a"]) == 1
        assert 0 < sum(cache.lookup(keys) for _ in range(8)) < 8
        with pytest.raises(UnavailableError, match="rate_limited") as error:
            cache.store(chain(1), [b"a"])
        assert error.value.retry_after > 0


def test_tls(binary, connect, tmp_path):
    cert, key = testbed.certificate(tmp_path)
    with testbed.start_node(binary, {"http": {"tls_cert": cert, "tls_key": key}}) as node:
        url, keys = f"https://{node.http}", chain(3)
        blocks = [payload(key, size) for key, size in zip(keys, (10, 5 * MIB + 1, 20_000), strict=True)]
        assert connect(url, transport="tcp", ca=cert).namespace("m").store(keys, blocks) == 3
        for transport in ("tcp", "local"):
            cache = connect(url, transport=transport, ssl_context=ssl.create_default_context(cafile=cert)).namespace("m")
            found = [bytearray(len(block)) for block in blocks]
            assert cache.load(keys, found) == 3 and found == blocks
        with pytest.raises(AuthenticationError, match="tls_untrusted"):
            connect(url).namespace("m").lookup(keys)
        cache = connect(url, transport="tcp", ca=cert).namespace("m")
        assert cache.lookup(keys) == 3
        with testbed.paused(node):
            assert cache.load(keys, found, timeout=0.2) == 0


@pytest.mark.parametrize("case", misbehaving.CASES, ids=lambda case: case.__name__)
def test_other_clients_are_unharmed_by_one_that(guarded, connect, case):
    with case(guarded):
        for transport in ("tcp", "local"):
            misbehaving.well_behaved_round(connect(guarded, TOKENS["alpha"], transport))
