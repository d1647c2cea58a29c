"""Dynamo's standalone indexer, as a router that reads one engine's KV events. It needs `ai-dynamo-runtime`, `msgpack` and `pyzmq`."""

import contextlib
import itertools
import os
import sys
import time

import msgpack
import zmq

from harness import common, nodes, testbed


class Indexer(contextlib.ExitStack):
    """Runs until the `with` block ends. It takes the place of vLLM's event publisher."""

    def __init__(self, block_tokens):
        super().__init__()
        self._block_tokens = block_tokens
        self._sequence = itertools.count()

    def __enter__(self):
        with contextlib.ExitStack() as stack:
            self._socket = stack.enter_context(zmq.Context.instance().socket(zmq.XPUB))
            self._socket.linger = 0
            self._socket.rcvtimeo = 60_000
            self._socket.sndtimeo = 60_000
            self._socket.setsockopt(zmq.XPUB_NODROP, 1)
            events_port = self._socket.bind_to_random_port("tcp://127.0.0.1")
            (self._port,) = nodes.free_ports(1)
            flags = f"--port {self._port} --threads 1 --block-size {self._block_tokens} --workers 1=tcp://127.0.0.1:{events_port}"
            variables = os.environ | {"DYN_LOG": "warn", "OTEL_EXPORT_ENABLED": "false", "DO_NOT_TRACK": "1"}
            stack.enter_context(testbed.process([sys.executable, "-m", "dynamo.indexer", *flags.split()], self._port, env=variables))
            # The subscription, before which events would be lost.
            self._socket.recv()
            self.push(stack.pop_all())
        return self

    def publish(self, batch):
        events = [{"type": type(event).__name__} | vars(event) for event in batch.events]
        self._socket.send_multipart([b"", next(self._sequence).to_bytes(8, "big"), msgpack.packb([time.time(), events, 0])])

    def known_tokens(self, tokens):
        """How many of a prompt's first tokens the indexer takes to be cached. It applies events a moment after they are published."""
        status, found = common.post(f"127.0.0.1:{self._port}", "/query", {"model_name": "default", "token_ids": tokens})
        assert status == 200, found
        return found["instances"].get("1", {}).get("longest_matched", 0)
