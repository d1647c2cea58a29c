"""The vLLM connector where CUDA refuses to pin its staging memory."""

import sys
import threading
from types import SimpleNamespace

import fake_torch
import pytest
from test_connector import hand_over, start
from ultrakv.vllm import _staging

NOT_SUPPORTED = 801


@pytest.fixture
def runtime(monkeypatch):
    """Pins `runtime.pins_left` times. Like CUDA, it leaves each refusal as the last error of the calling thread."""
    cuda = sys.modules["torch"].cuda
    runtime = SimpleNamespace(pins_left=0, failed_threads=[], cudaHostUnregister=fake_torch.unregister)

    def register(*arguments):
        if runtime.pins_left:
            runtime.pins_left -= 1
            return fake_torch.register(*arguments)
        runtime.failed_threads.append(threading.current_thread())
        return NOT_SUPPORTED

    def check_error(result):
        if result:
            raise RuntimeError("operation not supported")

    runtime.cudaHostRegister = register
    monkeypatch.setattr(cuda, "cudart", lambda: runtime)
    monkeypatch.setattr(cuda, "check_error", check_error)
    return runtime


@pytest.mark.parametrize("pins", [0, 1])
@pytest.mark.parametrize("is_replaced", [False, True])
def test_pages_pass_through_memory_that_is_not_pinned(node, runtime, caplog, monkeypatch, pins, is_replaced):
    runtime.pins_left = pins
    if is_replaced:
        prepare = _staging.Staging.prepare

        def outgrow(staging, stored):
            staging._chunk_bytes = 0
            prepare(staging, stored)

        monkeypatch.setattr(_staging.Staging, "prepare", outgrow)
    with start(node, gpu_ipc=False) as engine:
        hand_over(engine, engine)
        assert len(runtime.failed_threads) > 1
        assert not [thread for thread in runtime.failed_threads if thread.is_alive()]
    assert caplog.text.count("cannot pin its staging memory") == 1
    assert not fake_torch.pinned
