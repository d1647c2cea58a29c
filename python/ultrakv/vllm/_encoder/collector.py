"""Asks the workers for their counts, where vLLM does not deliver their reports."""

from __future__ import annotations

from concurrent.futures import Future
from typing import Any

from .._vllm_config import VllmConfig
from .names import COUNTS_CALL

# Each worker's counts, and whether it is still saving.
_Responses = list[tuple[dict[str, float], bool]]


def _is_pipeline(config: VllmConfig) -> bool:
    return config.parallel_config.pipeline_parallel_size > 1


def lacks_reports(config: VllmConfig) -> bool:
    """Model runner V1 discards the report of a worker that samples no tokens.

    In a pipeline, that includes the first stage, which encodes and saves.
    """
    if getattr(config, "use_v2_model_runner", True):
        return False
    only_encodes = not config.ec_transfer_config.is_ec_consumer
    is_pooling = config.model_config.runner_type == "pooling"
    return only_encodes or is_pooling or _is_pipeline(config)


class Collector:
    """After a step with saves, asks until they have ended, with one call at a time."""

    def __init__(self, config: VllmConfig, executor: Any) -> None:
        self._executor = executor
        self._is_pipeline = _is_pipeline(config)
        self._must_ask = False
        self._call: Future[_Responses] | None = None

    def note_saves(self) -> None:
        self._must_ask = True

    def poll(self) -> list[dict[str, float]]:
        """Each worker's counts, if a call has returned."""
        if self._must_ask and self._call is None:
            self._must_ask = False
            self._call = self._ask()
        if self._call is None or not self._call.done():
            return []
        responses = self._call.result()
        self._call = None
        if any(is_saving for _, is_saving in responses):
            self._must_ask = True
        return [counts for counts, _ in responses]

    def _ask(self) -> Future[_Responses]:
        call: Future[_Responses]
        if self._is_pipeline:
            # A wait would drain the pipeline. Reading a later step's result completes the call.
            call = self._executor.collective_rpc(COUNTS_CALL, non_block=True)
        else:
            # The first Ray executor has futures only for a step's output.
            # It runs no pipeline with an encoder connector.
            call = Future()
            call.set_result(self._executor.collective_rpc(COUNTS_CALL))
        return call
