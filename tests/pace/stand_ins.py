"""What the connector inspects or wraps of vLLM's model, runner and worker, and the worker's half of the peer."""

from types import SimpleNamespace

import torch
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.common import OffloadingWorkerMetadata
from vllm.model_executor.layers.attention_layer_base import AttentionLayerBase
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
from vllm.v1.simple_kv_offload.metadata import SimpleCPUOffloadWorkerMetadata
from vllm.v1.worker.gpu.kv_connector import KVConnector
from vllm.v1.worker.worker_base import WorkerBase

from .engine import OFFLOAD, SIMPLE_OFFLOAD
from .models import State


def _change_weights(*_arguments, **_options):
    """The stand-in has none, but the connector must find every method that could change them."""


@AttentionLayerBase.register
class Attention(torch.nn.Module):
    def __init__(self, name, backend):
        super().__init__()
        self.layer_name = name
        self._backend = backend

    def get_attn_backend(self):
        return SimpleNamespace(get_name=lambda: self._backend, full_cls_name=lambda: (__name__, self._backend))


class Projection(torch.nn.Module):
    def __init__(self, heads, ranks):
        super().__init__()
        self.total_num_kv_heads = heads
        self.num_kv_head_replicas = max(1, ranks // heads)
        self.tp_size = ranks


class Decoder(torch.nn.ModuleList):
    load_weights = _change_weights


class Worker(WorkerBase):
    load_model = reload_weights = reset_weights = _change_weights
    start_weight_update = start_draft_weight_update = update_weights = finish_weight_update = _change_weights
    sleep = wake_up = discard = _change_weights

    def __init__(self, setup, config):
        self.vllm_config = config
        self.model_runner = SimpleNamespace(reload_weights=_change_weights)
        self._model = Decoder()
        for name, layer in setup.layers.items():
            is_state = isinstance(layer, State)
            attention = Attention(name, "GDN_ATTN" if is_state else setup.model.backend)
            config.compilation_config.static_forward_context[name] = attention
            projections = [Projection(layer.heads, setup.ranks)] if not is_state and layer.heads else []
            self._model.append(torch.nn.ModuleList([*projections, attention]))

    def get_model(self):
        return self._model

    def get_draft_model(self):
        return None


class InstantSimpleOffload(KVConnector):
    """Reports each copy of `SimpleCPUOffloadConnector` as done in the step that asks for it."""

    def pre_forward(self, scheduler_output):
        self._copies = scheduler_output.kv_connector_metadata

    def post_forward(self, finished_req_ids):
        copies = self._copies
        output = KVConnectorOutput(finished_recving=set(copies.load_event_to_reqs.get(copies.load_event, [])))
        if copies.store_gpu_blocks:
            output.kv_connector_worker_meta = SimpleCPUOffloadWorkerMetadata({copies.store_event: 1})
        return output

    def no_forward(self, scheduler_output):
        self.pre_forward(scheduler_output)
        return ModelRunnerOutput([], kv_connector_output=self.post_forward(set()))


class InstantOffload(InstantSimpleOffload):
    """The same for `OffloadingConnector`."""

    def post_forward(self, finished_req_ids):
        copies = self._copies
        output = KVConnectorOutput(finished_recving={job.req_id for job in copies.load_jobs.values() if not job.sync})
        output.kv_connector_worker_meta = OffloadingWorkerMetadata(dict.fromkeys(copies.load_jobs | copies.store_jobs, 1))
        return output


INSTANT_WORKERS = {SIMPLE_OFFLOAD: InstantSimpleOffload, OFFLOAD: InstantOffload}
