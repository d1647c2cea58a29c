"""While the database hangs, audit records beyond the queue's bound are dropped and counted."""

import http.client
import socket

from harness import testbed

WAITING_MAX, EXCESS = 16_384, 100


def test_the_queue_is_bounded(binary):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"postgresql://owner@127.0.0.1:{silent.getsockname()[1]}/app"
        with testbed.start_node(binary, {"database": {"url": url}}) as node:
            connection = http.client.HTTPConnection(node.admin, timeout=120)
            for _ in range(WAITING_MAX + EXCESS):
                connection.request("DELETE", "/v1/pins")
                connection.getresponse().read()
            assert testbed.metric(node, "ultrakv_database_lost_total") == EXCESS
