"""What the connector uses of vLLM beyond its connector interface: the check for it at start-up,
and all that differs between releases.
"""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

import contextlib
import importlib
import itertools
import logging
import re
from collections.abc import Iterator
from typing import Any, Literal, NamedTuple

import numpy as np
import vllm

from ..errors import RequestError
from . import _hooks
from ._types import KVCacheConfig
from ._vllm_config import ModelConfig, VllmConfig

logger = logging.getLogger("vllm.ultrakv")

OLDEST = (0, 32)
NEWEST = (0, 36)
_SUPPORTED = "UltraKVConnector supports vLLM {}.{} to {}.{}".format(*OLDEST, *NEWEST)

# The members that the connector uses only once requests run, and the methods that vLLM must call.
# All else fails during the start, as does a method of `_hooks.HOOKS`. A bar separates the names
# that a member has in different releases.
_BASE = "vllm.distributed.kv_transfer.kv_connector.v1.base"
MEMBERS = {
    f"{_BASE}.KVConnectorBase_V1": """bind_kv_cache_manager build_connector_meta
        build_connector_worker_meta get_block_ids_with_load_errors get_num_new_matched_tokens
        get_transfer_results has_pending_block_frees has_pending_push_work on_new_request
        register_kv_caches start_load_kv update_connector_output update_state_after_alloc
        wait_for_save _get_connector_metadata""",
    f"{_BASE}.KVConnectorTransferResults": "failed_recving finished_recving",
    "vllm.distributed.kv_events.BlockStored": """block_hashes block_size extra_keys group_idx
        kv_cache_spec_kind lora_id lora_name medium parent_block_hash token_ids""",
    "vllm.distributed.kv_events.BlockRemoved": "block_hashes group_idx medium",
    "vllm.lora.request.LoRARequest": "load_inplace lora_int_id lora_name lora_path",
    "vllm.multimodal.inputs.MultiModalFeatureSpec": "data identifier mm_position modality",
    "vllm.v1.core.block_pool.BlockPool": """blocks evict_blocks free_block_queue free_blocks
        get_num_free_blocks touch""",
    "vllm.v1.core.kv_cache_manager.KVCacheBlocks": "get_block_ids",
    "vllm.v1.core.kv_cache_manager.KVCacheManager": "kv_cache_event_metadata",
    "vllm.v1.core.kv_cache_utils.FreeKVCacheBlockQueue": "fake_free_list_head iter_blocks_after",
    "vllm.v1.core.kv_cache_utils.KVCacheBlock": """block_hash block_id next_free_block
        prev_free_block ref_cnt""",
    "vllm.v1.core.sched.output.CachedRequestData": "new_block_ids req_ids",
    "vllm.v1.core.sched.output.KVConnectorBlockState": "boundary_state_offloads get_block_ids",
    "vllm.v1.core.sched.output.SchedulerOutput": """has_sync_kv_loads kv_cache_block_copies
        kv_connector_block_state num_scheduled_tokens scheduled_cached_reqs""",
    "vllm.v1.core.single_type_kv_cache_manager.SingleTypeKVCacheManager": "get_num_skipped_tokens",
    "vllm.v1.engine.EngineCoreOutput": "finished request_id",
    "vllm.v1.engine.EngineCoreOutputs": "outputs",
    "vllm.v1.engine.EngineCoreRequestType": "WAKEUP",
    "vllm.v1.engine.core.EngineCore": "collective_rpc",
    "vllm.v1.engine.core.EngineCoreProc": "_handle_client_request _handle_shutdown",
    "vllm.v1.outputs.KVConnectorOutput": "finished_recving kv_connector_worker_meta",
    "vllm.v1.request.Request": """all_token_ids arrival_time block_hashes cache_salt
        kv_transfer_params lora_request max_tokens mm_features num_computed_tokens num_preemptions
        num_prompt_tokens num_tokens priority request_id shared_prefix_boundary trace_headers
        update_block_hashes skip_reading_prefix_cache|skip_reading_external_kv""",
}
# The same for the encoder connector.
ENCODER_MEMBERS = {
    "vllm.distributed.ec_transfer.ec_connector.base.ECConnectorBase": """build_connector_worker_meta
        ensure_cache_available get_ec_connector_stats get_finished request_finished
        start_save_caches start_worker_services take_unavailable_requests
        update_connector_output""",
    "vllm.multimodal.inputs.PlaceholderRange": "get_num_embeds length offset",
    "vllm.v1.core.encoder_cache_manager.EncoderCacheManager": "cached",
    "vllm.v1.core.sched.output.SchedulerOutput": "scheduled_encoder_inputs",
    "vllm.v1.outputs.ECConnectorOutput": "ec_connector_worker_meta",
    "vllm.v1.request.Request": "arrival_time",
}

Kind = Literal["full", "window", "state"]
# By the class of a layer's spec, or from 0.35 on of its group's manager, without that suffix.
_KINDS: dict[str, Kind] = {
    "FullAttention": "full",
    "SlidingWindow": "window",
    "ChunkedLocalAttention": "window",
    "Mamba": "state",
}


