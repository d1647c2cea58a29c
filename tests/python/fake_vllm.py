"""Stand-ins for the parts of vLLM and torch that the connector uses. tests/python/full runs the real ones."""

import copy
import enum
import json
import pickle
import sys
import time
from dataclasses import dataclass, field
from types import ModuleType
from types import SimpleNamespace as Object

import numpy as np
import vllm_calls
from harness import testbed

RECORDED, *STEPS = map(json.loads, vllm_calls.PATH.read_text().splitlines())
tensor_group = Object(rank_in_group=0, world_size=1)


class Complete(type):
    """A class that has whatever the check at start-up asks for, except the names in `lacks`."""

    lacks = ()

    def __getattr__(cls, name):
        if name in cls.lacks or name.startswith("__"):
            raise AttributeError(name)


class Scheduler:
    """Binds its connector, as vLLM does."""

    def __init__(self, engine):
        self.connector = engine.scheduler
        self.kv_cache_manager = engine.manager
        self.kv_event_publisher = None
        self.connector.bind_kv_cache_manager(engine.manager)

    def update_from_output(self, scheduler_output, output):
        self.connector.update_connector_output(output)
        if self.kv_event_publisher and (events := self.connector.take_events()):
            self.kv_event_publisher.publish(Object(ts=time.time(), events=events))
        return {0: Object(outputs=[Object(request_id=name, finished=True) for name in output.answered])}


class EngineCore(metaclass=Complete):
    output_queue = None

    def __init__(self, engine):
        self.workers = engine.runners
        self.scheduler = Scheduler(engine)

    def set_weight_version(self, weight_version):
        pass

    def _handle_client_request(self, request_type, request):
        pass

    def collective_rpc(self, method, args=()):
        return [getattr(worker, method)(*args) for worker in self.workers]


class KVConnectorBase_V1(metaclass=Complete):
    def __init__(self, vllm_config, role, kv_cache_config):
        self._vllm_config, self._kv_cache_config = vllm_config, kv_cache_config

    def bind_connector_metadata(self, metadata):
        self._metadata = pickle.loads(pickle.dumps(metadata))

    def _get_connector_metadata(self):
        return self._metadata


class Spec(Object):
    non_causal, prefix_cacheable, dcp_sharded = False, True, True
    head_size, head_size_v, dtype = 4, 4, "float32"
    kv_quant_mode, state_content_bytes, num_head_slots = 0, None, None

    def get_num_skipped_tokens(self, tokens):
        """In vLLM, a method of the group's manager."""
        return max(0, tokens - self.window + 1)


class FullAttentionSpec(Spec):
    pass


class SlidingWindowSpec(Spec):
    window = 8


class MambaSpec(Spec):
    window, mamba_cache_mode = 2, "align"


class CircularBufferSpec(Spec):
    prefix_cacheable = False


@dataclass
class Stats:
    data: dict


@dataclass
class TransferResults:
    finished_recving: set
    failed_recving: set = field(default_factory=set)


class Worker:
    """With `heads`, the model shows how many K/V heads all ranks have together."""

    def __init__(self, config, connector, tensors, heads):
        self.vllm_config, self.model_runner = config, Object(reload_weights=lambda weights_iterator=None: None)
        projection = Object(total_num_kv_heads=heads, num_kv_head_replicas=None, tp_size=tensor_group.world_size)
        self.modules = [Object(children=[projection, Object(layer_name=name)].copy) for name in tensors if heads]
        connector.register_kv_caches(tensors)

    def get_model(self):
        return Object(parameters=list, named_parameters=list, modules=self.modules.copy)

    get_draft_model = get_model


class KVCacheAccess(enum.IntFlag):
    IN_PROCESS, REGISTERS, EXPORTS_FD, EXPORTS_FABRIC, LEGACY_IPC = 0, 1, 2, 4, 8


