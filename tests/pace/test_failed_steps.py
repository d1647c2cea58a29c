"""A step can run to its end with wrong numbers. vLLM raises where it reads the output, and may then recover."""

from types import SimpleNamespace

import pytest
from vllm.v1.fault_tolerance.engine_core_sentinel import EngineCoreSentinel
from vllm.v1.request import RequestStatus

from pace import Cache, Engine, tiers, workloads

LENGTH = 2048
SOUND = workloads.prompt(LENGTH, "sound")
SPOILT = workloads.prompt(LENGTH, "spoilt")


def fail_a_step(core):
    """The ranks finish all steps that are queued, but the scheduler gets no output. vLLM then aborts the requests."""
    core.add(SPOILT, 10)
    while not core.step():
        pass
    while core.vllm.batch_queue:
        future, *_ = core.vllm.batch_queue.pop()
        future.result()
    EngineCoreSentinel._clear_contaminated_blocks(SimpleNamespace(engine=core.vllm))
    core.vllm.scheduler.finish_requests(None, RequestStatus.FINISHED_ABORTED)
    core.vllm.scheduler.processed_step_seq = core.vllm.scheduler.sched_step_seq
    core.unanswered.clear()


@pytest.mark.parametrize("ranks", [1, 2])
def test_no_other_engine_loads_the_pages_of_a_failed_step(ranks):
    with Cache() as cache:
        with Engine(cache, ranks=ranks, gpu_tokens=4 * LENGTH) as engine:
            _, counts = engine.run(fail_a_step)
            engine.run(workloads.batch, [SOUND])
            assert engine.run(tiers.leaked_pages)[0] == 0
            engine.run(tiers.stop)
        with Engine(cache, ranks=ranks) as reader:
            loaded, _ = reader.run(workloads.one_by_one, [SPOILT, SOUND])
    assert loaded == [0, LENGTH]
    assert counts["saves_skipped_fault"] > 0
