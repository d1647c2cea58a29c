"""A network link in front of a node, on loopback. Clients reach the node through it with ``transport="tcp"``."""

import contextlib
import math
import queue
import socket
import threading
import time

from harness import testbed

# On a slow link, connections take turns packet by packet.
PACKET_BYTES, BURST_BYTES = 1400, 1 << 20


class Link:
    """`delay` is added to each round trip, and `rate` is the bytes a second in each direction. Both can change at any time."""

    def __init__(self, node, delay=0.0, rate=math.inf):
        self.delay, self.rate, self.target = delay, rate, testbed.address(node)
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self.listener.getsockname()[1]}"
        self.lock, self.busy_until = threading.Lock(), [0.0, 0.0]
        self.spawn(self.accept)

    def spawn(self, function, *arguments):
        threading.Thread(target=function, args=arguments, daemon=True).start()

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                self.spawn(self.serve, self.listener.accept()[0])

    def serve(self, client):
        with contextlib.suppress(OSError), client, socket.create_connection(self.target) as node:
            answers = threading.Thread(target=self.carry, args=(node, client, 1), daemon=True)
            answers.start()
            self.carry(client, node, 0)
            answers.join()

    def carry(self, source, target, direction):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        in_flight = queue.Queue(64)
        self.spawn(self.receive, source, in_flight, direction)
        for due, data in iter(in_flight.get, None):
            time.sleep(max(0, due - time.monotonic()))
            try:
                target.sendall(data)
            except OSError:
                with contextlib.suppress(OSError):
                    source.shutdown(socket.SHUT_RDWR)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_WR)

    def receive(self, source, in_flight, direction):
        with contextlib.suppress(OSError):
            while source.recv(1, socket.MSG_PEEK):
                data = source.recv(BURST_BYTES if self.rate == math.inf else PACKET_BYTES)
                with self.lock:
                    sent = self.busy_until[direction] = max(self.busy_until[direction], time.monotonic()) + len(data) / self.rate
                time.sleep(max(0, sent - time.monotonic()))
                in_flight.put((sent + self.delay / 2, data))
        in_flight.put(None)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()