CONNECTORS = "vllm.distributed.kv_transfer.kv_connector"
MODULES = {
    "torch": {"cpu": Object(_is_amx_tile_supported=bool), "backends": Object(cpu=Object(get_cpu_capability=str))},
    "vllm": {"__version__": RECORDED["vllm"]},
    "vllm.distributed": {
        "get_tp_group": lambda: tensor_group,
        "get_dcp_group": lambda: tensor_group,
        "get_pp_group": lambda: Object(rank_in_group=0, world_size=1),
    },
    "vllm.config.kv_transfer": {"KVCacheAccess": KVCacheAccess},
    "vllm.distributed.kv_events": {"MEDIUM_STORAGE": "STORAGE", "KVEventBatch": Object},
    f"{CONNECTORS}.factory": {"KVConnectorFactory": Object(register_connector=lambda *_: None)},
    f"{CONNECTORS}.utils": {"get_current_attn_backends": lambda c, _: [Object(get_name=lambda: c.backend)]},
    f"{CONNECTORS}.v1.base": {
        "KVConnectorBase_V1": KVConnectorBase_V1,
        "KVConnectorTransferResults": TransferResults,
        **dict.fromkeys(["SupportsHMA", "KVConnectorMetadata", "KVConnectorWorkerMetadata"], object),
    },
    f"{CONNECTORS}.v1.metrics": {"KVConnectorPromMetrics": object, "KVConnectorStats": Stats},
    "vllm.lora.utils": {"get_adapter_absolute_path": str},
    "vllm.platforms": {"current_platform": Object(is_rocm=lambda: False)},
    "vllm.v1.core.kv_cache_utils": {
        "generate_block_hash_extra_keys": lambda *_: (None, 0),
        "maybe_convert_block_hash": lambda key: int.from_bytes(key[-8:], "big"),
        "to_event_extra_keys": list,
    },
    "vllm.v1.engine.core": {"EngineCore": EngineCore},
    "vllm.v1.worker.worker_base": {"WorkerBase": Worker},
}
CHECKED = {
    "vllm.distributed.kv_events": "BlockRemoved BlockStored",
    "vllm.lora.request": "LoRARequest",
    "vllm.multimodal.inputs": "MultiModalFeatureSpec",
    "vllm.v1.core.block_pool": "BlockPool",
    "vllm.v1.core.kv_cache_manager": "KVCacheBlocks KVCacheManager",
    "vllm.v1.core.kv_cache_utils": "FreeKVCacheBlockQueue KVCacheBlock",
    "vllm.v1.core.sched.output": "CachedRequestData KVConnectorBlockState SchedulerOutput",
    "vllm.v1.core.single_type_kv_cache_manager": "SingleTypeKVCacheManager",
    "vllm.v1.engine": "EngineCoreOutput EngineCoreOutputs EngineCoreRequestType",
    "vllm.v1.engine.core": "EngineCoreProc",
    "vllm.v1.outputs": "KVConnectorOutput",
    "vllm.v1.request": "Request",
}
for name in MODULES | CHECKED:
    sys.modules[name] = ModuleType(name)
    vars(sys.modules[name]).update(MODULES.get(name, {}), **{it: Complete(it, (Object,), {}) for it in CHECKED.get(name, "").split()})


class Memory:
    """One worker's K/V tensors, with the recorded shape and strides."""

    def __init__(self, geometry, allocate=bytearray):
        self.geometry = geometry
        self.bytes = np.frombuffer(allocate(geometry["storage_bytes"]), np.uint8)
        self.tensors = {name: self.tensor(offset) for name, offset in geometry["offsets"].items()}

    def tensor(self, offset):
        return Object(
            shape=self.geometry["shape"],
            dtype="float32",
            device=Object(type="cpu"),
            stride=lambda: self.geometry["strides"],
            element_size=lambda: 4,
            data_ptr=lambda: self.bytes.ctypes.data + offset,
            untyped_storage=lambda: Object(data_ptr=lambda: self.bytes.ctypes.data),
        )

    def layers(self, page):
        start = page * self.geometry["strides"][0] * 4
        return [self.bytes[offset + start :][: self.geometry["page_bytes"]] for offset in self.geometry["offsets"].values()]

    def numbers(self):
        """Each layer as ``[pages][heads][tokens][numbers]``."""
        shape, strides = self.geometry["shape"], [4 * stride for stride in self.geometry["strides"]]
        return [np.ndarray(shape, np.uint32, self.bytes, offset, strides) for offset in self.geometry["offsets"].values()]

    def write(self, page, key):
        for layer, content in zip(self.layers(page), self.content(key), strict=True):
            layer[:] = content

    def holds(self, page, key):
        return all(map(np.array_equal, self.layers(page), self.content(key)))

    def content(self, key):
        pattern = np.frombuffer(testbed.payload(key, self.geometry["page_bytes"]), np.uint8)
        return [pattern ^ np.uint8(layer) for layer in range(len(self.tensors))]


