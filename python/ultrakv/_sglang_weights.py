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

from ._checkpoint import Checkpoint, digest_of
from ._sglang_release import runtime_context, unsupported_release

logger = logging.getLogger("ultrakv")

_UPDATER = "sglang.srt.model_executor.model_runner_components.weight_updater"
_UPDATES = ("begin_weight_update", "load_weights_from_distributed", "update_weights_from_")
_SETTINGS = ("dtype", "quantization", "quantization_param_path", "modelopt_quant", "kv_cache_dtype", "json_model_override_args")
# These change pages too, but not every release has them.
_OPTIONAL_SETTINGS = (
    *("training_free_loop", "inkling2_loop_num_passes", "inkling2_loop_share_cache", "forward_hooks", "decrypted_config_file"),
    *("quantize_and_serve", "rl_quant_profile", "cp_kv_layout", "enable_page_major_kv_layout"),
    *("indexer_kv_cache_dtype", "qsa_indexer_dtype", "enable_fp4_indexer", "enable_dsa_fp4_indexer", "enable_deepseek_v4_fp4_indexer"),
    *("speculative_algorithm", "speculative_draft_kv_cache_dtype", "speculative_draft_model_quantization"),
    *("speculative_draft_window_size", "speculative_draft_sink_size", "speculative_dflash_draft_kv_ring"),
)


def _optional_setting(name: str) -> Any:
    try:
        return runtime_context.get_context().config_leaf(name)
    except (AttributeError, ValueError):
        return None


@functools.cache
def _watch_updates(updater: Any) -> threading.Event:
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

    names = [name for name in dir(updater) if name.startswith(_UPDATES)]
    if not names:
        raise unsupported_release("changes of the weights would be missed")
    for name in names:
        setattr(updater, name, watched(getattr(updater, name)))
    return updated


class ServerWeights:
    def __init__(self, name: str, revision: str | None) -> None:
        updater = getattr(sys.modules.get(_UPDATER), "WeightUpdater", None)
        self._updated = _watch_updates(updater) if updater else threading.Event()
        self._settings: list[Any] = [revision]
        self._adapters: dict[str, Checkpoint] = {}
        try:
            model = runtime_context.get_model()
            draft = runtime_context.get_spec()
            lora = runtime_context.get_lora()
        except ValueError:  # There is no server, so the program that creates the backend names the weights.
            self._checkpoints = [Checkpoint(name, logger, fallback=revision or name).start()]
            return
        if updater is None:
            raise unsupported_release("changes of the weights would be missed")
        if not revision and any(frame.name == "run_event_loop" for frame in traceback.extract_stack()):
            logger.warning("UltraKV caches nothing: the weights may have changed before it was attached; set the option revision")
            self._checkpoints = []
            return
        try:
            self._checkpoints = [checkpoint.start() for checkpoint in self._read_settings(model, draft, lora, revision)]
        except AttributeError as error:
            raise unsupported_release(error) from error

    def _read_settings(self, model: Any, draft: Any, lora: Any, revision: str | None) -> list[Checkpoint]:
        """Records the server's settings and adapters, and returns all its checkpoints."""
        files = functools.partial(Checkpoint, logger=logger, loaded_ns=psutil.Process().create_time() * 1e9, fallback=revision)
        self._settings += [getattr(model, setting) for setting in _SETTINGS] + list(map(_optional_setting, _OPTIONAL_SETTINGS))
        # The daemon of a weight cache may have read earlier files of the same path.
        is_indirect = model.weight_cache_mode == "client" or model.modelopt_checkpoint_restore_path
        load_format = "of a weight cache or a restored quantization" if is_indirect else model.load_format
        files = functools.partial(files, cache_dir=model.download_dir)
        checkpoints = [files(model.model_path, load_format=load_format, revision=model.revision)]
        if path := draft.speculative_draft_model_path:
            load_format = draft.speculative_draft_load_format or model.load_format
            checkpoints.append(files(path, load_format=load_format, revision=draft.speculative_draft_model_revision))
        # These adapters keep their ids across restarts. One that is loaded later gets a random id, which is part of its keys.
        self._adapters = {adapter.lora_path: files(adapter.lora_path, cache_dir=None) for adapter in lora.lora_paths or ()}
        return [*checkpoints, *self._adapters.values()]

    def digest(self) -> str | None:
        """`None` while the weights are not known."""
        # SGLang may read an adapter again after it has evicted it.
        if self._checkpoints and any(Checkpoint(path, logger).files != known.files for path, known in self._adapters.items()):
            logger.warning("UltraKV caches nothing until SGLang restarts: an adapter's files have changed")
            self._checkpoints = []
        digests = [checkpoint.digest() for checkpoint in self._checkpoints]
        return digest_of([self._settings, digests]) if digests and all(digests) and not self._updated.is_set() else None
