"""vLLM's executor for stand-in ranks. As in vLLM, one rank runs in the scheduler's process, and several have a process each."""

import functools
import pickle
from operator import methodcaller
from types import SimpleNamespace

from vllm.v1.executor.abstract import Executor
from vllm.v1.outputs import ModelRunnerOutput

from . import rank, specs
from .contents import Sequence
from .models import OUTPUT_TOKEN
from .process import Child


class PacedExecutor(Executor):
    def __init__(self, setup, clock, meter, config):
        self._setup = setup
        self._clock = clock
        self._meter = meter
        super().__init__(config)

    def _init_executor(self):
        # `Core` sets it. Reading requests from it saves keeping a copy of their state, as a real runner does.
        self.scheduler = None
        self.finished_steps = 0
        self._own_rank = None
        self._children = []
        self._output = None

    @classmethod
    def supports_async_scheduling(cls):
        return True

    def check_health(self):
        """A rank that has failed shows when its pipe is read."""

    def get_kv_cache_layer_configs(self):
        return [specs.layer_configs(self._setup)] * self._setup.ranks

    def extensible_kv_cache_unsupported_reason(self, layer_configs):
        # The ranks are forked later, from a process that must not have used the driver.
        child = Child(rank.report_mapping, self._setup, self.vllm_config, self._clock)
        reason = child.pipe.recv()
        child.kill()
        return reason

    def get_supported_kv_cache_layouts(self):
        return [list(self._setup.model.layouts)] * self._setup.ranks

    def determine_available_memory(self):
        setup = self._setup
        return [int(setup.gpu_tokens * setup.rank_token_bytes) // setup.cache.scale] * setup.ranks

    def initialize_from_config(self, kv_cache_configs):
        for number, cache_config in enumerate(kv_cache_configs):
            arguments = (self._setup, self.vllm_config, cache_config, number, self._clock)
            if self._setup.ranks == 1:
                self._own_rank = rank.Rank(*arguments, self._meter)
            else:
                self._children.append(Child(rank.serve, *arguments))

    def collective_rpc(self, method, timeout=None, args=(), kwargs=None, non_block=False):
        # vLLM's other calls at its start prepare a real model.
        if self.scheduler is None and not method.startswith("ultrakv"):
            return []
        return self._call_ranks(methodcaller(method, *args, **kwargs or {}))

    def _call_ranks(self, call, wants_reply=True):
        if self._own_rank:
            return [call(self._own_rank)]
        # Ranks may wait for each other, so all get the call before any reply is awaited.
        message = pickle.dumps((call, wants_reply))
        for child in self._children:
            child.pipe.send_bytes(message)
        return [child.pipe.recv() for child in self._children if wants_reply]

    def _sequence(self, request, span, step):
        tokens = request.prompt_token_ids[: span.stop] + [OUTPUT_TOKEN] * (span.stop - request.num_prompt_tokens)
        tables = self.scheduler.kv_cache_manager.get_block_ids(request.request_id)
        by_group = (step.mamba_prefill_checkpoints or {}).items()
        exports = {group: by_request[request.request_id] for group, by_request in by_group if request.request_id in by_request}
        return Sequence(tokens, tables, span.start, exports)

    def execute_model(self, scheduler_output, non_block=False):
        output = ModelRunnerOutput(list(scheduler_output.num_scheduled_tokens))
        spans = []
        sequences = []
        for request_id, count in scheduler_output.num_scheduled_tokens.items():
            request = self.scheduler.requests[request_id]
            # The scheduler has already counted this step's tokens as computed.
            span = range(request.num_computed_tokens - count, request.num_computed_tokens)
            spans.append(span)
            output.sampled_token_ids.append([OUTPUT_TOKEN] if span.stop >= request.num_tokens else [])
            if span.start < request.num_prompt_tokens:
                self._meter.add(prefilled_tokens=count)
            if self._setup.checks_pages:
                sequences.append(self._sequence(request, span, scheduler_output))
        seconds = self._setup.model.step_seconds(spans, self._setup.gpus or self._setup.ranks) if spans else 0
        self._meter.add(model_seconds=seconds)
        self._call_ranks(methodcaller("launch", scheduler_output, seconds, sequences), wants_reply=False)
        self._output = SimpleNamespace(result=functools.partial(self._collect, output))
        return self._output

    def sample_tokens(self, grammar_output, non_block=False):
        return self._output

    def _collect(self, output):
        if self._clock.is_lockstep:
            self._clock.settle()
            self._clock.advance_to(max(self.collective_rpc("settle")))
        reports = [ModelRunnerOutput([], kv_connector_output=report) for report in self.collective_rpc("collect")]
        merged = self.kv_output_aggregator.aggregate(reports) if self._children and self.kv_output_aggregator else reports[0]
        output.kv_connector_output = merged.kv_connector_output
        self.finished_steps += bool(output.req_ids)
        return output

    def counts(self):
        counts = self._meter.read()
        counts["steps"] = self.finished_steps
        return sum(self.collective_rpc("counts"), counts) if self._children else counts

    def shutdown(self):
        self.collective_rpc("shutdown")
        for child in self._children:
            child.kill()