class Pool:
    """Counts only the connector's references."""

    def __init__(self, count):
        self.blocks, self.free = [Object(block_id=number, ref_cnt=0, block_hash=None) for number in range(count)], count

    def get_num_free_blocks(self):
        return self.free

    def touch(self, blocks):
        for block in blocks:
            block.ref_cnt += 1

    def free_blocks(self, blocks):
        for block in blocks:
            assert block.ref_cnt > 0
            block.ref_cnt -= 1

    def evict_blocks(self, numbers):
        for number in numbers:
            self.blocks[number].block_hash = None

    def held(self):
        return [block.block_id for block in self.blocks if block.ref_cnt]


def config(url, ranks, options):
    extra = {"url": url, "timeout": 120, "lookup_timeout": 120, "load_margin": 3600} | options
    return Object(
        backend="CPU_ATTN",
        instance_id=str(time.time_ns()),
        kv_transfer_config=Object(
            kv_connector_extra_config=extra, kv_load_failure_policy="fail", is_kv_consumer=True, is_kv_producer=True, engine_id="engine"
        ),
        model_config=Object(
            model=__file__,
            model_weights="",
            served_model_name="org/model",
            revision=None,
            hf_config=Object(to_json_string=lambda: "{}"),
            dtype="float32",
            quantization=None,
            multimodal_config=None,
        ),
        cache_config=Object(cache_dtype="auto", kv_cache_layout="LBHNC", enable_prefix_caching=True),
        parallel_config=Object(decode_context_parallel_size=1, prefill_context_parallel_size=1, world_size=ranks, enable_eplb=False),
        load_config=Object(load_format="auto", download_dir=None),
        scheduler_config=Object(max_num_batched_tokens=128, enable_chunked_prefill=True),
        device_config=Object(device_type="cpu"),
        speculative_config=None,
    )


