"""Writes on a file system whose writes can be held. Mounting it needs root."""

import json
import select

from harness import faulty_disk, persistence, resp, testbed
from harness.resp import Raw, encode
from harness.testbed import MIB


def test_a_transaction_across_slots_waits_for_the_disk_whatever_the_ack(binary):
    with (
        faulty_disk.mounted() as disk,
        resp.start_node(binary, persistence.settings(64 * MIB, 16 * MIB, disk.cache)) as node,
        Raw(resp.port(node)) as client,
    ):
        with disk.frozen():
            assert client.call("SET", "plain", 1) == b"+OK\r\n"
            client.socket.sendall(encode("MSETNX", "one", 1, "two", 2))
            assert select.select([client.socket], [], [], 1)[0] == []
        assert client.read() == b":1\r\n"


def test_a_default_write_succeeds_without_the_disk_and_says_so(binary):
    with faulty_disk.mounted() as disk, testbed.start_node(binary, arguments=["--data", disk.cache]) as node:
        api = persistence.Api(node)
        assert json.loads(api.entry("PUT", "before", b"paid")[1])["ack"] == "disk"
        with disk.frozen():
            assert json.loads(api.entry("PUT", "during", b"paid")[1])["ack"] == "all"
            assert api.entry("PUT", "strict?ack=disk", b"paid")[0] >= 500
            assert api.entry("GET", "during") == (200, b"paid")
