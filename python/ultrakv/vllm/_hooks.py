"""The methods of vLLM that the connector wraps, because no connector is told of their calls."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any, TypeVar

T = TypeVar("T")

# For each of vLLM's objects, its methods and the methods of the connector that wrap them.
# A wrapper is called as ``wrapper(method, *arguments, **options)``.
HOOKS = {
    # To `Weights`. Without one of these, pages could be cached under the wrong weights.
    "worker": {
        "apply_model": "on_apply",
        "load_model": "on_update",
        "reset_weights": "on_update",
        "start_draft_weight_update": "on_update",
        "start_weight_update": "on_update",
        "update_weights": "on_update",
        "sleep": "on_sleep",
        "wake_up": "on_wake_up",
    },
    "model runner": {"reload_weights": "on_reload"},
    "model": {"load_weights": "on_update"},
    "adapter manager": {"_load_adapter": "on_load_adapter"},
    # To `Worker`.
    "worker's memory": {"discard": "on_unmap", "sleep": "on_unmap"},
    # To `_Reserve`.
    "worker's module": {"measure_kv_cache_blocks": "on_measure"},
    # To the encoder connector's `Names`.
    "executor": {"collective_rpc": "on_call"},
    "scheduler's cache": {"reset_prefix_cache": "on_reset"},
    # To those, and to `Scheduler`.
    "engine core": {"set_weight_version": "on_weight_version"},
    # To `Scheduler`.
    "engine process": {"_handle_client_request": "on_input", "_handle_shutdown": "on_stop"},
    "scheduler": {"update_from_output": "on_step_end"},
    "cache manager": {"allocate_slots": "on_allocate", "reset_prefix_cache": "on_reset"},
}
# An engine that runs in its caller's process has no loop to leave, and a plug-in's worker may size
# its cache in another way.
_OPTIONAL_ROLES = ("engine process", "worker's module")
# A plug-in's own worker or model need not offer every way to change the weights.
_PLUG_IN_ROLES = ("worker", "worker's memory", "model")


def install(role: str, owner: Any, receiver: Any) -> None:
    """Routes the calls of a role's methods to `receiver`. A missing one is an `AttributeError`."""
    is_required = role not in _PLUG_IN_ROLES or _is_built_in(owner)
    is_required = is_required and role not in _OPTIONAL_ROLES
    for name, wrapper in HOOKS[role].items():
        if is_required and not hasattr(owner, name):
            raise AttributeError(f"it has no {type(owner).__name__}.{name}")
        if method := getattr(owner, name, None):
            wrapped = functools.partial(getattr(receiver, wrapper), method)
            setattr(owner, name, functools.update_wrapper(wrapped, method))


def _is_built_in(owner: Any) -> bool:
    """Whether an object has one of vLLM's implementations, and not only its interface."""
    bases = (base for base in type(owner).__mro__ if base.__name__ != "WorkerBase")
    return any(base.__module__.startswith("vllm.") for base in bases)


def shared(owner: object, name: str, create: Callable[[], T]) -> T:
    """A value that the K/V and the encoder connector both use, kept on one of vLLM's objects."""
    values: dict[str, T] = vars(owner).setdefault("ultrakv_shared", {})
    if name not in values:
        values[name] = create()
    return values[name]


def _frames() -> Iterator[FrameType]:
    frame = inspect.currentframe()
    while frame is not None:
        yield frame
        frame = frame.f_back


def callers(matches: Callable[[Any], bool]) -> Iterator[Any]:
    """The objects whose methods are on this thread's stack. vLLM passes a connector few of them."""
    for frame in _frames():
        owner = frame.f_locals.get("self")
        if matches(owner):
            yield owner


def caller(role: str, matches: Callable[[Any], bool]) -> Any:
    """The innermost of `callers`. If there is none, that is an `AttributeError`."""
    found = next(callers(matches), None)
    if found is None:
        raise AttributeError(f"its {role} does not call the connector")
    return found


def variables(module: str, name: str) -> Iterator[Any]:
    """The values of a local variable in a module's functions on this thread's stack."""
    for frame in _frames():
        if frame.f_globals.get("__name__") == module and name in frame.f_locals:
            yield frame.f_locals[name]
