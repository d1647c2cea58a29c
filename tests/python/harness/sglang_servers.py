"""SGLang's real server on a CPU, with a small Llama and a storage backend. Needs tests/python/full/sglang.txt."""

import contextlib
import json
import random
import sys
import time
import urllib.request
from typing import NamedTuple

from harness import common, nodes, testbed, vllm_servers

FULL = common.ROOT / "tests" / "python" / "full"
MODEL = "small"
PAGE_TOKENS = 64
# On shared cores, no hit may depend on a time limit.
PATIENT = {"prefetch_timeout_base": 60}
FILES = ("file", PATIENT)


class Answer(NamedTuple):
    tokens: list[int]
    # Of the prompt's tokens: those that were not computed, and those among them that the backend supplied.
    cached: int
    loaded: int


def ultrakv(node):
    """The backend as docs/engines.md selects it."""
    options = {"backend_name": "ultrakv", "module_path": "ultrakv.sglang", "class_name": "UltraKVStorage", "interface_v1": 1}
    options |= {"hicache_storage_pass_prefix_keys": True, "url": testbed.url(node), "lookup_timeout": 60, "timeout": 60}
    return "dynamic", options | PATIENT


def tokens(seed, count):
    return random.Random(str(seed)).choices(range(3, 600), k=count)


class Server:
    def __init__(self, port):
        self.address = f"127.0.0.1:{port}"

    def generate(self, prompt, **fields):
        sampling = {"temperature": 0, "ignore_eos": True, "max_new_tokens": 8}
        status, body = common.post(self.address, "/generate", {"input_ids": prompt, "sampling_params": sampling} | fields)
        assert status == 200, body
        usage = body["meta_info"]
        return Answer(body["output_ids"], usage["cached_tokens"], (usage["cached_tokens_details"] or {}).get("storage", 0))

    def forget(self):
        """Empties SGLang's own caches. It first waits for its writes to the backend."""
        urllib.request.urlopen(f"http://{self.address}/flush_cache?timeout=100", b"", timeout=120).close()


@contextlib.contextmanager
def serve(folder, model, backend, ranks=1, more_flags=""):
    """Yields a `Server`. Its log, and the pages of the backend `FILES`, are in `folder`."""
    # The backend distrusts files that are newer than its process, whose start it knows only to a second.
    written_at = max(path.stat().st_ctime for path in model.iterdir())
    testbed.wait_until(lambda: time.time() > written_at + 2, "the model's files to age")
    (port,) = nodes.free_ports(1)
    name, options = backend
    flags = f"--host 127.0.0.1 --port {port} --served-model-name {MODEL} --tp-size {ranks} --dtype float32 --page-size {PAGE_TOKENS}"
    flags += " --skip-tokenizer-init --skip-server-warmup --sleep-on-idle --mem-fraction-static 0.9 --max-running-requests 8"
    flags += f" --max-total-tokens 8192 --enable-hierarchical-cache --hicache-ratio 2 --hicache-storage-backend {name} {more_flags}"
    command = ["env", "HF_HUB_OFFLINE=1", "SGLANG_HOST_IP=127.0.0.1", f"SGLANG_HICACHE_FILE_BACKEND_STORAGE_DIR={folder}/pages"]
    command += [sys.executable, FULL / "sglang_on_cpu.py", "--model-path", model, *flags.split()]
    command += ["--hicache-storage-backend-extra-config", json.dumps(options)]
    with vllm_servers.server(folder, "sglang", command, port) as process:
        if backend != FILES:
            log = folder / "sglang.log"
            testbed.wait_until(lambda: log.read_text().count("identifies the weights") >= ranks, "the digest of the weights")
        yield Server(port)
        process.kill()
