"""A scripted OpenAI-compatible server on loopback, for the tests of `model.servers`."""

import json
import threading
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

SNAPSHOT = "/hub/models--org--m/snapshots/" + "5f" * 20
USAGE = {"prompt_tokens": 11, "completion_tokens": 5, "total_tokens": 16, "completion_tokens_details": {"reasoning_tokens": 2}}


@dataclass
class Reply:
    """A JSON response."""

    body: dict
    status: int = 200
    headers: dict = field(default_factory=dict)


def whole(message, reason="stop", **choice):
    choice |= {"index": 0, "message": {"role": "assistant"} | message, "finish_reason": reason}
    return Reply({"id": "own", "object": "chat.completion", "created": 1, "model": "m", "choices": [choice], "usage": USAGE})


def chunk(delta, reason=None):
    choice = {"index": 0, "delta": delta, "finish_reason": reason}
    return {"id": "own", "object": "chat.completion.chunk", "created": 1, "model": "m", "choices": [choice]}


def stream(*deltas, reason="stop"):
    return [*map(chunk, deltas), chunk({}, reason), chunk({}) | {"choices": [], "usage": USAGE}, "[DONE]"]


def compact(event):
    return json.dumps(event, separators=(",", ":"))


class ModelServer(ThreadingHTTPServer):
    """Responds with the next of `replies`: a `Reply`, an iterable of events, or a function of the request's body and headers that
    returns either. The last one repeats. `card` has fields of each model.
    """

    daemon_threads, request_queue_size = True, 128

    def __init__(self, *models, address=("127.0.0.1", 0), tls=None, **card):
        super().__init__(address, Handler)
        self.url, self.models, self.card = f"http{'s' if tls else ''}://{address[0]}:{self.server_port}", list(models), card
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        # Functions that return the text or the `Reply` of other paths.
        self.pages = {}
        self.play()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def play(self, *replies, models_status=200):
        self.replies, self.bodies, self.models_status = list(replies), [], models_status


class Handler(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def do_GET(self):
        if page := self.server.pages.get(self.path):
            if isinstance(text := page(), Reply):
                return self.respond(text)
            self.send_response(200)
            self.end_headers()
            return self.wfile.write(text.encode())
        if not self.path.endswith("/models"):
            return self.respond(Reply({"id": self.path.rpartition("/")[2]}))
        self.respond(Reply({"data": [{"id": name} | self.server.card for name in self.server.models]}, self.server.models_status))

    def do_POST(self):
        server = self.server
        server.path, server.headers = self.path, self.headers
        body = self.rfile.read(int(self.headers["content-length"]))
        server.bodies.append(body)
        reply = server.replies.pop(0) if len(server.replies) > 1 else server.replies[0]
        self.respond(reply(json.loads(body), self.headers) if callable(reply) else reply)

    def respond(self, reply):
        is_json = isinstance(reply, Reply)
        self.send_response(reply.status if is_json else 200)
        for name, value in (
            {"content-type": "application/json"} | reply.headers if is_json else {"content-type": "text/event-stream"}
        ).items():
            self.send_header(name, value)
        if is_json:
            body = json.dumps(reply.body).encode()
            self.send_header("content-length", len(body))
        self.end_headers()
        if is_json:
            self.wfile.write(body)
            return
        for event in reply:
            self.wfile.write(f"data: {event if isinstance(event, str) else compact(event)}\n\n".encode())
