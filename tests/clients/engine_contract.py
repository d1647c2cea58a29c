"""Our Python module against a running node. Usage: engine_contract.py http://127.0.0.1:PORT TOKEN ULTRAKV

The node knows the token for `default`. Every check raises on failure; the last line says how many held.
"""

import asyncio
import http.server
import pathlib
import socket
import subprocess
import sys
import tempfile
import threading

from ultra_adaptive_kv_cache_engine import (
    CacheStrategy, EngineError, EngineUnreachableError, KVCacheConfig, UltraAdaptiveKVCacheEngine)

url, token, ultrakv = sys.argv[1:]
checks = 0


def check(what, holds):
    global checks
    if not holds:
        raise SystemExit(f"does not hold: {what}")
    checks += 1


def refused(kind, call):
    try:
        call()
    except kind as error:
        check(f"{error} has a code and a hint", error.code and error.hint)
        return error
    raise SystemExit(f"{kind.__name__} was expected")


def status_of(call):
    try:
        call()
    except EngineError as error:
        return error.status
    return 200


engine = UltraAdaptiveKVCacheEngine(url=url, token=token, timeout=60)
request = {"text": "The careful archivist of a very long river. " * 20, "max_length": 8, "temperature": 0}
first = engine.process_request_sync(request)
again = asyncio.run(engine.process_request(request))
check("an answer has its text", isinstance(first["result"], str))
check("nothing was cached at first", not first["cache_hit"] and first["metadata"]["cache"] == "none")
check("the same again is stored", again["cache_hit"] and again["metadata"]["cache"] == "response")
check("and says the same", again["result"] == first["result"])
batch = asyncio.run(engine.process_batch([request, {"text": ""}]))
check("a batch has an answer", batch[0]["answer"]["result"] == first["result"])
check("and a refusal", batch[1]["error"]["code"] == "field_invalid")

stats = engine.get_stats()
check("hits are counted", stats["cache_hits"] >= 2 and stats["cache_misses"] >= 1 and 0 < stats["hit_rate"] < 1)
check("the node is in order", engine.validate_configuration()["valid"])
other = UltraAdaptiveKVCacheEngine(KVCacheConfig(max_tokens=4096), url=url, token=token).validate_configuration()
check("a difference is a warning", other["valid"] and other["total_warnings"] == 1 and "4096" in other["warnings"][0])

error = refused(EngineError, lambda: engine.process_request_sync({"text": "a", "max_lenght": 5}))
check("a refusal names the field", (error.code, error.status, error.param) == ("field_unknown", 400, "max_lenght"))
check("and has the documented code, and the request's name", error.documented_code == "A002" and error.request_id)
stranger = UltraAdaptiveKVCacheEngine(url=url)
check("a token is asked for", refused(EngineError, stranger.get_stats).code == "token_missing")
check("saving needs admin_url", refused(EngineError, lambda: engine.persist("x")).code == "admin_url_missing")
check("so does loading", refused(EngineError, lambda: engine.load("x")).code == "admin_url_missing")
check("a service is cleared", engine.clear_cache()["service"] == "default")

listener = socket.create_server(("127.0.0.1", 0))
silent = f"http://127.0.0.1:{listener.getsockname()[1]}"
nobody = UltraAdaptiveKVCacheEngine(url=silent, timeout=0.2)
check("silence has an end", refused(EngineUnreachableError, nobody.get_stats).code == "timeout")
listener.close()
check("nor is nobody an answer", refused(EngineUnreachableError, nobody.get_stats).code == "unreachable")


class SendsAway(http.server.BaseHTTPRequestHandler):
    """Would have its callers take their token elsewhere."""

    def do_GET(self):
        self.send_response(302)
        self.send_header("location", "/elsewhere")
        self.end_headers()

    def log_message(self, *_):
        pass


with http.server.HTTPServer(("127.0.0.1", 0), SendsAway) as server:
    # It answers once: who follows waits in vain.
    threading.Thread(target=server.handle_request).start()
    sent_away = UltraAdaptiveKVCacheEngine(url=f"http://127.0.0.1:{server.server_port}", token=token, timeout=10)
    check("redirects are not followed", status_of(sent_away.get_stats) == 302)

with tempfile.TemporaryDirectory() as folder:
    file = pathlib.Path(folder, "kv_cache.yaml")
    for config in [
        KVCacheConfig(), KVCacheConfig(max_tokens=4096, max_memory_mb=512, cache_strategy=CacheStrategy.LFU, enable_persistence=True),
        KVCacheConfig(max_tokens=127), KVCacheConfig(max_memory_mb=99), KVCacheConfig(block_size=7), KVCacheConfig(quantization_bits=3),
        KVCacheConfig(compression_ratio=2.0), KVCacheConfig(prefetch_size=-1),
    ]:
        config.save(file)
        said = subprocess.run([ultrakv, "config", "check", "--config", file], capture_output=True, check=False)
        check(f"{config} is judged alike", (said.returncode == 0) == (not list(config.issues())))

print(f"{checks} checks held")
