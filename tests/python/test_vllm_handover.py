"""The vLLM connector without vLLM: a prefill is answered once a decoder can load its prompt."""

import queue
import threading
from collections import namedtuple
from types import SimpleNamespace as Object

import fake_vllm
import numpy as np
import pytest
from fake_vllm import Engine
from harness import testbed
from harness.testbed import chain
from test_vllm_connector import BY_LAYER, matched, new_request, unsettled
from ultrakv._connection import Connection
from ultrakv.vllm import _handovers, _release


@pytest.fixture
def may_store(monkeypatch):
    """Stores wait for this event."""
    event = threading.Event()
    store = Connection.store
    monkeypatch.setattr(Connection, "store", lambda *arguments: event.wait(60) and store(*arguments))
    return event


def prefill(engine, keys, *also_answered):
    request = new_request(keys, kv_transfer_params={"do_remote_decode": True})
    assert matched(engine, request) == 0
    engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks([1, 2, 3]), 0)
    engine.step({request.request_id: (9, [1, 2, 3])}, unsettled, answered=[request.request_id, *also_answered])
    return request.request_id


def test_steps_and_other_responses_go_on_while_a_prompt_is_stored(node, may_store):
    with Engine(testbed.url(node), BY_LAYER) as engine:
        name = prefill(engine, keys := chain(2), "other")
        engine.step(call=unsettled, answered=["later"])
        assert engine.responses == ["other", "later"] and engine.scheduler.has_pending_push_work()
        may_store.set()
        engine.step()
        assert engine.responses[2:] == [name] and not engine.scheduler.has_pending_push_work()
        assert matched(engine, new_request(keys)) == 8


def test_a_server_responds_between_steps_and_only_once(node, may_store, monkeypatch):
    monkeypatch.setattr(fake_vllm.EngineCore, "output_queue", sent := queue.Queue())
    with Engine(testbed.url(node), BY_LAYER) as engine, Engine(testbed.url(node), BY_LAYER) as decoder:
        name = prefill(engine, keys := chain(2))
        assert matched(decoder, new_request(keys)) == 0 and sent.empty()
        may_store.set()
        _, batch = sent.get(timeout=60)
        assert [output.request_id for output in batch.outputs] == [name]
        assert matched(decoder, new_request(keys)) == 8
        engine.step()
        assert not engine.responses


def test_behind_a_stalled_save_no_response_waits_until_it_ends(node, may_store, monkeypatch):
    monkeypatch.setattr(_handovers, "monotonic", lambda: 0)
    with Engine(testbed.url(node), BY_LAYER) as engine:
        late = prefill(engine, chain(2))
        monkeypatch.setattr(_handovers, "monotonic", lambda: 1000)
        engine.step(call=unsettled)
        behind = prefill(engine, chain(2))
        assert engine.scheduler.get_kv_connector_stats().data["handovers_skipped"] == 2
        may_store.set()
        engine.step()
        may_store.clear()
        prefill(engine, chain(2))
        may_store.set()
        assert engine.responses == [late, behind]


def test_log_probabilities_move_with_their_responses():
    logprobs = namedtuple("Logprobs", "logprob_token_ids logprobs sampled_token_ranks cu_num_generated_tokens")

    def response(*rows):
        return _release.Response(Object(), logprobs(np.array(rows), -np.array(rows), np.array(rows)[:, 0], None))

    _release.set_responses(batch := Object(), [response([1], [2]), _release.Response(Object(), None), response([3, 4])])
    *tables, starts = batch.packed_logprobs
    assert [table.tolist() for table in tables] == [[[1, 0], [2, 0], [3, 4]], [[-1, 0], [-2, 0], [-3, -4]], [1, 2, 3]]
    assert starts == [0, 2, 2]
