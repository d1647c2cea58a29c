"""Tokens, TLS, and clients that break the rules."""

import contextlib
import http.client
import ssl

import pytest
from harness import common, misbehaving, testbed
from harness.misbehaving import TOKENS
from harness.testbed import MIB, chain, payload
from ultrakv import AuthenticationError, GpuTensor, RequestError, UnavailableError
from ultrakv._connection import Batch, Connection
from ultrakv._options import EngineOptions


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


@pytest.mark.parametrize("transport", ["tcp", "local"])
def test_a_rotated_token_is_used_without_a_failed_call(binary, connect, tmp_path, monkeypatch, transport):
    monkeypatch.setattr("ultrakv._connection._TOKEN_SECONDS", float("inf"))
    admin = {"authorization": "Bearer token-of-admin-0123456789"}
    (tmp_path / "tokens").write_text("admin token-of-admin-0123456789\n")
    (tmp_path / "tokens").chmod(0o600)
    (tmp_path / "token").symlink_to("data/token")

    def issue(name):
        """Replaces the file as Kubernetes does."""
        (tmp_path / name).mkdir()
        _, created = common.post(node.admin, "/v1/tokens", {"name": name, "scopes": ["default:write"]}, admin)
        (tmp_path / name / "token").write_text(created["token"])
        (tmp_path / "next").symlink_to(name)
        (tmp_path / "next").replace(tmp_path / "data")

    def revoke(name):
        with contextlib.closing(http.client.HTTPConnection(node.admin, timeout=120)) as connection:
            connection.request("DELETE", f"/v1/tokens/{name}", headers=admin)
            assert connection.getresponse().status == 200

    with testbed.start_node(binary, {"auth": {"token_file": str(tmp_path / "tokens")}}) as node:
        issue("t0")
        cache, keys, block = connect(node, token_file=tmp_path / "token", transport=transport).namespace("m"), chain(1), bytes(4 * MIB)
        assert cache.store(keys, [block]) == 1
        calls = (lambda: cache.lookup(keys), lambda: cache.load(keys, [bytearray(block)]), lambda: cache.store(chain(1), [block]))
        for number, call in enumerate(calls):
            issue(f"t{number + 1}")
            revoke(f"t{number}")
            assert call() == 1
        revoke("t3")
        with pytest.raises(AuthenticationError):
            cache.lookup(keys)
        issue("t4")
        assert cache.lookup(keys) == 1


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_the_last_token_stays_until_the_file_has_another(guarded, tmp_path, monkeypatch, encoding):
    monkeypatch.setattr("ultrakv._connection._TOKEN_SECONDS", 0)
    path, keys = tmp_path / "token", chain(1)
    path.write_text(TOKENS["alpha"] + "\r\n", encoding)
    with EngineOptions(testbed.url(guarded), token_file=str(path), timeout=120, lookup_timeout=120).client() as client:
        cache = client.namespace("m")
        path.write_text("")
        assert cache.store(keys, [b"a"]) == 1
        path.unlink()
        assert cache.lookup(keys) == 1
        # The first token is still valid, but its connections are no longer used.
        path.write_text(TOKENS["beta"], encoding)
        assert cache.lookup(keys) == 0


@pytest.mark.parametrize(("first", "seconds"), [("alpha:read", float("inf")), ("beta", 0)], ids=["refused", "replaced"])
def test_connections_with_gpu_pages_follow_the_token(guarded, connect, tmp_path, monkeypatch, first, seconds):
    def store_a_byte(connection, _kind, keys, *_):
        connection.store(keys, batch := Batch(None, [0], [memoryview(b"a")]))
        return batch.done

    (tmp_path / "token").write_text(TOKENS[first])
    client, keys = connect(guarded, token_file=tmp_path / "token"), chain(1)
    # The node has no GPU, so these connections register nothing, and store from host memory.
    monkeypatch.setattr("ultrakv._connection._TOKEN_SECONDS", seconds)
    for call, result in {"device_uuid": bytes(16), "allocation_at": range(1), "is_mapped": False, "ipc_handle": bytes(64)}.items():
        monkeypatch.setattr(f"ultrakv._cuda.{call}", lambda _, result=result: result)
    monkeypatch.setattr("ultrakv.gpu.GpuPages._register", lambda _, deadline: client._cluster._connect(client._cluster._seeds[0], deadline))
    monkeypatch.setattr(Connection, "transfer_pages", store_a_byte)
    with client.gpu_pages(0, [GpuTensor(0, 1, 1)], 1) as pages:
        pages.connect()
        (tmp_path / "token").write_text(TOKENS["alpha"])
        assert client.namespace("m").store_pages(keys, pages, [0]) == 1
    assert connect(guarded, TOKENS["alpha"]).namespace("m").lookup(keys) == 1


@pytest.mark.parametrize("contents", [None, b"", b"\xef\xbb\xbf\r\n", b"\x80"])
def test_a_file_without_a_token_is_an_error_at_the_start(tmp_path, contents):
    if contents is not None:
        (tmp_path / "token").write_bytes(contents)
    with pytest.raises(RequestError, match="token_file_invalid"):
        EngineOptions(token_file=str(tmp_path / "token")).client()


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
