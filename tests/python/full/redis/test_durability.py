"""Transactions on a file system whose writes can be held. Mounting it needs root."""

import select

from harness import faulty_disk, persistence, resp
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