class Group(NamedTuple):
    """A cache group. One without a kind is not cached: vLLM rebuilds it after a hit."""

    kind: Kind | None
    # The tokens of a page, over all ranks of decode context parallelism.
    page_tokens: int
    specs: dict[str, Any]


@contextlib.contextmanager
def refusing() -> Iterator[None]:
    """Turns a name that vLLM lacks into a refusal of its release."""
    try:
        yield
    except (ImportError, AttributeError) as error:
        cause = str(error).partition(" (")[0]
        raise RequestError(
            "model_unsupported", f"{_SUPPORTED}, and cannot serve this {vllm.__version__} ({cause})"
        ) from error


def _has_member(owner: type, name: str) -> bool:
    """Also finds the fields of data classes, and the attributes that a constructor sets."""
    constructors = [getattr(vars(base).get("__init__"), "__code__", None) for base in owner.__mro__]
    # A frozen data class sets its fields without naming them in its code.
    if hasattr(owner, name) or name in getattr(owner, "__dataclass_fields__", ()):
        return True
    return any(code and name in code.co_names for code in constructors)


def check_members(table: dict[str, str]) -> None:
    for path, members in table.items():
        module, _, name = path.rpartition(".")
        owner = getattr(importlib.import_module(module), name)
        if missing := [
            member
            for member in members.split()
            if not any(_has_member(owner, one) for one in member.split("|"))
        ]:
            raise AttributeError(f"it has no {name}.{missing[0]}")


def _installed() -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", vllm.__version__)[:2]))


def check() -> None:
    check_members(MEMBERS)
    if not OLDEST <= _installed() <= NEWEST:
        logger.warning(
            "%s; %s has the interfaces that it uses, but is not tested",
            _SUPPORTED,
            vllm.__version__,
        )


def engine_core() -> type:
    core: type = importlib.import_module("vllm.v1.engine.core").EngineCore
    return core


def wake(core: object) -> None:
    """Sends an empty input to an engine that has a process, and so a loop, of its own."""
    if (inputs := getattr(core, "input_queue", None)) is not None:
        types = importlib.import_module("vllm.v1.engine").EngineCoreRequestType
        inputs.put_nowait((types.WAKEUP, None))


def _unsupported(what: str, hint: str = "") -> RequestError:
    return RequestError("model_unsupported", f"UltraKVConnector does not support {what}", hint)


def _kind(policy: type) -> Kind:
    names = [re.sub("(Spec|Manager)$", "", base.__name__) for base in policy.__mro__]
    kind = next((_KINDS[name] for name in names if name in _KINDS), None)
    # Reference sliding-window attention is a subclass of full attention that replaces a running
    # request's pages with an empty one.
    if kind is None or "RSWA" in names:
        raise _unsupported(f"layers with a {policy.__name__}")
    return kind


def _group(group: Any, config: VllmConfig) -> Group:
    if hasattr(group, "manager_config"):
        geometry = group
        specs = group.kv_cache_specs
        policies = [group.manager_config.manager_cls]
        keeps_states = getattr(group.manager_config.params, "enable_prefix_caching", False)
        # Only the settings show it: vLLM turns both off for such a model, and for MLA on a CPU.
        is_causal = (
            config.cache_config.enable_prefix_caching
            or config.scheduler_config.enable_chunked_prefill
        )
        is_causal = is_causal or config.model_config.use_mla
    else:
        geometry = group.kv_cache_spec
        specs = getattr(geometry, "kv_cache_specs", None) or dict.fromkeys(
            group.layer_names, geometry
        )
        layers = list(specs.values()) or [geometry]
        policies = [type(spec) for spec in layers]
        keeps_states = getattr(layers[0], "mamba_cache_mode", None) == "align"
        is_causal = not any(getattr(spec, "non_causal", False) for spec in layers)
    if group.host_resident or not group.enable_kv_transfer:
        raise _unsupported("a K/V cache of which vLLM excludes a part from transfers")
    if not is_causal:
        raise _unsupported(
            "non-causal attention",
            "if the model is causal, pass --enable-chunked-prefill or --enable-prefix-caching",
        )
    kinds = [_kind(policy) for policy in policies if geometry.prefix_cacheable]
    if "state" in kinds and not keeps_states:
        raise _unsupported(
            "recurrent states while vLLM's own prefix cache is off", "pass --enable-prefix-caching"
        )
    ranks = config.parallel_config.decode_context_parallel_size if geometry.dcp_sharded else 1
    return Group(kinds[0] if kinds else None, geometry.block_size * ranks, specs)


def cache_groups(config: VllmConfig, kv_cache_config: KVCacheConfig) -> list[Group]:
    """Refuses what cannot be cached page by page."""
    groups = [_group(group, config) for group in kv_cache_config.kv_cache_groups]
    if not any(group.kind for group in groups):
        raise _unsupported("a model without a K/V cache that prefixes can share")
    return groups


