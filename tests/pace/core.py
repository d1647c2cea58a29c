"""An engine's own process: vLLM's `EngineCore`, as a workload drives it."""

import functools
import itertools
import os
import queue
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

from vllm import SamplingParams
from vllm.config import set_current_vllm_config
from vllm.v1.engine.core import EngineCore, EngineCoreProc, EngineShutdownState
from vllm.v1.request import Request

from .clock import LockstepClock, WallClock
from .config import adapt_constants
from .executor import PacedExecutor
from .meter import Meter
from .workloads import tokens

# vLLM's loop pauses this long after a step that ran no model.
IDLE_SECONDS = 0.001
WARM_UP_TOKENS = 1024


@dataclass
class Answer:
    """The model's seconds and steps from a request's arrival to its first token."""

    tag: Any
    seconds: float | None = None
    steps: int | None = None
    # Of the prompt's tokens: those that were not computed, and those among them that a connector loaded.
    cached: int = 0
    loaded: int = 0
    # Where a hybrid's cached pages ended, if its hit had to end earlier.
    paged: int = 0
    # The outcome of keeping the prompt, as of the last token.
    retention: str | None = None


class Unanswered(NamedTuple):
    answer: Answer
    request: Request
    arrived_at: float
    arrival_step: int
    on_end: Callable[[Answer], None] | None


class Server(EngineCore):
    """An engine core that stops as the one in a server's process does."""

    engines_running = False
    shutdown_state = EngineShutdownState.RUNNING
    _handle_shutdown = EngineCoreProc._handle_shutdown
    _handle_client_request = EngineCoreProc._handle_client_request
    has_work = EngineCoreProc.has_work
    input_queue = queue.SimpleQueue()

    def _send_abort_outputs(self, requests):
        assert not requests, "a stop aborts requests unless the engine has a `shutdown_timeout`"


class Core:
    def __init__(self, setup, config):
        self._clock = WallClock(setup.stretch) if setup.stretch else LockstepClock()
        self._meter = Meter()
        self._request_ids = map(str, itertools.count())
        self.unanswered = {}
        adapt_constants(setup.cache.scale, self._clock)
        with set_current_vllm_config(config):
            self.vllm = Server(config, functools.partial(PacedExecutor, setup, self._clock, self._meter), True)
        self._executor = self.vllm.model_executor
        self._executor.scheduler = self.vllm.scheduler
        if setup.connector:
            self._meter.watch(self.vllm.scheduler.connector, "scheduler_hooks_cpu")

    def now(self):
        """In the model's seconds."""
        return self._clock.now() / self._clock.stretch

    def advance_to(self, moment):
        self._clock.advance_to(moment * self._clock.stretch)

    def add(self, prompt, output_tokens=1, *, loads=True, saves=True, keep_seconds=None, cache_salt=None, tag=None, on_end=None):
        """Adds a request. Later steps fill in the `Answer` that it returns, and pass it to `on_end` after the last token."""
        sampling = SamplingParams(max_tokens=output_tokens, ignore_eos=True, skip_reading_prefix_cache=not loads)
        hasher = self.vllm.request_block_hasher
        request = Request(next(self._request_ids), prompt, sampling, None, cache_salt=cache_salt, block_hasher=hasher)
        if not saves:
            request.kv_transfer_params = {"ultrakv_save": False}
        elif keep_seconds:
            request.kv_transfer_params = {"ultrakv_keep": keep_seconds}
        answer = Answer(tag)
        self.unanswered[request.request_id] = Unanswered(answer, request, self.now(), self._executor.finished_steps, on_end)
        self._meter.add(prompts=1, prompt_tokens=len(prompt))
        self.vllm.add_request(request)
        return answer

    def abort(self, request_id):
        del self.unanswered[request_id]
        self.vllm.abort_requests([request_id])

    def step(self):
        """One turn of vLLM's loop. Returns whether it started the model."""
        batches, has_run_model = self.vllm.step_fn()
        for batch in (batches or {}).values():
            if batch.scheduler_stats:
                self._meter.add_statistics(batch.scheduler_stats.kv_connector_stats or {})
            for output in batch.outputs:
                self._record(output)
        if not has_run_model and self.vllm.scheduler.has_requests():
            self.advance_to(self.now() + IDLE_SECONDS)
        return has_run_model

    def _record(self, output):
        assert output.new_token_ids, f"a request ended with {output.finish_reason}"
        answer, request, arrived_at, arrival_step, on_end = self.unanswered[output.request_id]
        if answer.seconds is None:
            answer.seconds = self.now() - arrived_at
            answer.steps = self._executor.finished_steps - arrival_step
            answer.cached = output.prefill_stats.num_cached_tokens
            answer.loaded = output.prefill_stats.num_external_cached_tokens
            answer.paged = request.shared_prefix_boundary
        if output.finished:
            answer.retention = (output.kv_transfer_params or {}).get("ultrakv_retention")
            del self.unanswered[output.request_id]
            if on_end:
                on_end(answer)

    def has_work(self):
        return self.vllm.scheduler.has_requests() or bool(self.vllm.batch_queue)

    def drain(self):
        """Steps until all requests and saves have ended."""
        while self.has_work():
            self.step()
        self._clock.settle()

    def warm_up(self):
        self.add(tokens(f"warm-up {os.getpid()}", WARM_UP_TOKENS))

    def forget(self):
        self.drain()
        assert self.vllm.reset_prefix_cache(), "vLLM refused to reset its prefix cache"
        # After a reset the connector checks the weights, which should not delay a request that is measured.
        self.add(tokens("after a reset", 32), saves=False)
        self.drain()

    def counts(self):
        self.drain()
        return self._executor.counts()

    def begin_stop(self):
        """Requests a stop, as a signal would. The engine may then have more work."""
        if self.vllm.shutdown_state == EngineShutdownState.RUNNING:
            self.vllm.shutdown_state = EngineShutdownState.REQUESTED
        self.vllm._handle_shutdown()

    def shut_down(self):
        self.drain()
        self._executor.shutdown()
        self.vllm.scheduler.shutdown()


def serve(pipe, setup, config):
    """Serves an `Engine`. A message without a function is a submitted request."""
    core = Core(setup, config)
    while True:
        while core.has_work() and not pipe.poll():
            core.step()
        function, arguments, options = pipe.recv()
        if function is None:
            core.add(*arguments, **options, on_end=pipe.send)
        else:
            result = function(core, *arguments, **options)
            core.drain()
            pipe.send(result)
