"""Identifies the weights of the SGLang server in this process. SGLang gives a storage backend only the served name."""

from __future__ import annotations

import functools
import logging
import sys
import threading
import traceback
from collections.abc import Callable
from typing import Any

import psutil  # type: ignore[import-untyped, import-not-found, unused-ignore]
from sglang.srt import runtime_context

from ._checkpoint import Checkpoint, digest_of
from .errors import RequestError

logger = logging.getLogger("ultrakv")

_UPDATER = "sglang.srt.model_executor.model_runner_components.weight_updater"
_UPDATES = ("begin_weight_update", "load_weights_from_distributed", "update_weights_from_")
_SETTINGS = ("dtype", "quantization", "quantization_param_path", "modelopt_quant", "kv_cache_dtype", "json_model_override_args")


@functools.cache
def _watch_updates() -> threading.Event:
    """An event that is set before the server changes its weights."""
    updated = threading.Event()

    def watched(method: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(method)
        def update(*arguments: Any, **options: Any) -> Any:
            if not updated.is_set():
                logger.warning("UltraKV caches nothing until SGLang restarts: after a weight update, it may hold pages of both weights")
            updated.set()
            return method(*arguments, **options)

        return update

    updater = getattr(sys.modules.get(_UPDATER), "WeightUpdater", None)
    for name in dir(updater):
        if name.startswith(_UPDATES):
            setattr(updater, name, watched(getattr(updater, name)))
    return updated


class ServerWeights:
    def __init__(self, name: str, revision: str | None) -> None:
        self._updated = _watch_updates()
        self._settings: list[Any] = [revision]
        self._adapters: dict[str, Checkpoint] = {}
        try:
            model, draft, lora = runtime_context.get_model(), runtime_context.get_spec(), runtime_context.get_lora()
        except ValueError:  # There is no server, so the program that creates the backend names the weights.
            self._checkpoints = [Checkpoint(name, logger, fallback=revision or name).start()]
            return
        if _UPDATER not in sys.modules:
            raise RequestError("model_unsupported", "with this version of SGLang, UltraKVStorage would miss changes of the weights")
        if not revision and any(frame.name == "run_event_loop" for frame in traceback.extract_stack()):
            logger.warning("UltraKV caches nothing: the weights may have changed before it was attached; set the option revision")
            self._checkpoints = []
            return
        files = functools.partial(Checkpoint, logger=logger, loaded_ns=psutil.Process().create_time() * 1e9, fallback=revision)
        self._settings += [getattr(model, setting) for setting in _SETTINGS]
        # The daemon of a weight cache may have read earlier files of the same path.
        is_indirect = model.weight_cache_mode == "client" or model.modelopt_checkpoint_restore_path
        load_format = "of a weight cache or a restored quantization" if is_indirect else model.load_format
        self._checkpoints = [files(model.model_path, load_format=load_format, revision=model.revision, cache_dir=model.download_dir)]
        if path := draft.speculative_draft_model_path:
            self._checkpoints.append(files(path, revision=draft.speculative_draft_model_revision, cache_dir=model.download_dir))
        # These adapters keep their ids across restarts. One that is loaded later gets a random id, which is part of its keys.
        self._adapters = {adapter.lora_path: files(adapter.lora_path) for adapter in lora.lora_paths or ()}
        self._checkpoints += self._adapters.values()
        for checkpoint in self._checkpoints:
            checkpoint.start()

    def digest(self) -> str | None:
        """`None` while the weights are not known."""
        # SGLang may read an adapter again after it has evicted it.
        if self._checkpoints and any(Checkpoint(path, logger).files != known.files for path, known in self._adapters.items()):
            logger.warning("UltraKV caches nothing until SGLang restarts: an adapter's files have changed")
            self._checkpoints = []
        digests = [checkpoint.digest() for checkpoint in self._checkpoints]
        return digest_of([self._settings, digests]) if digests and all(digests) and not self._updated.is_set() else None