class Engine:
    """A scheduler's connector and those of its workers, started in vLLM's order. There is a cache group for each of `specs`."""

    def __init__(
        self, url, geometry, ranks=1, replicas=1, change=None, specs=(FullAttentionSpec,), allocate=bytearray, heads=None, **options
    ):
        from ultrakv.vllm import UltraKVConnector

        self.config, self.block_tokens, self.pool = config(url, ranks, options), geometry["block_tokens"], Pool(geometry["pages"])
        if change:
            change(self.config)
        own_heads = heads and geometry["shape"][1]
        fields = {"num_kv_heads": own_heads, "max_tp_shards": ranks // replicas if replicas > 1 else None}
        specs = [spec(page_size_bytes=geometry["page_bytes"], block_size=self.block_tokens, **fields) for spec in specs]
        group = {"layer_names": list(geometry["offsets"]), "host_resident": False, "enable_kv_transfer": True}
        cache_config = Object(
            kv_cache_groups=[Object(kv_cache_spec=spec, **group) for spec in specs],
            num_blocks=geometry["pages"],
            hash_block_size=self.block_tokens * self.config.parallel_config.decode_context_parallel_size,
            prefix_cache_retention_interval=0,
        )
        self.memories = [Memory(geometry, allocate) for _ in range(ranks)]
        self.workers, self.runners = [UltraKVConnector(self.config, "worker", cache_config) for _ in range(ranks)], []
        for rank, worker in enumerate(self.workers):
            tensor_group.rank_in_group, tensor_group.world_size = rank, ranks
            self.runners.append(Worker(self.config, worker, self.memories[rank].tensors, heads))
        self.manager = Object(
            block_pool=self.pool,
            coordinator=Object(single_type_managers=specs, enable_partial_hash_hits=False),
            kv_cache_config=cache_config,
            enable_kv_cache_events=False,
            kv_cache_event_metadata=[("full_attention", None)] * len(specs),
            allocate_slots=lambda request: None if request.lacks_pages else [],
            reset_prefix_cache=lambda: not self.pool.held(),
        )
        self.scheduler = UltraKVConnector(self.config, "scheduler", cache_config)
        self.core = EngineCore(self)
        # The requests whose responses have left the engine.
        self.responses = []

    def publish_events(self, publisher):
        self.manager.enable_kv_cache_events = True
        self.core.scheduler.kv_event_publisher = publisher
        self.scheduler._scheduler.events.publisher = publisher

    def step(self, scheduled=None, call=vllm_calls.settled, answered=(), **options):
        """Runs a step in which the model finishes `answered`, and the idle ones that start its saves.

        Returns the pages and the requests that failed to load.
        """
        self.metadata, failed = self._one_step(scheduler_output(scheduled or {}, **options), call, answered)
        if self.scheduler._scheduler.saves.waiting:
            failed |= self._one_step(scheduler_output({}), call, ())[1]
        if self.scheduler._scheduler.saves.waiting and len(self.workers) > 1:
            failed |= self._one_step(scheduler_output({}), call, ())[1]
        return failed

    def _one_step(self, output, call, answered):
        metadata = self.scheduler.build_connector_meta(output)
        failed, finished, report = set(), set(), None
        for worker in self.workers:
            worker.bind_connector_metadata(metadata)
            worker.start_load_kv(None)
            worker.wait_for_save()
        for worker in self.workers:
            results = call(worker, "get_transfer_results", set())
            finished |= results.finished_recving
            failed |= worker.get_block_ids_with_load_errors() | results.failed_recving
            own = worker.build_connector_worker_meta()
            report = report.aggregate(own) if report else own
        result = Object(kv_connector_worker_meta=report, finished_recving=finished, answered=answered)
        self.responses += [it.request_id for it in self.core.scheduler.update_from_output(output, result)[0].outputs]
        return metadata, failed

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for connector in (self.scheduler, *self.workers):
            connector.shutdown()


def request(name, keys, tokens=0, **fields):
    counts = {"num_tokens": tokens, "num_prompt_tokens": tokens, "num_computed_tokens": 0, "num_preemptions": 0, "max_tokens": 16}
    unset = dict.fromkeys(["skip_reading_prefix_cache", "mm_features", "lora_request", "kv_transfer_params", "lacks_pages"])
    arrival = {"arrival_time": time.time()}
    return Request(request_id=name, block_hashes=keys, shared_prefix_boundary=0, priority=0, **arrival | counts | unset | fields)


class Request(Object):
    def __copy__(self):
        return Request(**vars(self) | {"original": self})

    def update_block_hashes(self):
        self.block_hashes = copy.copy(self.original.block_hashes)


def blocks(*tables):
    return Object(get_block_ids=lambda: tables)


def scheduler_output(scheduled, new_pages=(), states=None, has_sync_kv_loads=False):
    """`scheduled` maps request ids to their scheduled tokens and the pages of each group."""
    new_pages = dict(new_pages)
    return Object(
        num_scheduled_tokens={name: tokens for name, (tokens, *_) in scheduled.items()},
        scheduled_cached_reqs=Object(req_ids=list(new_pages), new_block_ids=list(new_pages.values())),
        kv_connector_block_state=Object(get_block_ids=lambda name: scheduled[name][1:], boundary_state_offloads=states or {}),
        has_sync_kv_loads=has_sync_kv_loads,
        kv_cache_block_copies=None,
    )
