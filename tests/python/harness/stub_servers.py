"""Servers with vLLM's chat API that compute nothing. They are quick enough for thousands of streams, and each token is one write."""

import asyncio
import contextlib
import json
import re
import resource
import socket

USAGE = {"prompt_tokens": 500, "completion_tokens": 2, "total_tokens": 502}


def completion(kind, choice, **fields):
    choices = [{"index": 0, **choice, "logprobs": None}] if choice else []
    head = {"id": "chatcmpl-9f3c1d2e4b5a6978", "object": kind, "created": 1790000000, "model": "m"}
    return json.dumps(head | {"choices": choices} | fields, separators=(",", ":")).encode()


def event(choice, **fields):
    return b"data: %s\n\n" % completion("chat.completion.chunk", choice, **fields)


def token_event(text):
    return event({"delta": {"content": text}, "finish_reason": None})


FINISH, USAGE_EVENT, DONE = event({"delta": {}, "finish_reason": "stop"}), event(None, usage=USAGE), b"data: [DONE]\n\n"


class Request:
    def __init__(self, server, body, writer):
        self.server, self.body, self.writer = server, body, writer
        self.is_stream = b'"stream":true' in body

    def whole(self, body, status=200):
        self.writer.write(b"HTTP/1.1 %d X\r\ncontent-type: application/json\r\ncontent-length: %d\r\n\r\n%s" % (status, len(body), body))

    def say(self, text):
        choice = {"message": {"role": "assistant", "content": text}, "finish_reason": "stop"}
        self.whole(completion("chat.completion", choice, system_fingerprint="vllm-0.32.0", usage=USAGE))

    def begin(self):
        self.writer.write(b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n")

    def send(self, events, after=b""):
        if self.writer.is_closing():
            raise ConnectionResetError
        self.writer.write(b"%x\r\n%s\r\n%s" % (len(events), events, after))

    def end(self):
        self.send(FINISH + USAGE_EVENT * (b"include_usage" in self.body) + DONE, b"0\r\n\r\n")


class Server:
    """`respond` is a coroutine function of a `Request`. If it raises ConnectionError, the connection is closed."""

    def __init__(self, respond):
        # Bound, so that the port stays this server's while it is stopped.
        self.reserved = socket.socket()
        self.reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.reserved.bind(("127.0.0.1", 0))
        self.port = self.reserved.getsockname()[1]
        self.url, self.respond, self.weights = f"http://127.0.0.1:{self.port}", respond, "v1"
        self.listener, self.writers = None, set()

    async def start(self):
        self.listener = await asyncio.start_server(self.serve, "127.0.0.1", self.port, backlog=4096)

    def stop(self):
        """As if the process were killed."""
        self.listener.close()
        for writer in self.writers:
            writer.transport.abort()

    async def serve(self, reader, writer):
        self.writers.add(writer)
        with contextlib.suppress(ConnectionError, asyncio.IncompleteReadError, asyncio.CancelledError), contextlib.closing(writer):
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                length = re.search(rb"(?i)content-length: *(\d+)", head)
                request = Request(self, await reader.readexactly(int(length[1]) if length else 0), writer)
                if head.startswith(b"POST"):
                    await self.respond(request)
                else:
                    request.whole(json.dumps({"data": [{"id": "m", "root": self.weights, "max_model_len": 131072}]}).encode())
        self.writers.remove(writer)


@contextlib.asynccontextmanager
async def fleet(count, respond):
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    servers = [Server(respond) for _ in range(count)]
    for server in servers:
        await server.start()
    try:
        yield servers
    finally:
        for server in servers:
            server.stop()


@contextlib.asynccontextmanager
async def in_front(servers, router):
    """Starts one of `routers` in a thread, because it queries the servers meanwhile."""
    stack = contextlib.ExitStack()
    try:
        started = await asyncio.to_thread(stack.enter_context, router([server.url for server in servers]))
        await asyncio.sleep(2)  # Peers register their workers in the background, and do not report when they have finished.
        yield started
    finally:
        await asyncio.to_thread(stack.close)
