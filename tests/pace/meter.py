"""The counts and CPU times of one process of an engine."""

import functools
import inspect
import threading
import time
from collections import Counter

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, SupportsHMA


class Meter:
    def __init__(self):
        self._lock = threading.Lock()
        self._counts = Counter()
        self._connectors = []
        self._is_in_hook = False

    def add(self, **counts):
        with self._lock:
            self._counts.update(counts)

    def add_statistics(self, statistics):
        self.add(**{name: value for name, value in statistics.items() if isinstance(value, int | float)})

    def watch(self, connector, name):
        """Counts the CPU time of the connector's hooks under `name`."""
        self._connectors.append(connector)
        for hook, member in (vars(KVConnectorBase_V1) | vars(SupportsHMA)).items():
            if inspect.isfunction(member) and not hook.startswith("_"):
                setattr(connector, hook, functools.partial(self._time, name, getattr(connector, hook)))

    def _time(self, name, hook, *arguments, **options):
        if self._is_in_hook:
            return hook(*arguments, **options)
        self._is_in_hook = True
        began = time.thread_time()
        try:
            return hook(*arguments, **options)
        finally:
            self._counts[name] += time.thread_time() - began
            self._is_in_hook = False

    def read(self):
        """Call it on the main thread. All other threads are the connector's."""
        # vLLM would collect these only in its next step.
        for connector in self._connectors:
            if statistics := connector.get_kv_connector_stats():
                self.add_statistics(statistics.data)
        with self._lock:
            counts = self._counts.copy()
        counts["engine_cpu"] = time.process_time()
        counts["threads_cpu"] = counts["engine_cpu"] - time.thread_time()
        counts["connector_cpu"] = counts["scheduler_hooks_cpu"] + counts["worker_hooks_cpu"] + counts["threads_cpu"]
        return counts
