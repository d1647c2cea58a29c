"""Tracks a vLLM worker's weights.

vLLM does not notify a connector when they change, so this wraps the methods that change them.
"""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from vllm.lora.utils import get_adapter_absolute_path

from .._checkpoint import Checkpoint, digest_of
from .._tensors import tensor_digest
from . import _hooks
from ._messages import adapter_id
from ._release import draft_config
from ._types import Adapter, EngineCore

logger = logging.getLogger("vllm.ultrakv")

# Beyond this, adapters that vLLM has unloaded are forgotten.
_ADAPTERS_MAX = 4096


class Identity(NamedTuple):
    """The files of the weights or a trainer's name for them, neither if they are unknown, and
    the first step that ran with them.
    """

    checkpoints: tuple[Checkpoint, ...]
    since: int
    settings: Any = None
    version: str | None = None

    def is_known(self) -> bool:
        return bool(self.checkpoints or self.version)

    def digest(self) -> str | None:
        digests = [checkpoint.digest() for checkpoint in self.checkpoints]
        return (
            digest_of([digests, self.settings, self.version])
            if self.is_known() and all(digests)
            else None
        )


UNKNOWN = Identity((), 0)


class _Checksums(NamedTuple):
    """Digests of the parameters."""

    fixed: str
    # The parameters that vLLM's expert balancer moves in place. It is empty if there are none.
    balanced: str


def name_version(core: EngineCore, version: str) -> None:
    """Names the weights of an engine's workers.

    Two runs may use the same versions, so the name also covers each rank's parameters.
    """
    reports = core.collective_rpc("ultrakv_checksum_weights")
    checksums = [checksum for checksum, _ in reports]
    if all(checksums) and not all(is_from_files for _, is_from_files in reports):
        core.collective_rpc("ultrakv_name_weights", args=(digest_of([version, checksums]),))


def weights_of(worker: Any, revision: str | None) -> Weights:
    """One for each worker, so that its files are hashed and its methods are wrapped only once."""
    return _hooks.shared(worker, "weights", lambda: Weights(worker, revision))


def _adapter_files(adapter: Adapter) -> Checkpoint:
    return Checkpoint(adapter.lora_path, logger)


def _balanced_addresses(model: Any) -> list[range]:
    """The memory whose rows the expert balancer exchanges between ranks: weights and scales.

    A multimodal model lists it in its language model. The balancer's maps are no parameters.
    """
    return [
        range(tensor.data_ptr(), tensor.data_ptr() + tensor.nbytes)
        for module in model.modules()
        for layer in vars(module).get("expert_weights", ())
        for tensor in layer
    ]