def specs_to_lay_out() -> list[Any]:
    """The layers' specs, while vLLM asks its connector for a layout."""
    module = "vllm.v1.attention.backends.utils"
    return list(next(_hooks.variables(module, "kv_cache_specs"), ()))


def check_parallelism(config: VllmConfig) -> None:
    parallel = config.parallel_config
    if parallel.prefill_context_parallel_size > 1:
        raise _unsupported("prefill context parallelism")
    # Each rank would have its own scheduler, and their lookups could end differently.
    if getattr(parallel, "distributed_executor_backend", None) == "external_launcher":
        raise _unsupported("the external launcher")
    # Only the last stage would call `wait_for_save`, so saves would hold their pages forever. That
    # runner is gone from 0.34 on.
    if (
        config.speculative_config
        and parallel.pipeline_parallel_size > 1
        and not getattr(config, "use_v2_model_runner", True)
    ):
        raise _unsupported("speculative decoding with pipeline parallelism on model runner V1")


def draft_config(config: VllmConfig) -> ModelConfig | None:
    """The configuration of a draft model that may have layers in the K/V cache."""
    speculative = config.speculative_config
    if not speculative:
        return None
    if hasattr(speculative, "uses_draft_model"):
        return (
            speculative.draft_model_config
            if speculative.use_eagle() or speculative.uses_draft_model()
            else None
        )
    return (
        None
        if speculative.draft_model_config is config.model_config
        else speculative.draft_model_config
    )


def lookahead_tokens(config: VllmConfig) -> int:
    """With EAGLE or MTP, a block's last draft entry depends on the next tokens.

    From 0.34 on, its hash covers this many of them.
    """
    name = "num_hash_lookahead_tokens"
    is_expected = _installed() >= (0, 34) and config.speculative_config
    return int(getattr(config, name) if is_expected else getattr(config, name, 0))


def dropped_blocks(config: VllmConfig) -> int:
    """Where the hash does not cover them, the last matched block is recomputed."""
    drops = getattr(config.speculative_config, "use_eagle_block_drop", None)
    return int(bool(drops and drops() and not lookahead_tokens(config)))


def misnames_states(coordinator: Any) -> bool:
    """Whether vLLM can take a state from inside a block for that of the block's end.

    Early releases do so after a hit inside a block, if the kernel exports states within a step.
    """
    return coordinator.enable_partial_hash_hits and any(
        getattr(manager, "has_prefill_checkpoint_blocks", False)
        and not hasattr(manager, "_mid_block_states")
        for manager in coordinator.single_type_managers
    )


def skips_loads(request: Any) -> bool:
    return bool(
        getattr(request, "skip_reading_prefix_cache", False)
        or getattr(request, "skip_reading_external_kv", False)
    )


def _connector_has(name: str) -> bool:
    return hasattr(importlib.import_module(_BASE).KVConnectorBase_V1, name)


def orders_loads() -> bool:
    """Whether vLLM gives a load only pages that no running step uses."""
    return _connector_has("has_unordered_loads")


def polled_step_max(config: VllmConfig) -> float:
    """The seconds of the longest step at whose end vLLM still asks for finished loads."""
    is_one_stage = getattr(config.parallel_config, "pipeline_parallel_size", 1) == 1
    return 1.0 if _connector_has("supports_transfer_polling") and is_one_stage else 0.0


class Response(NamedTuple):
    """One request's output of a step."""

    output: Any
    # Later releases keep the log probabilities of a whole batch together.
    logprobs: Any


def responses_of(batch: Any) -> list[Response]:
    packed = getattr(batch, "packed_logprobs", None)
    return [
        Response(it, packed and packed.slice_request(at)) for at, it in enumerate(batch.outputs)
    ]


def batch_of(earlier: Any) -> Any:
    """An empty batch for responses that were taken from an earlier one."""
    batch = type(earlier)(outputs=[])
    if hasattr(earlier, "weight_version"):
        batch.weight_version = earlier.weight_version
    return batch


def set_responses(batch: Any, responses: list[Response]) -> None:
    batch.outputs = [response.output for response in responses]
    found = [it.logprobs for it in responses if it.logprobs]
    if not found:
        return
    # A step has as many columns as its requests asked for, and each request reads only its own.
    width = max(it.logprobs.shape[1] for it in found)

    def stacked(tables: list[Any]) -> Any:
        return np.concatenate([np.pad(it, ((0, 0), (0, width - it.shape[1]))) for it in tables])

    rows = [len(it.logprobs.logprobs) if it.logprobs else 0 for it in responses]
    batch.packed_logprobs = found[0]._replace(
        logprob_token_ids=stacked([it.logprob_token_ids for it in found]),
        logprobs=stacked([it.logprobs for it in found]),
        sampled_token_ranks=np.concatenate([it.sampled_token_ranks for it in found]),
        cu_num_generated_tokens=[0, *itertools.accumulate(rows[:-1])],
    )
