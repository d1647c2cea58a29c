"""A store with Mooncake's rules of eviction, for vLLM's `MooncakeStoreConnector`. It keeps sizes, and no bytes.

Mooncake itself cannot run here: its leases follow real time, and it cannot read the test driver's memory.
"""

import heapq
import json
import math
import os
import sys
import threading
from collections import Counter
from multiprocessing.managers import BaseManager
from types import SimpleNamespace

# The defaults of mooncake_master 0.3.15.
LEASE_SECONDS = 10
HIGH_WATERMARK = 0.9
EVICTION_SHARE = 0.05

_NO_SPACE = -200
_NOT_FOUND = -704


class Store:
    """A lookup or a read renews an object's lease. Above the watermark, the objects whose leases ended first are evicted."""

    def __init__(self, capacity):
        self._capacity = capacity
        self._lock = threading.Lock()
        self._now = 0.0
        self._used = 0
        self._sizes = {}
        self._lease_ends = {}
        self._moved = Counter()

    def advance(self, seconds):
        self._now += seconds

    def moved_bytes(self):
        return self._moved

    def probe(self, keys):
        return [int(key in self._sizes) for key in keys]

    def lease(self, keys):
        with self._lock:
            self._lease_ends.update((key, self._now + LEASE_SECONDS) for key in keys if key in self._sizes)
            return self.probe(keys)

    def get(self, keys):
        self.lease(keys)
        with self._lock:
            results = [self._sizes.get(key, _NOT_FOUND) for key in keys]
            self._moved["load"] += sum(size for size in results if size > 0)
        return results

    def put(self, keys, sizes):
        with self._lock:
            return [self._put(key, size) for key, size in zip(keys, sizes, strict=True)]

    def _put(self, key, size):
        if key in self._sizes:
            return 0
        if self._used + size > self._capacity:
            return _NO_SPACE
        self._sizes[key] = size
        self._lease_ends[key] = self._now
        self._used += size
        self._moved["store"] += size
        if self._used > HIGH_WATERMARK * self._capacity:
            self._evict()
        return 0

    def _evict(self):
        share = self._used / self._capacity - HIGH_WATERMARK + EVICTION_SHARE
        for key in heapq.nsmallest(math.ceil(share * len(self._sizes)), self._lease_ends, self._lease_ends.get):
            if self._lease_ends[key] < self._now:
                self._used -= self._sizes.pop(key)
                del self._lease_ends[key]


class Master(BaseManager):
    """Keeps a `Store` in a process of its own."""


Master.register("Store", Store)


class _Client:
    """The methods of `MooncakeDistributedStore` that vLLM calls."""

    def __init__(self, store):
        self._store = store
        self.batch_is_exist = store.lease
        self.batch_probe_key = store.probe

    def _succeed(self, *_arguments, **_options):
        return 0

    setup = register_buffer = unregister_buffer = close = _succeed

    def batch_put_from_multi_buffers(self, keys, _addresses, sizes, _replication):
        return self._store.put(keys, [sum(pieces) for pieces in sizes])

    def batch_get_into_multi_buffers(self, keys, _addresses, _sizes):
        return self._store.get(keys)


def install(store, folder, is_selective):
    """Makes vLLM's connector use `store`, in this process and those that it forks."""
    path = folder / "mooncake.json"
    path.write_text(json.dumps({"protocol": "tcp", "metadata_server": "P2PHANDSHAKE", "master_server_address": "127.0.0.1:1"}))
    os.environ["MOONCAKE_CONFIG_PATH"] = str(path)
    os.environ["VLLM_RPC_BASE_PATH"] = str(folder)
    os.environ["VLLM_MOONCAKE_STORE_SELECTIVE_LEASE"] = str(int(is_selective))
    sys.modules["mooncake.store"] = SimpleNamespace(MooncakeDistributedStore=lambda: _Client(store), ReplicateConfig=SimpleNamespace)
