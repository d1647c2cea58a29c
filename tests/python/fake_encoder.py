"""Stand-ins for the parts of vLLM and torch that the encoder connector uses. tests/python/full runs the real ones."""

import dataclasses
import enum
import hashlib
import itertools
import pickle
import sys
import time
from collections import Counter
from types import ModuleType
from types import SimpleNamespace as Object

import fake_vllm
import numpy as np
from fake_vllm import Complete

COLUMNS = 8
STEP_TOKENS = 4096
processor_config = {}


class Tensor:
    device, is_sparse, is_cuda = Object(type="cpu"), False, False

    def __init__(self, array):
        self.array, self.shape, self.ndim, self.nbytes = array, array.shape, array.ndim, array.nbytes
        self.dtype = f"torch.{array.dtype}"

    def view(self, *how):
        return Tensor(self.array.view(*how) if isinstance(how[0], type) else self.array.reshape(how))

    def to(self, *_, **__):
        return Tensor(self.array.copy())

    def numel(self):
        return self.array.size

    def numpy(self):
        return self.array

    def detach(self):
        return self

    contiguous = detach


class Role(enum.Enum):
    SCHEDULER, WORKER = 0, 1


@dataclasses.dataclass(frozen=True)
class PlaceholderRange:
    offset: int
    length: int

    def get_num_embeds(self):
        return self.length


class ECConnectorBase(metaclass=Complete):
    def __init__(self, vllm_config, role):
        self.role, self.is_consumer = role, vllm_config.ec_transfer_config.is_ec_consumer

    def _get_connector_metadata(self):
        return self.metadata


EC = "vllm.distributed.ec_transfer.ec_connector"
MODULES = {
    "torch": {
        "Tensor": Tensor,
        "from_numpy": Tensor,
        "tensor": lambda number, dtype: Tensor(np.array(number, dtype)),
        **{name: getattr(np, name) for name in ("uint8", "float32", "float64")},
    },
    f"{EC}.base": {
        "ECConnectorBase": ECConnectorBase,
        "ECConnectorRole": Role,
        **dict.fromkeys(["ECConnectorMetadata", "ECConnectorWorkerMetadata"], object),
    },
    f"{EC}.metrics": {"ECConnectorPromMetrics": object, "ECConnectorStats": fake_vllm.Stats},
    f"{EC}.utils": {"PlaceholderMetadataResolver": lambda _: Object(fields_for=lambda _: {"grid"})},
    "vllm.multimodal.inputs": {"PlaceholderRange": PlaceholderRange},
    "vllm.transformers_utils.processor": {"get_processor_config": lambda model, revision: processor_config},
    "vllm.utils.torch_utils": {"async_tensor_h2d": lambda tensor, device: tensor},
    "vllm.v1.core.encoder_cache_manager": {"EncoderCacheManager": Complete("EncoderCacheManager", (), {})},
    "vllm.v1.outputs": {"ECConnectorOutput": Complete("ECConnectorOutput", (), {})},
}
for name, members in MODULES.items():
    vars(sys.modules.setdefault(name, ModuleType(name))).update(members)

_numbers = itertools.count()


def picture(seed, rows=100, identifier=None, modality="image", **fields):
    pixels = Tensor(np.random.default_rng(seed).random((rows, 16), np.float32))
    data = {name: Object(data=value) for name, value in ({"pixels": pixels} | fields).items()}
    position = Object(offset=0, length=rows, get_num_embeds=lambda: rows)
    return Object(identifier=identifier or f"hash-{seed}", modality=modality, mm_position=position, data=data)


def request(*features, **fields):
    """Its features follow each other."""
    offset = 0
    for feature in features:
        feature.mm_position.offset = offset
        offset += feature.mm_position.length
    fields = {"arrival_time": time.time(), "cache_salt": None, "mm_features": list(features)} | fields
    return fake_vllm.request(str(next(_numbers)), [], offset + 1, **fields)


def encode(feature, weights):
    """The item of a feature."""
    seed = hashlib.sha256(feature.data["pixels"].data.array.tobytes() + weights.encode()).digest()
    return np.random.default_rng(list(seed)).random((feature.mm_position.length, COLUMNS), np.float32)


def config(url, role, options):
    config = fake_vllm.config(url, 1, {})
    extra = {"url": url, "timeout": 120, "lookup_timeout": 120} | options
    roles = {"is_ec_producer": role != "ec_consumer", "is_ec_consumer": role != "ec_producer"}
    config.ec_transfer_config = Object(ec_connector_extra_config=extra, ec_buffer_size=1e9, **roles)
    unset = ["mm_processor_kwargs", "video_pruning_rate", "mm_device_do_normalize", "mm_encoder_attn_dtype", "mm_encoder_fp8_scale_path"]
    vars(config.model_config).update(multimodal_config=Object(**dict.fromkeys(unset)), is_encoder_decoder=False, model_impl="auto")
    config.model_config.hf_image_processor_config = {}
    config.model_config.runner_type = "generate"
    vars(config).update(kv_transfer_config=None, lora_config=None, is_mm_encoder_only=role == "ec_producer")
    config.parallel_config.distributed_executor_backend = "mp"
    config.parallel_config.pipeline_parallel_size = 1
    config.scheduler_config.max_num_batched_tokens = STEP_TOKENS
    return config


def new_connector(config, role):
    from ultrakv.vllm import UltraKVEncoderConnector

    return UltraKVEncoderConnector(config, role)