class Weights:
    """Only the worker's main thread uses it."""

    def __init__(self, worker: Any, revision: str | None) -> None:
        self._worker = worker
        runner = worker.model_runner
        config = worker.vllm_config
        # The step that runs now or next.
        self.step = 0
        # vLLM's instance id is the time at which it created its configuration.
        started_ns = int(str(config.instance_id).partition("_")[0])
        self._draft = tuple(
            self._checkpoint(draft, started_ns, revision)
            for draft in [draft_config(config)]
            if draft
        )
        self._base = Identity(
            (self._checkpoint(config.model_config, started_ns, revision), *self._draft), 0
        )
        self._balances_experts = config.parallel_config.enable_eplb
        self._baseline = self._checksums()
        self.may_have_changed = False
        # The last result of the model's `load_weights`: the names of the parameters that it set, if
        # it returns them.
        self._loaded: Any = None
        self._adapters: dict[int, Identity] = {}
        self._forgotten_at = 0
        # Weights that sleep has unmapped cannot be read.
        self._is_mapped = True
        self._manager: Any = getattr(runner, "lora_manager", None)
        _hooks.install("worker", worker, self)
        _hooks.install("model runner", runner, self)
        if self._manager:
            _hooks.install("adapter manager", self._manager, self)
        for model in self.models():
            _hooks.install("model", model, self)
        worker.ultrakv_checksum_weights = self._checksum_for_name
        worker.ultrakv_name_weights = self._name

    def identity(self, adapter: Adapter | None) -> Identity:
        if adapter is None or not self._base.is_known():
            return self._base
        # vLLM reads an adapter's files only if it does not have the adapter's id, or with
        # `load_inplace`.
        is_loaded = adapter_id(adapter) in self._manager.list_adapters()
        own = (
            self._adapters.get(adapter_id(adapter)) if is_loaded else self._record_adapter(adapter)
        )
        if (
            own is None
            or not own.checkpoints
            or (adapter.load_inplace and own.checkpoints[0].files != _adapter_files(adapter).files)
        ):
            return UNKNOWN
        lora = self._worker.vllm_config.lora_config
        settings = [
            getattr(lora, name, None)
            for name in ("lora_dtype", "target_modules", "enable_tower_connector_lora")
        ]
        return Identity(
            self._base.checkpoints + own.checkpoints,
            max(self._base.since, own.since),
            settings,
            self._base.version,
        )

    def target_identity(self, adapter: Adapter | None) -> Identity:
        """As `identity`, without the draft model's files."""
        identity = self.identity(adapter)
        own = tuple(it for it in identity.checkpoints if it not in self._draft)
        return identity._replace(checkpoints=own)

    def verify(self) -> None:
        """Notices parameters that were written to directly, if they `may_have_changed`."""
        if not self._is_mapped:
            return
        is_due = self.may_have_changed
        self.may_have_changed = False
        if is_due and self._base.is_known() and self._checksums().fixed != self._baseline.fixed:
            self._lose("parameters were changed in place")

    def models(self) -> list[Any]:
        models = [self._worker.get_model(), self._worker.get_draft_model() if self._draft else None]
        return [model for model in models if model is not None]

    def _checksums(self) -> _Checksums:
        models = self.models()
        moving = []
        if self._balances_experts:
            moving = [span for model in models for span in _balanced_addresses(model)]
        fixed = []
        balanced = []
        for parameter in (parameter for model in models for parameter in model.parameters()):
            if parameter.is_meta:
                continue
            if any(parameter.data_ptr() in span for span in moving):
                balanced.append(parameter)
            else:
                fixed.append(parameter)
        return _Checksums(tensor_digest(fixed), tensor_digest(balanced) if balanced else "")

    def _checksum_for_name(self) -> tuple[str | None, bool]:
        """A checksum of the weights, and whether files identify them.

        It covers balanced experts too, because a trainer may have changed nothing else.
        """
        if not self._is_mapped:
            logger.warning("UltraKV ignores a version that is set while the weights sleep")
            return None, False
        found = self._checksums()
        is_unchanged = bool(self._base.checkpoints) and found == self._baseline
        return found.fixed + found.balanced, is_unchanged and self._base.digest() is not None

    def _name(self, version: str) -> None:
        if version != self._base.version:
            self._base = Identity((), self.step, version=version)
            self._baseline = self._checksums()
            logger.info("UltraKV identifies the weights by their version, as %s", version[:16])

    def _checkpoint(self, model: Any, loaded_ns: int, fallback: str | None) -> Checkpoint:
        load = self._worker.vllm_config.load_config
        has_others = getattr(self._worker.get_model(), "secondary_weights", None)
        return Checkpoint(
            model.model_weights or model.model,
            logger,
            load_format=f"{load.load_format} with secondary weights"
            if has_others
            else load.load_format,
            revision=getattr(model.revision, "resolved", model.revision),
            cache_dir=load.download_dir,
            loaded_ns=loaded_ns,
            fallback=fallback,
        ).start()

    def _lose(self, cause: str) -> None:
        if self._base.is_known():
            logger.warning(
                "UltraKV caches nothing until the weights get a version "
                "or are reloaded from files: %s",
                cause,
            )
        self._base = Identity((), self.step)

    def on_update(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        self._lose(f"{method.__name__} replaced them with weights of unknown origin")
        self._loaded = method(*arguments, **options)
        return self._loaded

    def on_apply(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        self.may_have_changed = True
        if not self._balances_experts or not self._is_mapped:
            return method(*arguments, **options)
        # `verify` cannot tell new experts from moved ones. But even the asynchronous balancer
        # writes to them only on this thread, so none moves during the call.
        before = self._checksums()
        try:
            return method(*arguments, **options)
        finally:
            if self._checksums() != before:
                self._lose("parameters were changed in place")

    def on_sleep(self, method: Callable[..., Any], level: int = 1) -> Any:
        if level > 1:
            self._lose("sleep at level 2 discarded them")
        # On a CPU, sleep does nothing.
        self._is_mapped = self._worker.vllm_config.device_config.device_type == "cpu"
        return method(level)

    def on_wake_up(self, method: Callable[..., Any], tags: list[str] | None = None) -> Any:
        result = method(tags)
        self._is_mapped |= tags is None or "weights" in tags
        return result

    def on_reload(
        self,
        method: Callable[..., Any],
        weights_iterator: Any = None,
        *arguments: Any,
        **options: Any,
    ) -> Any:
        if weights_iterator is not None:
            return self.on_update(method, weights_iterator, *arguments, **options)
        was_known = bool(self._base.checkpoints)
        self._base = Identity((), self.step)
        self._loaded = None
        began_ns = time.time_ns()
        result = method(None, *arguments, **options)
        model = self._worker.vllm_config.model_config
        self._base = Identity((self._checkpoint(model, began_ns, None), *self._draft), self.step)
        self._baseline = self._checksums()
        if not self._is_complete(is_quantized=model.quantization is not None):
            self._lose(f"{model.model} may have only some of them")
        elif self._draft and not was_known:
            self._lose(
                "those of the draft model may have changed too, and only a restart reloads them"
            )
        return result

    def _is_complete(self, *, is_quantized: bool) -> bool:
        """Whether the last load set every parameter.

        Quantization adds and renames some, so then whole layers are compared.
        """

        def unit(name: str) -> str:
            name = name.replace(".base_layer.", ".")
            return name.rpartition(".")[0] if is_quantized else name

        wanted = {
            unit(name)
            for name, tensor in self._worker.get_model().named_parameters()
            if not is_quantized or tensor.numel() > 1
        }
        return wanted <= set(map(unit, self._loaded or ()))

    def _record_adapter(self, adapter: Adapter) -> Identity:
        """Records the adapter's files as they are now."""
        now = _adapter_files(adapter)
        known = self._adapters.get(adapter_id(adapter))
        if known is None and len(self._adapters) >= _ADAPTERS_MAX:
            self._adapters = {
                number: self._adapters[number]
                for number in self._manager.list_adapters() & self._adapters.keys()
            }
            self._forgotten_at = self.step
        if known is None or [checkpoint.files for checkpoint in known.checkpoints] != [now.files]:
            # An adapter without files has computed nothing: it is not downloaded yet.
            is_new = known is None or (
                known.since == 0 and [checkpoint.files for checkpoint in known.checkpoints] == [{}]
            )
            known = Identity((now.start(),), self._forgotten_at if is_new else self.step)
            self._adapters[adapter_id(adapter)] = known
        return known

    def on_load_adapter(self, method: Callable[[Adapter], Any], adapter: Adapter) -> Any:
        get_adapter_absolute_path(adapter.lora_path)  # Downloads it, if it is on a hub.
        before = self._record_adapter(adapter)
        is_known = False
        try:
            loaded = method(adapter)
            is_known = self._record_adapter(adapter) is before
            return loaded
        finally:
            if not is_known:
                logger.warning(
                    "UltraKV caches nothing for %s: "
                    "it failed to load, or its files changed meanwhile",
                    adapter.lora_name,
                )
                self._adapters[adapter_id(adapter)] = Identity((), self.step)
