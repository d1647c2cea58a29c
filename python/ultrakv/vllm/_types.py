"""The members of vLLM's objects that the scheduler's half uses."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Protocol

# A request's page numbers, for each cache group.
Tables = Sequence[list[int]]


class Request(Protocol):
    request_id: str
    priority: int
    max_tokens: int
    kv_transfer_params: dict[str, Any] | None
    lora_request: Any
    mm_features: list[Any]
    all_token_ids: Sequence[int]
    block_hashes: list[bytes]
    num_tokens: int
    num_prompt_tokens: int
    num_computed_tokens: int
    num_preemptions: int
    shared_prefix_boundary: int

    def update_block_hashes(self) -> None: ...


class SchedulerOutput(Protocol):
    num_scheduled_tokens: dict[str, int]
    scheduled_cached_reqs: Any
    kv_connector_block_state: Any
    kv_cache_block_copies: Any
    has_sync_kv_loads: bool


class Page(Protocol):
    ref_cnt: int


class PagePool(Protocol):
    blocks: list[Page]

    def touch(self, blocks: Iterable[Page]) -> None: ...

    def free_blocks(self, blocks: Iterable[Page]) -> None: ...

    def get_num_free_blocks(self) -> int: ...
