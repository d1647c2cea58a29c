"""A step can run to its end with wrong numbers. vLLM raises where it reads the output, and may then recover."""

from types import SimpleNamespace

import pytest
from vllm.v1.fault_tolerance.engine_core_sentinel import EngineCoreSentinel
from vllm.v1.request import RequestStatus

from pace import Cache, Engine, tiers, workloads

LENGTH = 2048
SOUND = workloads.prompt(LENGTH, "sound")
SPOILT = workloads.prompt(LENGTH, "spoilt")


def fail_a_step(core, reaches_the_hooks):
    """The scheduler gets no output of the steps that are queued. vLLM then aborts the requests."""
    executor = core.vllm.model_executor
    call_ranks = executor._call_ranks
    if not reaches_the_hooks:
        executor._call_ranks = lambda *_, **__: []
    core.add(SPOILT, 10, loads=False)
    while not core.vllm.batch_queue:
        core.step()
    executor._call_ranks = call_ranks
    while core.vllm.batch_queue:
        future, *_ = core.vllm.batch_queue.pop()
        if reaches_the_hooks:
            future.result()
    EngineCoreSentinel._clear_contaminated_blocks(SimpleNamespace(engine=core.vllm))
    core.vllm.scheduler.finish_requests(None, RequestStatus.FINISHED_ABORTED)
    core.vllm.scheduler.processed_step_seq = core.vllm.scheduler.sched_step_seq
    core.unanswered.clear()


@pytest.mark.parametrize(("ranks", "reaches_the_hooks"), [(1, True), (2, True), (2, False)])
def test_no_other_engine_loads_the_pages_of_a_failed_step(ranks, reaches_the_hooks):
    with Cache() as cache:
        with Engine(cache, ranks=ranks, gpu_tokens=4 * LENGTH) as engine:
            _, counts = engine.run(fail_a_step, reaches_the_hooks)
            engine.run(workloads.batch, [SOUND])
            assert engine.run(tiers.leaked_pages)[0] == 0
            engine.run(tiers.stop)
        with Engine(cache, ranks=ranks) as reader:
            loaded, _ = reader.run(workloads.one_by_one, [SPOILT, SOUND])
    assert loaded == [0, LENGTH]
    assert counts["saves_skipped_fault"] > 0
