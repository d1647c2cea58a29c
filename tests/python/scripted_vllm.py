"""A stand-in for `vllm serve`, for test_check.py. It keeps prompts in the real node, and has the fault that `FAULT` names."""

import collections
import hashlib
import http.server
import json
import os
import pathlib
import socketserver
import subprocess
import sys
import threading
import zlib

from ultrakv import Client

FAULT = os.environ["FAULT"]
EVENTS = pathlib.Path(os.environ["EVENTS"])


def flag(name):
    return sys.argv[sys.argv.index(name) + 1]


def source_of(prompt):
    key = hashlib.sha256(str(prompt).encode()).digest()
    if key in own_cache:
        counts["prefix_cache_hits"] += len(prompt)
        return "own"
    own_cache.add(key)
    if cache and cache.load([key], [bytearray(1)]):
        counts.update(ultrakv_hit_tokens=len(prompt), ultrakv_load_bytes=1024 * len(prompt), ultrakv_load_blocks_tcp=1)
        counts["ultrakv_load_failures"] += FAULT == "partial loads"
        return "load"
    if cache and FAULT != "no saves":
        cache.store([key], [b"x"])
    return "prefill"


def candidates_for(source):
    """The likeliest token comes first."""
    match FAULT:
        case "wrong loads" if source == "load":
            return {"b": -0.6, "a": -0.8}
        case "slightly wrong loads" if source == "load":
            return {"a": -0.5, "b": -0.9}
        case "wrong concurrent loads" if source == "load" and counts["resets"] > 2:
            return {"b": -0.1, "a": -5.0}
        case "wrong prefills" if cache:
            return {"b": -0.1, "a": -5.0}
        case "rounding" if cache and source == "prefill":
            return {"b": -0.6, "a": -0.8}
        case "unrepeatable" if source == "own":
            return {"a": -0.6 - counts["prefix_cache_hits"] * 1e-6, "b": -0.8}
        case "unrepeatable" if source == "load":
            return {"b": -0.6, "a": -0.8}
    return {"a": -0.6, "b": -0.8}


def complete(prompt, max_tokens, **_):
    # The first reset comes just before the requests that run at once.
    if FAULT == "hangs" and counts["resets"]:
        (EVENTS / "hangs").touch()
        threading.Event().wait()
    source = source_of(prompt)
    candidates = candidates_for(source)
    token = {"choices": [{"logprobs": {"tokens": list(candidates)[:1], "top_logprobs": [candidates]}}]}
    usage = {"choices": [], "usage": {"prompt_tokens_details": {"cached_tokens": 0 if source == "prefill" else len(prompt)}}}
    return "".join(f"data: {json.dumps(event)}\n\n" for event in [*[token] * max_tokens, usage])


def cache_info():
    """`CACHE_TOKENS` has the sizes without and with the connector."""
    if "CACHE_TOKENS" not in os.environ:
        return ""
    tokens = os.environ["CACHE_TOKENS"].split()[cache is not None]
    fixed = flag("--kv-cache-memory-bytes") if "--kv-cache-memory-bytes" in sys.argv else None
    return f'vllm:cache_config_info{{engine="0",kv_cache_memory_bytes="{fixed}",kv_cache_size_tokens="{tokens}"}} 1.0\n'


class Handler(http.server.BaseHTTPRequestHandler):
    def respond(self, text):
        self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + text.encode())

    def do_GET(self):
        if self.path == "/metrics":
            samples = [f'vllm:{name}_total{{engine="0"}} {count}\n' for name, count in counts.items()]
            self.respond("".join([*samples, cache_info()]))
        elif FAULT == "other responses":
            self.respond("{}")
        else:
            self.respond(json.dumps({"data": [{"max_model_len": 116}]}))

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        if self.path == "/tokenize":
            self.respond(json.dumps({"tokens": list(map(zlib.crc32, body["prompt"].encode().split()))}))
        elif self.path == "/reset_prefix_cache":
            counts["resets"] += 1
            if FAULT != "no reset":
                own_cache.clear()
            self.respond('{"success": true}')
        else:
            self.respond(complete(**body))


# A worker that outlives its server.
subprocess.Popen(["sleep", "600"])
if FAULT == "crashes":
    print(f"ValueError: no memory for {sys.argv[2:]} with {os.environ.get('HF_TOKEN')}", *["  a frame"] * 100, sep="\n", flush=True)
    sys.exit("RuntimeError: Engine core initialization failed")
if FAULT == "never listens":
    threading.Event().wait()
own_cache = set()
counts = collections.Counter(prefix_cache_hits=0)
cache = None
# An extensible cache has an estimate first, and then its size.
print("INFO Available KV cache memory: 30.0 GiB", "INFO Extended KV cache to 31250 blocks (60.00 GiB).", sep="\n", flush=True)
if "--kv-transfer-config" in sys.argv:
    options = json.loads(flag("--kv-transfer-config"))["kv_connector_extra_config"]
    cache = Client(options["url"], token_file=options["token_file"], response_timeout=60).namespace(options["revision"])
    print(*[f"INFO UltraKV reaches the K/V pages {os.environ.get('ACCESS', 'by file descriptor')}"] * 2, sep="\n", flush=True)
socketserver.ThreadingUnixStreamServer(flag("--uds"), Handler).serve_forever()
