"""The members of vLLM's and torch's objects that a step uses."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from ._components import OfferedState
    from ._messages import Report

# A request's page numbers, for each cache group.
Tables = Sequence[list[int]]


class Adapter(Protocol):
    """vLLM's `LoRARequest`."""

    lora_int_id: int
    lora_name: str
    lora_path: str
    load_inplace: bool


class Position(Protocol):
    """vLLM's `PlaceholderRange`."""

    offset: int
    length: int

    def get_num_embeds(self) -> int: ...


class Field(Protocol):
    # Tensors or numbers, possibly in nested lists.
    data: Any


class Feature(Protocol):
    """vLLM's `MultiModalFeatureSpec`: one picture, video or sound of a prompt."""

    # A client can choose it, so it names the item only within one engine.
    identifier: str
    modality: str
    mm_position: Position
    data: Mapping[str, Field] | None


class Request(Protocol):
    request_id: str
    priority: int
    arrival_time: float
    max_tokens: int
    kv_transfer_params: dict[str, Any] | None
    lora_request: Adapter | None
    mm_features: list[Feature]
    all_token_ids: Sequence[int]
    block_hashes: list[bytes]
    num_tokens: int
    num_prompt_tokens: int
    num_computed_tokens: int
    num_preemptions: int
    shared_prefix_boundary: int

    def update_block_hashes(self) -> None: ...


class Allocation(Protocol):
    """vLLM's `KVCacheBlocks`."""

    def get_block_ids(self) -> Tables: ...


class RunningRequests(Protocol):
    """vLLM's `CachedRequestData`."""

    req_ids: list[str]
    new_block_ids: list[Tables | None]


class BlockState(Protocol):
    boundary_state_offloads: dict[str, list[OfferedState]]

    def get_block_ids(self, request_id: str) -> Tables: ...


class SchedulerOutput(Protocol):
    num_scheduled_tokens: dict[str, int]
    scheduled_cached_reqs: RunningRequests
    kv_connector_block_state: BlockState
    kv_cache_block_copies: Any
    has_sync_kv_loads: bool


class WorkerOutput(Protocol):
    """vLLM's `KVConnectorOutput`."""

    kv_connector_worker_meta: Report | None
    finished_recving: set[str] | None


class GpuEvent(Protocol):
    def synchronize(self) -> None: ...


class Page(Protocol):
    block_id: int
    block_hash: bytes | None
    ref_cnt: int
    # Its neighbours in the queue of free pages. They are `None` while it is in use.
    prev_free_block: Page
    next_free_block: Page


class FreeQueue(Protocol):
    fake_free_list_head: Page

    def iter_blocks_after(self, cursor: Page | None) -> Iterator[Page]: ...


class PagePool(Protocol):
    blocks: list[Page]
    free_block_queue: FreeQueue

    def touch(self, blocks: Iterable[Page]) -> None: ...

    def free_blocks(self, blocks: Iterable[Page]) -> None: ...

    def evict_blocks(self, block_ids: set[int]) -> None: ...

    def get_num_free_blocks(self) -> int: ...


class KVCacheConfig(Protocol):
    num_blocks: int
    hash_block_size: int
    # Their class differs between releases.
    kv_cache_groups: Sequence[Any]
    prefix_cache_retention_interval: int | None


class Coordinator(Protocol):
    # One for each cache group. Their classes differ between releases.
    single_type_managers: Sequence[Any]


class CacheManager(Protocol):
    """vLLM's `KVCacheManager`."""

    coordinator: Coordinator
    block_pool: PagePool
    kv_cache_config: KVCacheConfig
    enable_kv_cache_events: bool
    # For each cache group, its kind and its window.
    kv_cache_event_metadata: Sequence[tuple[str, int | None]]


class EngineCore(Protocol):
    # Only in a process of its own.
    shutdown_state: Any

    def collective_rpc(self, method: str, *, args: tuple[object, ...] = ()) -> list[Any]: ...
