"""Stand-ins for what the connector uses of vLLM and torch. tests/python/full runs the real ones."""

import json
import pickle
import sys
from types import ModuleType
from types import SimpleNamespace as Object

import clientlib
import numpy as np
import vllm_calls

RECORDED, *STEPS = map(json.loads, vllm_calls.PATH.read_text().splitlines())
tensor_group = Object(rank_in_group=0, world_size=1)


class KVConnectorBase_V1:
    def __init__(self, vllm_config, role, kv_cache_config):
        self._vllm_config, self._kv_cache_config = vllm_config, kv_cache_config

    def bind_connector_metadata(self, metadata):
        self._metadata = pickle.loads(pickle.dumps(metadata))

    def _get_connector_metadata(self):
        return self._metadata


class FullAttentionSpec(Object):
    non_causal = False


MODULES = {
    "torch": {"cpu": Object(_is_amx_tile_supported=bool), "backends": Object(cpu=Object(get_cpu_capability=str))},
    "vllm": {"__version__": RECORDED["vllm"]},
    "vllm.distributed": {"get_tp_group": lambda: tensor_group, "get_pp_group": lambda: Object(rank_in_group=0, world_size=1)},
    "vllm.distributed.kv_transfer.kv_connector.utils": {"get_current_attn_backends": lambda c: [Object(get_name=lambda: c.backend)]},
    "vllm.distributed.kv_transfer.kv_connector.v1.base": {
        "KVConnectorBase_V1": KVConnectorBase_V1,
        **dict.fromkeys(["KVConnectorHandshakeMetadata", "KVConnectorMetadata", "KVConnectorWorkerMetadata"], object),
    },
    "vllm.v1.kv_cache_interface": {"FullAttentionSpec": FullAttentionSpec},
}
for name, members in MODULES.items():
    sys.modules[name] = ModuleType(name)
    vars(sys.modules[name]).update(members)


class Memory:
    """One worker's K/V tensors, with the recorded shape and strides."""

    def __init__(self, geometry):
        self.geometry = geometry
        self.bytes = np.zeros(geometry["storage_bytes"], np.uint8)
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

    def write(self, page, key):
        for layer, content in zip(self.layers(page), self.content(key), strict=True):
            layer[:] = content

    def holds(self, page, key):
        return all(map(np.array_equal, self.layers(page), self.content(key)))

    def content(self, key):
        pattern = np.frombuffer(clientlib.payload(key, self.geometry["page_bytes"]), np.uint8)
        return [pattern ^ np.uint8(layer) for layer in range(len(self.tensors))]


class Pool:
    """Counts only the connector's references."""

    def __init__(self, count):
        self.blocks = [Object(block_id=number, ref_cnt=0) for number in range(count)]

    def touch(self, blocks):
        for block in blocks:
            block.ref_cnt += 1

    def free_blocks(self, blocks):
        for block in blocks:
            assert block.ref_cnt > 0
            block.ref_cnt -= 1

    def held(self):
        return [block.block_id for block in self.blocks if block.ref_cnt]


def config(url, geometry, options):
    extra = {"url": url, "timeout": 120, "lookup_timeout": 120} | options
    return Object(
        backend="CPU_ATTN",
        kv_transfer_config=Object(kv_connector_extra_config=extra, kv_load_failure_policy="fail", is_kv_consumer=True, is_kv_producer=True),
        model_config=Object(
            model="org/model",
            revision=Object(resolved="1"),
            hf_config=Object(to_json_string=str),
            dtype="float32",
            quantization=None,
            multimodal_config=None,
        ),
        cache_config=Object(block_size=geometry["block_tokens"], cache_dtype="auto", kv_cache_layout="LBHNC"),
        parallel_config=Object(decode_context_parallel_size=1, prefill_context_parallel_size=1),
        load_config=Object(load_format="auto"),
        speculative_config=None,
    )


class Engine:
    """A scheduler's connector and those of its workers, started in vLLM's order."""

    def __init__(self, url, geometry, ranks=1, replicas=1, change=None, spec=FullAttentionSpec, **options):
        from ultrakv.vllm import UltraKVConnector

        self.config = config(url, geometry, options)
        if change:
            change(self.config)
        group = Object(layer_names=list(geometry["offsets"]), kv_cache_spec=spec(page_size_bytes=geometry["page_bytes"]))
        cache_config = Object(kv_cache_groups=[group], num_blocks=geometry["pages"], kv_tp_replicas=replicas)
        self.block_tokens, self.pool = geometry["block_tokens"], Pool(geometry["pages"])
        self.memories = [Memory(geometry) for _ in range(ranks)]
        self.workers = [UltraKVConnector(self.config, "worker", cache_config) for _ in range(ranks)]
        for rank, worker in enumerate(self.workers):
            tensor_group.rank_in_group, tensor_group.world_size = rank, ranks
            worker.register_kv_caches(self.memories[rank].tensors)
        self.scheduler = UltraKVConnector(self.config, "scheduler", cache_config)
        self.scheduler.bind_gpu_block_pool(self.pool)
        self.scheduler.set_xfer_handshake_metadata_pp_aware({(0, rank): w.get_handshake_metadata() for rank, w in enumerate(self.workers)})

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for connector in (self.scheduler, *self.workers):
            connector.shutdown()


def blocks(pages):
    return Object(get_block_ids=lambda: (pages,))


def scheduler_output(scheduled):
    """`scheduled` maps request ids to their scheduled tokens and their pages."""
    return Object(
        num_scheduled_tokens={name: tokens for name, (tokens, _) in scheduled.items()},
        kv_connector_block_state=Object(get_block_ids=lambda name: (scheduled[name][1],)),
    )
