"""The name of the workers' encoder, as the scheduler knows it.

A promised item cannot be refused by a worker, so the name must never be stale. Asking workers in
other processes drains the engine's steps, so their response is kept until vLLM makes a call that
could change their weights.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from time import monotonic
from typing import Any

from .. import _hooks
from .._messages import adapter_id
from .._types import Adapter
from .._vllm_config import VllmConfig
from .._weights import name_version
from .types import Scheduler

NAME_CALL = "ultrakv_encoder_name"
COUNTS_CALL = "ultrakv_encoder_counts"
_HARMLESS_CALLS = (
    "execute_model",
    "sample_tokens",
    "take_draft_token_ids",
    "execute_dummy_batch",
    "check_health",
    "ultrakv_start_saves",
    NAME_CALL,
    COUNTS_CALL,
)
# Workers that have no name yet may still be hashing their files.
_RETRY_SECONDS = 1.0


class Names:
    def __init__(self, config: VllmConfig, core: Any, engine: Scheduler) -> None:
        self._core = core
        # Code in this process can change such a worker's weights directly, and a call is cheap.
        self._is_in_process = config.parallel_config.distributed_executor_backend == "uni"
        # By adapter id: the name, and the time until which it outlasts its step.
        self._known: dict[int, tuple[str | None, float]] = {}
        self._may_have_changed = False
        _hooks.install("executor", core.model_executor, self)
        _hooks.install("scheduler's cache", engine, self)
        _hooks.install("engine core", core, self)

    def get(self, adapter: Adapter | None) -> str | None:
        """`None` unless all workers can identify their weights, and agree."""
        number = adapter_id(adapter)
        if number not in self._known:
            self._known[number] = self._ask(adapter)
        return self._known[number][0]

    def _ask(self, adapter: Adapter | None) -> tuple[str | None, float]:
        names = set(self._core.collective_rpc(NAME_CALL, args=(adapter, self._may_have_changed)))
        self._may_have_changed = False
        name = names.pop() if len(names) == 1 else None
        # Any step can load an adapter again, from files that have changed.
        if self._is_in_process or adapter is not None:
            return name, -math.inf
        return name, math.inf if name else monotonic() + _RETRY_SECONDS

    def end_step(self) -> None:
        if self._known:
            now = monotonic()
            self._known = {number: it for number, it in self._known.items() if now < it[1]}

    def on_call(self, call: Callable[..., Any], method: Any, *rest: Any, **options: Any) -> Any:
        if method not in _HARMLESS_CALLS:
            self._doubt()
        return call(method, *rest, **options)

    def on_reset(self, reset: Callable[..., bool], *arguments: object, **options: object) -> bool:
        """A trainer that writes to the parameters makes no call but this one."""
        self._doubt()
        return reset(*arguments, **options)

    def _doubt(self) -> None:
        self._known = {}
        self._may_have_changed = True

    def on_weight_version(self, set_version: Callable[[str], None], weight_version: str) -> None:
        set_version(weight_version)
        name_version(self._core, weight_version)
