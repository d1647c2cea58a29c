"""A model server that computes nothing and uses the cache as the vLLM connector does, and requests to a gateway in front of it."""

import collections
import contextlib
import hashlib
import http.client
import json
import pathlib
import random
import subprocess
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from ultrakv import Client, UltraKVError

from harness import testbed

# A token is four bytes.
BLOCK_TOKENS, BLOCK_TEXT, BLOCK_BYTES = 16, 64, 4096
# What the engine claims that computing a token takes.
TOKEN_SECONDS = 0.001
SYLLABLES = [consonant + vowel for consonant in "bcdfghklmnprstvw" for vowel in "aeiou"]
SERVICES = {"services": {"probe": {}, "other": {}}}
Response = collections.namedtuple("Response", "body miss retention")


def prose(seed, words):
    draw = random.Random(seed)
    return " ".join("".join(draw.choices(SYLLABLES, k=draw.randint(1, 3))) for _ in range(words))


def block(text):
    """The K/V bytes of a block: its text, so that a search of files finds it, and incompressible padding."""
    return text + testbed.payload(text, BLOCK_BYTES - len(text))


def text_of(message):
    content = message["content"]
    return content if isinstance(content, str) else "".join(part["text"] for part in content)


class Engine(ThreadingHTTPServer):
    daemon_threads = True

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url, self.weights, self.client = f"http://127.0.0.1:{self.server_port}", "v1", None
        # Whether it reports after each request, and the salt of the last.
        self.reports = False
        self.last_salt = None
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def settings(self):
        return {"outbound": {"targets": {"engine": {"url": self.url}}}, "model": {"name": "m", "servers": ["engine"]}}

    def connect(self, *members, **options):
        if self.client:
            self.client.close()
        self.client = Client([testbed.url(node) for node in members], **{"timeout": 60, "response_timeout": 30} | options)

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()
        if self.client:
            self.client.close()

    def compute(self, body):
        """Returns the prompt's tokens, and those that were cached."""
        system = body.get("system", [])
        parts = [*map(json.dumps, body.get("tools", [])), *(it["text"] for it in system), *map(text_of, body["messages"])]
        text, parameters = "\n".join(parts).encode(), body.get("kv_transfer_params", {})
        texts, keys, last = [text[at : at + BLOCK_TEXT] for at in range(0, len(text) - BLOCK_TEXT, BLOCK_TEXT)], [], b""
        for one in texts:
            keys.append(last := hashlib.sha256(last + one).digest())
        cache = self.client.namespace(self.weights, tokens=BLOCK_TOKENS).for_user(body.get("cache_salt"))
        ticket, traceparent, seconds = (parameters.get(f"ultrakv_{name}") for name in ("ticket", "traceparent", "keep"))
        cache = cache.for_request(ticket=ticket, traceparent=traceparent, will_keep=bool(seconds), is_reported=self.reports)
        buffers = [bytearray(BLOCK_BYTES) for _ in range(cache.match(keys, count_as="m").blocks)]
        hit = cache.load(keys, buffers)
        assert buffers[:hit] == list(map(block, texts[:hit]))
        cache.store(keys, map(block, texts[hit:]), hit)
        for duration, tokens_after, _ in parameters.get("ultrakv_keep_marks", [(seconds, 0, None)] if seconds else []):
            with contextlib.suppress(UltraKVError):
                cache.keep(keys[: (len(text) // 4 - tokens_after) // BLOCK_TOKENS], duration)
        self.last_salt = body.get("cache_salt")
        loaded = hit * BLOCK_TOKENS
        if self.reports:
            counts = {"salt_prefix": self.last_salt[:32], "loaded": loaded, "computed": len(text) // 4 - loaded}
            report(self.client, [counts | {"saved_gpu_seconds": loaded * TOKEN_SECONDS}], model="m")
        return len(text) // 4, loaded


def report(client, counts=(), cursor=None, **engine):
    """Sends one report of an engine with these fields, and returns the response."""
    body = {"engine": {"id": "stand-in", "name": "stand-in"} | engine, "counts": counts, "cursor": cursor}
    return client._cluster.run(None, lambda connection: connection.report(body), time.monotonic() + 60)


class Handler(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def do_GET(self):
        self.respond(json.dumps({"data": [{"id": "m"}]}))

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        tokens, cached = self.server.compute(body)
        if self.path == "/v1/messages":
            message = {"type": "message", "usage": {"input_tokens": tokens, "output_tokens": 1}}
            events = [{"type": "message_start", "message": message}, {"type": "content_block_delta", "delta": {}}, {"type": "message_stop"}]
            if body.get("stream"):
                return self.respond("".join(f"event: {it['type']}\ndata: {json.dumps(it)}\n\n" for it in events), "text/event-stream")
            return self.respond(json.dumps(message))
        choice = {"index": 0, "message": {"role": "assistant", "content": text_of(body["messages"][-1])[:80]}, "finish_reason": "stop"}
        usage = {"prompt_tokens": tokens, "completion_tokens": 1, "prompt_tokens_details": {"cached_tokens": cached}}
        return self.respond(json.dumps({"choices": [choice], "usage": usage}))

    def respond(self, text, content_type="application/json"):
        self.send_response(200)
        self.send_header("content-type", content_type)
        self.send_header("content-length", len(text))
        self.end_headers()
        self.wfile.write(text.encode())


def send(node, body, path="/v1/chat/completions", service="default", **headers):
    headers |= {"content-type": "application/json", "x-ultrakv-service": service}
    with contextlib.closing(http.client.HTTPConnection(node.http, timeout=300)) as connection:
        connection.request("POST", path, json.dumps(body), headers)
        response = connection.getresponse()
        text = response.read().decode()
    assert response.status == 200, text
    parsed = json.loads(text.partition("data: ")[2].partition("\n")[0] if body.get("stream") else text)
    return Response(parsed, response.getheader("x-ultrakv-miss"), response.getheader("x-ultrakv-retention"))


def chat(node, *texts, service="default", **fields):
    return send(node, {"model": "m", "messages": [{"role": "user", "content": text} for text in texts]} | fields, service=service)


def cached(response):
    return response.body["usage"]["prompt_tokens_details"]["cached_tokens"]


def kept(node):
    return json.loads(node.get("/v1/prompts", "admin")[1])["prompts"]


def erase(node, cache_salt, service="default"):
    return send(node, {"cache_salt": cache_salt}, "/api/v1/kv-cache/erase", service).body


def overview(node):
    return json.loads(node.get("/v1/overview", "admin")[1])


def missed(node, service="default"):
    """The cluster's missed tokens by reason."""
    return collections.Counter({row["reason"]: row["tokens"] for row in overview(node)["misses"] if row["service"] == service})


def await_tickets(node):
    """Returns once the gateway knows that its servers have connectors, which is when it learns the age of a prompt that is gone."""

    def has_reason():
        chat(node, text := prose(random.random(), 40), service="probe", cache_salt="probe", max_tokens=1)
        send(node, {"cache_salt": "probe"}, "/api/v1/kv-cache/erase", service="probe")
        return (chat(node, text, service="probe", cache_salt="probe", max_tokens=1).miss or "").startswith("evicted")

    testbed.wait_until(has_reason, "the gateway to issue tickets")


def files_with(text, *folders):
    """The files in which the text occurs."""
    paths = (path for folder in folders for path in pathlib.Path(folder).rglob("*") if path.is_file())
    found = []
    for path in paths:
        with contextlib.suppress(FileNotFoundError):
            found += [path] * (text.encode() in path.read_bytes())
    return found


def command(binary, node, *words):
    address = ["--url", testbed.url(node)] if words[0] == "stats" or words[1] in ("warm", "erase") else ["--admin", node.admin]
    return subprocess.run([binary, *map(str, words), *address], capture_output=True, text=True)


def flood(cache, total_bytes):
    """Stores chains and reads them again, so that the policy values them."""
    for _ in range(total_bytes // (16 * 16 * BLOCK_BYTES)):
        cache.store(keys := testbed.chain(16), [testbed.payload(keys[0], 16 * BLOCK_BYTES)] * 16)
        cache.load(keys, [bytearray(16 * BLOCK_BYTES)] * 16)