class Worker(fake_vllm.Worker):
    device = "cpu"

    def __init__(self, config):
        self.vllm_config, self.modules, self.cache, self.weights = config, [], {}, ""
        self.model_runner = Object(reload_weights=lambda weights_iterator=None: None)
        self.connector = new_connector(config, Role.WORKER)
        self.connector.start_worker_services()

    def update_weights(self, weights):
        self.weights = weights

    def execute_model(self, pickled, features):
        connector, roles = self.connector, self.vllm_config.ec_transfer_config
        connector.metadata = pickle.loads(pickled)
        if roles.is_ec_producer:
            connector.start_save_caches(encoder_cache=self.cache)
        if roles.is_ec_consumer:
            connector.start_load_caches(self.cache)
        for feature in features:
            self.cache[feature.identifier] = Tensor(encode(feature, self.weights))
            connector.save_caches(encoder_cache=self.cache, mm_hash=feature.identifier)
        connector.get_finished(set())
        return connector.build_connector_worker_meta()


class Scheduler:
    def __init__(self, config):
        self.encoder_cache_manager = Object(cached={})
        self.reset_prefix_cache = lambda: True
        self.ec_connector = None
        self.ec_connector = new_connector(config, Role.SCHEDULER)


class Call:
    """As the future of vLLM's executor, it is done once a later call has returned. A wait for it drains the engine's steps."""

    def __init__(self, engine, responses):
        self._engine = engine
        self._responses = responses

    def done(self):
        return self not in self._engine.unread

    def result(self):
        assert self._engine.config.parallel_config.distributed_executor_backend != "ray", "the first Ray executor expects a step's output"
        if not self.done():
            self._engine.calls["waits"] += 1
            self._engine.unread.clear()
        return self._responses


class Engine(fake_vllm.EngineCore):
    """Schedules each prompt in one step, and calls the connectors as model runner V1 does."""

    def __init__(self, url, role="ec_both", ranks=1, change=None, **options):
        self.config, self.workers, self.calls, self.counts, self.encoded = config(url, role, options), [], Counter(), Counter(), 0
        if change:
            change(self.config)
        for rank in range(ranks):
            fake_vllm.tensor_group.rank_in_group = rank
            self.workers.append(Worker(self.config))
        fake_vllm.tensor_group.rank_in_group = 0
        self.unread = []
        self.model_executor = Object(collective_rpc=self._call_workers)
        self.scheduler = Scheduler(self.config)
        self.connector, self.local = self.scheduler.ec_connector, self.scheduler.encoder_cache_manager.cached

    def _call_workers(self, method, args=(), non_block=False):
        self.calls[method] += 1
        responses = [getattr(worker, method)(*args) for worker in self.workers]
        if non_block:
            self.unread.append(Call(self, responses))
            return self.unread[-1]
        self.unread.clear()
        return responses

    def collective_rpc(self, method, args=()):
        return self.model_executor.collective_rpc(method, args)

    def discards_reports(self):
        config = self.config
        samples = config.parallel_config.pipeline_parallel_size == 1 and config.model_config.runner_type == "generate"
        return not getattr(config, "use_v2_model_runner", True) and (config.is_mm_encoder_only or not samples)

    def is_ready(self, request):
        return not request.mm_features or self.connector.ensure_cache_available(request, request.num_computed_tokens)

    def await_ready(self, request):
        """Runs empty steps until the request could be scheduled."""
        while not self.is_ready(request):
            self.execute({})

    def allocate(self, request):
        """Returns the indices of the features to encode."""
        indices = []
        for index, feature in enumerate(request.mm_features):
            is_computed = feature.mm_position.offset + feature.mm_position.length <= request.num_computed_tokens
            if not is_computed and feature.identifier not in self.local:
                indices += [] if self.connector.has_cache_item(feature.identifier) else [index]
                self.local[feature.identifier] = set()
                self.connector.update_state_after_alloc(request, index)
        return indices

    def execute(self, scheduled):
        """`scheduled` has each request, and the indices of its features to encode, by its id."""
        inputs = {name: indices for name, (_, indices) in scheduled.items()}
        output = Object(num_scheduled_tokens=dict.fromkeys(scheduled, 1), scheduled_encoder_inputs=inputs)
        step = self.connector.build_connector_meta(output)
        features = [request.mm_features[index] for request, indices in scheduled.values() for index in indices]
        self.encoded += len(features)
        for report in self.collective_rpc("execute_model", (pickle.dumps(step), features)) if scheduled else ():
            if not self.discards_reports():
                self.connector.update_connector_output(Object(ec_connector_worker_meta=report))
        self.counts.update(getattr(self.connector.get_ec_connector_stats(), "data", {}))

    def serve(self, *requests, is_checked=True):
        """Returns how many items it encoded. Every rank must then have what it would compute itself."""
        before, waiting = self.encoded, list(requests)
        while waiting:
            scheduled = {it.request_id: (it, self.allocate(it)) for it in waiting if self.is_ready(it)}
            self.execute(scheduled)
            for request, _ in scheduled.values():
                for worker, feature in itertools.product(self.workers, request.mm_features if is_checked else ()):
                    assert np.array_equal(worker.cache[feature.identifier].array, encode(feature, worker.weights))
                self.connector.request_finished(request)
            waiting = [it for it in waiting if it.request_id not in scheduled]
        return self.encoded - before

    def count(self, name):
        """After a step, in which the workers report."""
        self.serve(request())
        return self.counts[f"encoder_{name}"]

    def reset(self):
        self.local.clear()
        for worker in self.workers:
            worker.cache.clear()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        """Returns when the saves have ended."""
        for connector in (self.connector, *(worker.connector for worker in self.workers)):
            connector.shutdown()
