"""An engine that stores a chain, and is killed right after it has sent its next request: dying_engine.py URL load|store."""

import os
import signal
import sys

import gpulib
from ultrakv import Client, _stream

url, operation = sys.argv[1:]
client, memory = Client(url, timeout=120, response_timeout=60), gpulib.Memory()
cache, gpu, keys = client.namespace(f"dying/{operation}"), memory.export(client), [b"a", b"b", b"c", b"d"]
memory.fill(keys)
print(cache.store_pages(keys[:2], gpu, [0, 1]), flush=True)
sys.stdin.readline()
_stream.Stream.read_frame = lambda _: os.kill(os.getpid(), signal.SIGKILL)
if operation == "load":
    cache.load_pages(keys, gpu, [4, 5])
else:
    cache.store_pages(keys, gpu, [2, 3], 2)
