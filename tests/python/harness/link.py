"""A network link in front of an address, on loopback. Clients reach a node through it with ``transport="tcp"``."""

import contextlib
import math
import queue
import socket
import threading
import time

# On a slow link, connections take turns packet by packet.
PACKET_BYTES = 1400
# A faster one carries this much of its time at once, because a thread cannot sleep for each packet.
BURST_SECONDS = 0.003
BURST_BYTES_MAX = 1 << 20


class Link:
    """`delay` is added to each round trip, and `rate` is the bytes a second in each direction. Both can change at any time."""

    def __init__(self, address, delay=0.0, rate=math.inf):
        host, port = address.rsplit(":", 1)
        self.target = (host, int(port))
        self.delay = delay
        self.rate = rate
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port = self.listener.getsockname()[1]
        self.url = f"http://127.0.0.1:{self.port}"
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
                data = source.recv(int(min(max(self.rate * BURST_SECONDS, PACKET_BYTES), BURST_BYTES_MAX)))
                with self.lock:
                    sent = self.busy_until[direction] = max(self.busy_until[direction], time.monotonic()) + len(data) / self.rate
                time.sleep(max(0, sent - time.monotonic()))
                in_flight.put((sent + self.delay / 2, data))
        in_flight.put(None)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        with contextlib.suppress(OSError):
            self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()
