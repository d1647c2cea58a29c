"""A tensor-parallel rank. It calls vLLM's connector hooks as the GPU model runner and the worker's loop do."""

import time
from collections import deque
from collections.abc import Callable
from types import SimpleNamespace
from typing import NamedTuple

from vllm.distributed import parallel_state
from vllm.distributed.kv_transfer import kv_transfer_state
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.utils import extensible_tensor, vmm_driver
from vllm.v1.outputs import ModelRunnerOutput
from vllm.v1.worker import extensible_kv_cache
from vllm.v1.worker.gpu.kv_connector import ActiveKVConnector, KVConnector
from vllm.v1.worker.utils import allocate_kv_cache

from . import stand_ins
from .contents import Contents
from .engine import MOONCAKE, ULTRAKV
from .gpu import Gpu
from .meter import Meter
from .streams import Event


class Launched(NamedTuple):
    output: ModelRunnerOutput
    end: Event
    # With polling, adds the transfers that have ended to the output.
    take_transfers: Callable | None


class Rank(stand_ins.Worker):
    def __init__(self, setup, config, cache_config, number, clock, meter):
        super().__init__(setup, config)
        self._clock = clock
        self._meter = meter
        self._launched = deque()
        # A single rank shares the scheduler's thread, so vLLM polls only when it takes a step's output.
        self._polls_while_waiting = setup.ranks > 1 and not clock.is_lockstep
        self._gpu = Gpu(setup.first_gpu + number, setup.cache, clock, meter)
        layout = config.cache_config.get_resolved_kv_cache_layout()
        if config.cache_config.enable_extensible_kv_cache:
            tensors = self._allocate_extensible(cache_config, layout)
        else:
            tensors = allocate_kv_cache(cache_config, self._gpu.device, layout, allocate=self._gpu.allocate)
        arrays = {name: self._gpu.stored_bytes(tensors[name]) for name in setup.layers}
        self._contents = Contents(setup, arrays, cache_config.kv_cache_groups, number, meter)
        config.parallel_config.rank = number
        parallel_state._TP = SimpleNamespace(rank_in_group=number, world_size=setup.ranks)
        parallel_state._DCP = SimpleNamespace(rank_in_group=number % setup.context_ranks, world_size=setup.context_ranks)
        parallel_state._PP = parallel_state._PCP = SimpleNamespace(rank_in_group=0, world_size=1)
        # Those of background threads that are in no pool.
        self._queues = []
        if setup.connector in (ULTRAKV, MOONCAKE):
            connector = KVConnectorFactory.create_connector(config, KVConnectorRole.WORKER, cache_config)
            kv_transfer_state._KV_CONNECTOR_AGENT = connector
            self._hooks = ActiveKVConnector(config, cache_config, tensors, output_copy_stream=None)
            meter.watch(connector, "worker_hooks_cpu")
            if setup.connector == MOONCAKE:
                service = connector.connector_worker.store_service
                self._queues = [service.save_queue, service.load_queue]
        else:
            self._hooks = stand_ins.INSTANT_WORKERS[setup.connector]() if setup.connector else KVConnector()

    def _allocate_extensible(self, cache_config, layout):
        """The steps of vLLM's worker, from its start to `extend_kv_cache`."""
        device = self._gpu.device
        is_registered = extensible_kv_cache.registers_kv_cache_memory(self.vllm_config)
        handle_types = extensible_kv_cache.kv_cache_export_handle_types(self.vllm_config)
        granule = extensible_tensor.granule_size(device.index)
        padded = extensible_kv_cache.pad_kv_cache_segments(cache_config, layout, granule, registers_memory=is_registered)
        cache = extensible_kv_cache.ExtensibleKVCache(padded, device, layout, handle_types)
        self.model_runner.extensible_kv_cache = cache
        cache.allocate(cache.size)
        cache.commit(padded.num_blocks, defragment=is_registered, shrink=True)
        return cache.committed_views(padded, layout)

    def launch(self, step, seconds, sequences):
        end = Event(self._gpu, blocking=True)
        self._hooks.handle_preemptions(step)
        if not step.total_num_scheduled_tokens:
            self._launched.append(Launched(self._hooks.no_forward(step), end, None))
            return
        self._hooks.pre_forward(step)
        copies = step.kv_cache_block_copies if sequences else None
        self._gpu.model_stream.enqueue(lambda: self._contents.forward(sequences, copies or ()), seconds * self._clock.stretch)
        self._hooks.finish_forward()
        end.record()
        take_transfers = self._hooks.transfer_results_taker()
        output = ModelRunnerOutput([], kv_connector_output=self._hooks.post_forward(step.finished_req_ids))
        self._launched.append(Launched(output, end, take_transfers))

    def settle(self):
        """Waits for the background work, and returns when the oldest step ends."""
        self._clock.settle()
        for queue in self._queues:
            queue.join()
        return self._launched[0].end.due

    def collect(self):
        """Waits for the oldest step, and returns the connector's output."""
        output, end, take_transfers = self._launched.popleft()
        self.poll_until(end.query)
        end.synchronize()
        if take_transfers:
            take_transfers(output)
        return output.kv_connector_output

    def poll_until(self, condition):
        """Polls for finished transfers, for as long as vLLM would."""
        while self._polls_while_waiting and not condition() and (due := self._hooks.next_poll_time()) is not None:
            time.sleep(max(due - time.monotonic(), 0))
            self._hooks.poll()

    def counts(self):
        return self._meter.read()

    def shutdown(self):
        kv_transfer_state.ensure_kv_transfer_shutdown()


def report_mapping(pipe, setup, config, clock):
    """Sends why the driver cannot back an extensible cache, or `None`."""
    Gpu(setup.first_gpu, setup.cache, clock, Meter())
    pipe.send(vmm_driver.vmm_unavailable_reason(extensible_kv_cache.kv_cache_export_handle_types(config)))


def serve(pipe, *arguments):
    """The loop of a rank that has a process of its own."""
    rank = Rank(*arguments, Meter())
    while True:
        rank.poll_until(pipe.poll)
        call, wants_reply = pipe.recv()
        result = call(rank)
        if wants_reply:
            pipe.send(result)
