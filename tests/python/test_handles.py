"""Handles of chains, on the wire and through `Keys`."""

import json
import struct
import subprocess
import sys

import pytest
from harness import testbed
from harness.misbehaving import BLOCK, LOAD, LOCATE, MODEL, STORE, TOKENS, Raw, beta, checksum, frame, request
from harness.testbed import MIB, chain, payload, split
from ultrakv import Keys, UnavailableError

HELD = 0x8000
HANDLES_MAX = 1024


@pytest.fixture
def raw(guarded):
    with Raw(guarded, version=2) as raw:
        yield raw


def locate(raw, keys, handle=(0, 0), **options):
    """The new handle, and whether each of the placements is cached."""
    raw.send(frame(LOCATE, request(keys, handle=handle, **options)))
    kind, body = raw.response()
    assert kind == LOCATE, body
    handle, count = struct.unpack_from("<QI", body)
    return handle, [placement >= HELD for placement in struct.unpack_from(f"<{count}H", body, 12)]


def is_refused(raw, handle, **options):
    raw.send(frame(LOCATE, request([], handle=handle, **options)))
    kind, body = raw.response()
    return kind != LOCATE and (json.loads(body)["status"], json.loads(body)["code"]) == (400, "handle_invalid")


def test_a_handle_stands_for_a_prefix_on_every_connection(guarded, raw, connect):
    cache, keys, (branch,) = connect(guarded, TOKENS["beta"]).namespace(MODEL), chain(5), chain(1)
    cache.store(keys[:2], [b"a", b"b"])
    assert locate(raw, keys) == (0, [True, True, False])
    handle, cached = locate(raw, keys, keep=True, start=1)
    assert handle and cached == [True, False]
    with Raw(guarded, local=True, version=2) as other:
        other.send(frame(STORE, request([branch], [(2, 0, 0, 1)], (handle, 2))) + b"c" + checksum(b"c"))
        assert other.response() == (STORE, b"\0")
        assert locate(other, [branch], (handle, 2)) == (0, [True] * 3)
        assert locate(other, [], (handle, 5)) == (0, [True, True, False])
    assert cache.load([*keys[:2], branch], found := split(bytearray(3), 1)) == 3 and b"".join(found) == b"abc"


@pytest.mark.parametrize("option", [{"keep": True}, {"start": 1}, {"count_as": "model"}, {"attachments": ["state"]}])
def test_version_1_refuses_the_options_of_version_2(guarded, option):
    with Raw(guarded) as raw:
        raw.send(frame(LOCATE, request(chain(2), **option)))
        assert json.loads(raw.response()[1])["status"] == 400


def test_a_forged_or_foreign_handle_is_refused(guarded, raw):
    handle, _ = locate(raw, chain(2), keep=True)
    layout = {"dtype": "float16", "layers": 1, "heads": 1, "head_size": 1, "tokens": 1}
    assert is_refused(raw, (handle ^ 1, 2)) and is_refused(raw, (handle, 3))
    assert all(is_refused(raw, (handle, 2), **options) for options in ({"model": "other"}, {"salt": "s"}, {"layout": layout}))
    with Raw(guarded, version=2, service="alpha") as other:
        assert is_refused(other, (handle, 2))
    assert not is_refused(raw, (handle, 2))


def test_a_handle_ends_after_1024_newer_ones_or_with_its_connection(guarded, raw):
    with Raw(guarded, version=2) as owner:
        oldest, *newer = (locate(owner, chain(1), keep=True)[0] for _ in range(HANDLES_MAX + 1))
        assert is_refused(raw, (oldest, 1)) and not is_refused(raw, (newer[0], 1))
    testbed.wait_until(lambda: is_refused(raw, (newer[-1], 1)), "the handle to end")


@pytest.mark.parametrize("call", ["lookup", "load", "store"])
def test_the_client_sends_the_keys_again_when_its_handle_has_ended(node, client, call):
    cache, keys = client.namespace("m"), Keys(chain(2))
    first, second = (payload(key, 4 * MIB) for key in keys)
    assert cache.store(keys[:1], [first]) == cache.lookup(keys) == 1
    for _ in range(HANDLES_MAX):
        cache.lookup(Keys(chain(1)))
    before = testbed.metric(node, "ultrakv_binary_keys_total")
    if call == "lookup":
        assert cache.lookup(keys) == 1
    elif call == "load":
        assert cache.load(keys, [found := bytearray(4 * MIB)]) == 1 and found == first
    else:
        assert cache.store(keys, [second], 1) == 1
    assert testbed.metric(node, "ultrakv_binary_keys_total") > before


def test_a_list_that_is_moved_in_pieces_is_not_sent_whole_with_each(node, client):
    cache = client.namespace("m")
    keys = chain(4000)
    before = testbed.metric(node, "ultrakv_binary_keys_total")
    for at in range(0, len(keys), 100):
        assert cache.store(keys[: at + 100], keys[at : at + 100], at) == 100
    # Whole prefixes would be 20 times the keys.
    assert testbed.metric(node, "ultrakv_binary_keys_total") - before < 3 * len(keys)
    assert cache.load(keys, found := split(bytearray(32), 16), 2000) == 2 and found == keys[2000:2002]


def test_a_list_that_has_changed_does_not_get_its_old_handle(client):
    cache = client.namespace("m")
    keys = [*chain(200), bytearray(b"key"), *chain(200)]
    assert cache.store(keys, [b"x"] * 401) == cache.lookup(keys) == 401
    keys[200][0] = 0
    assert cache.lookup(keys) == 200
    keys[100] = b"other"
    assert cache.lookup(keys) == 100


# Its child outlives it, until the input ends.
DYING = """
import os, sys, ultrakv
cache = ultrakv.Client(sys.argv[1]).namespace("m")
for key in (b"a", b"b", b"c"):
    cache.lookup(ultrakv.Keys([key]))
if not os.fork():
    print(flush=True)
sys.stdin.read()
"""


def test_the_handles_of_a_dead_client_are_freed(own_node):
    command = [sys.executable, "-c", DYING, testbed.url(own_node)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=testbed.PACKAGE) as client:
        assert client.stdout.readline()
        assert testbed.metric(own_node, "ultrakv_binary_handles") == 3
        client.kill()
        testbed.wait_until(lambda: testbed.metric(own_node, "ultrakv_binary_handles") == 0, "the handles to be freed")


def test_the_node_speaks_version_1_and_the_client_sees_its_blocks(guarded):
    key, block = chain(1)[0], bytes(range(64))
    with Raw(guarded, version=1) as raw, beta(guarded) as cache:
        raw.send(frame(STORE, request([key], [(0, 0, 0, 64)])) + block + checksum(block))
        assert raw.response() == (STORE, b"\0")
        assert cache.load([key], [found := bytearray(64)]) == 1 and found == block
        raw.send(frame(LOAD, request([key], [(0, 0, 0, 64)])))
        assert (raw.response()[0], raw.reader.read(64), raw.response()) == (BLOCK, block, (LOAD, struct.pack("<I", 1)))


def test_a_node_before_0_3_is_named(node, connect, monkeypatch):
    # In version 1, a node describes itself as the first releases did.
    monkeypatch.setattr("ultrakv.client.VERSION", 1)
    with pytest.raises(UnavailableError, match=rf"{node.http}: .*node_too_old"):
        connect(node).namespace("m").match(chain(1))
