"""The connector among real vLLM's other features: preemption, pauses, other connectors, a prefiller, codecs, metrics and events."""

import os
import signal

import engine
import pytest
from engine import Engine, generate, prompt, scheduler, write_model
from harness import testbed, vllm_servers

PROMPTS = [prompt(1, 300)]


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return write_model("llama", tmp_path_factory.mktemp("model"))


@pytest.fixture(scope="module")
def alone(model):
    with Engine(model) as alone:
        yield alone


def connector(node, **options):
    return vllm_servers.connector(testbed.url(node), **{"lookup_timeout": 30} | options)


def signal_before_the_load(llm, pids, number):
    allocated = scheduler(llm).connector.update_state_after_alloc

    def interrupted(request, blocks, tokens):
        allocated(request, blocks, tokens)
        while tokens and pids:
            os.kill(pids.pop(), number)

    scheduler(llm).connector.update_state_after_alloc = interrupted


@pytest.mark.parametrize("share_pages", [False, True])
def test_the_same_tokens_with_preemption_after_a_restart_and_with_a_paused_node(own_node, model, alone, share_pages):
    expected, pid = alone.generate(engine.PROMPTS), own_node.process.pid
    with Engine(model, connector(own_node), disable_log_stats=False, **engine.CROWDED) as first:
        runs = [first.generate(engine.PROMPTS)]
        assert first.run(counters)["vllm:num_preemptions"] > 0
    with Engine(model, connector(own_node, share_pages=share_pages, lookup_timeout=2, timeout=3), **engine.CROWDED) as second:
        runs.append(second.generate(engine.PROMPTS))
        assert runs[-1].cached == [4 * engine.BLOCK_TOKENS] * 4
        assert second.run(has_shared_pages) == share_pages
        second.reset()
        second.run(lambda llm: signal_before_the_load(llm, [pid], signal.SIGSTOP))
        runs.append(second.generate(engine.PROMPTS))
        testbed.kill(own_node)
        assert second.run(lambda llm: scheduler(llm).kv_cache_manager.usage) == 0
    for run in runs:
        assert run.tokens == expected.tokens and run.logprobs == pytest.approx(expected.logprobs, abs=1e-2)


def has_shared_pages(_):
    from vllm.distributed.kv_transfer import get_kv_transfer_group

    return get_kv_transfer_group()._worker._shard.groups[0].shared([1]) is not None


def counters(llm):
    return {metric.name: metric.value for metric in llm.get_metrics() if hasattr(metric, "value")}


@pytest.mark.parametrize("family", ["llama", "gemma3_text"])
def test_concurrent_requests_load_their_prefix_once_and_a_failed_load_is_recomputed(own_node, tmp_path, family):
    prompts, pid = [prompt(1, 512) + prompt(seed, 20) for seed in range(2, 10)], own_node.process.pid
    with Engine(write_model(family, tmp_path), connector(own_node), disable_log_stats=False) as served:
        expected = served.generate(prompts, tokens=4).tokens
        served.reset()
        result, counted = served.generate(prompts, tokens=4), served.run(counters)
        assert (result.tokens, result.cached) == (expected, [512] * 8)
        assert (counted["vllm:ultrakv_loads"], counted["vllm:ultrakv_hit_tokens"]) == (1, 512)
        assert counted["vllm:ultrakv_load_bytes"] == counted["vllm:ultrakv_save_bytes"] > 0
        served.reset()
        served.run(lambda llm: signal_before_the_load(llm, [pid], signal.SIGKILL))
        assert served.generate(prompts, tokens=4).tokens == expected
        assert served.run(counters)["vllm:ultrakv_load_failures"] > 0


def test_sleep_and_a_reset_succeed_while_a_save_is_stuck(own_node, model, alone):
    with Engine(model, connector(own_node, lookup_timeout=1)) as served:
        served.generate([prompt(2, 100)])
        with testbed.paused(own_node):
            served.generate([prompt(3, 20)], tokens=50, drain=False)
            assert served.run(lambda llm: scheduler(llm).connector.has_pending_push_work())
            served.run(lambda llm: (llm.sleep(), llm.wake_up()))
        assert served.generate(PROMPTS).tokens == alone.generate(PROMPTS).tokens


@pytest.mark.parametrize("order", [1, -1])
def test_beside_another_connector(own_node, model, alone, order):
    children = [connector(own_node), vllm_servers.connector("", "Other", "other_connector")][::order]
    both = {"kv_connector": "MultiConnector", "kv_role": "kv_both", "kv_connector_extra_config": {"connectors": children}}
    expected, pid = alone.generate(PROMPTS).tokens, own_node.process.pid
    with Engine(model, both, disable_log_stats=False) as served:
        served.generate(PROMPTS, parameters={"broken_tokens": 128})
        # Only a release that starts that request anew has saved it.
        for _ in range(2):
            served.reset()
            result = served.generate(PROMPTS)
            assert result.tokens == expected
        assert result.cached == [288] and served.run(counters)["vllm:ultrakv_hit_tokens"] >= 288
        served.reset()
        served.run(lambda llm: signal_before_the_load(llm, [pid], signal.SIGKILL))
        assert served.generate(PROMPTS).tokens == expected


@pytest.mark.parametrize(("role", "parameters"), [("kv_producer", None), ("kv_both", {"do_remote_decode": True})])
def test_a_prefiller_responds_only_when_the_decoder_can_load_everything(own_node, model, role, parameters):
    def prefill_and_stop(llm):
        generate(llm, [prompt(1, 1000)], tokens=1, parameters=parameters, drain=False)
        os._exit(0)

    with Engine(model, connector(own_node) | {"kv_role": role}) as prefiller, pytest.raises(RuntimeError, match="terminated abruptly"):
        prefiller.run(prefill_and_stop)
    with Engine(model, connector(own_node) | {"kv_role": "kv_consumer"}) as decoder:
        assert decoder.generate([prompt(1, 1000)]).cached == [992]


@pytest.mark.parametrize("has_own_process", [False, True])
def test_held_responses_keep_their_tokens_and_log_probabilities(own_node, model, alone, has_own_process):
    def answer(llm):
        from vllm import SamplingParams

        # Those for one token are prefills.
        sampling = [SamplingParams(max_tokens=tokens, temperature=0, logprobs=top) for tokens, top in ((1, 3), (6, 1), (1, None), (1, 0))]
        outputs = llm.generate([{"prompt_token_ids": prompt(seed, 50)} for seed in range(4)], sampling, use_tqdm=False)
        return [(list(it.outputs[0].token_ids), list(map(sorted, it.outputs[0].logprobs or ()))) for it in outputs]

    producer = connector(own_node) | {"kv_role": "kv_producer"}
    with Engine() as prefiller:
        prefiller.run(lambda _: os.environ.update(VLLM_ENABLE_V1_MULTIPROCESSING=str(int(has_own_process))))
        prefiller.run(lambda _: engine.start(model, producer))
        assert prefiller.run(answer) == alone.run(answer)


def test_a_prefiller_loads_the_last_turn_with_the_answer_of_a_larger_decoder(own_node, model, alone):
    with (
        Engine(model, connector(own_node) | {"kv_role": "kv_producer"}) as prefiller,
        Engine(model, connector(own_node), tensor_parallel_size=2) as decoder,
    ):
        conversation = []
        for turn, cached in enumerate([(0, 288), (352, 640)]):
            conversation += prompt(turn, 300)
            first, answer = prefiller.generate([conversation], tokens=1), decoder.generate([conversation], tokens=70)
            assert (*first.cached, *answer.cached) == cached and answer.tokens == alone.generate([conversation], tokens=70).tokens
            conversation += answer.tokens[0]


def test_a_preempted_request_loads_what_it_had_generated(own_node, model):
    def answer(llm):
        update, computed = scheduler(llm).update_from_output, []
        scheduler(llm).update_from_output = lambda step, output: computed.append(step.total_num_scheduled_tokens) or update(step, output)
        return generate(llm, [prompt(seed, 20) for seed in range(4)], tokens=200).tokens, sum(computed) - 4 * 219

    with Engine(model, **engine.CROWDED) as alone, Engine(model, connector(own_node), **engine.CROWDED) as served:
        (expected, repeated), (tokens, with_cache) = alone.run(answer), served.run(answer)
    assert tokens == expected and with_cache < repeated / 3


def test_a_hung_node_gets_no_pages_that_answers_need(own_node, model, alone):
    producer = connector(own_node, timeout=3600, lookup_timeout=8) | {"kv_role": "kv_producer"}
    with Engine(model, producer, disable_log_stats=False, **engine.CROWDED) as served:
        served.generate([prompt(9, 100)])
        with testbed.paused(own_node):
            assert served.generate(engine.PROMPTS, drain=False).tokens == alone.generate(engine.PROMPTS).tokens
        counted = served.run(counters)
        assert counted["vllm:ultrakv_saves_given_up"] + counted["vllm:ultrakv_saves_skipped_down"] > 0


def test_stored_blocks_are_announced_as_vllm_announces_its_own(own_node, model):
    def events(llm):
        from ultrakv.vllm import _scheduler

        # A save for each step, as vLLM has an event for each.
        batches, _scheduler._SAVE_TOKENS_MIN = [], 0
        scheduler(llm).kv_event_publisher.publish = batches.append
        generate(llm, PROMPTS, cache_salt="salt")
        fields = ("block_hashes", "parent_block_hash", "token_ids", "extra_keys", "block_size", "group_idx", "kv_cache_spec_kind")
        return [(event.medium, [getattr(event, field) for field in fields]) for batch in batches for event in batch.events]

    with Engine(model, connector(own_node), kv_events_config=events_config()) as served:
        published = served.run(events)
    ours, theirs = ([fields for medium, fields in published if medium == wanted] for wanted in ("STORAGE", "GPU"))
    assert ours == theirs and len(ours) == 2


def test_an_idle_engine_announces_the_removal_of_an_erased_users_blocks(own_node, model):
    def stored(llm):
        llm.batches = []
        scheduler(llm).kv_event_publisher.publish = llm.batches.append
        generate(llm, PROMPTS, cache_salt="ann")
        return hashes(llm, "BlockStored")

    def hashes(llm, kind):
        events = (event for batch in list(llm.batches) for event in batch.events if event.medium == "STORAGE")
        return {one for event in events if type(event).__name__ == kind for one in event.block_hashes}

    with Engine(model, connector(own_node), kv_events_config=events_config()) as served:
        announced = served.run(stored)
        assert own_node.post("/api/v1/kv-cache/erase", {"cache_salt": "ann"})[0] == 200
        assert testbed.wait_until(lambda: served.run(lambda llm: hashes(llm, "BlockRemoved")), "the removal") == announced


def events_config():
    from vllm.config import KVEventsConfig

    return KVEventsConfig(enable_kv_cache_events=True, publisher="null")


def test_a_service_that_compresses_gets_declared_blocks_and_the_same_tokens(binary, model):
    settings = {"cache": {"strategy": "compressed"}}
    with testbed.start_node(binary, settings) as node, Engine(model, connector(node)) as served:
        expected = served.generate(PROMPTS)
        served.reset()
        result = served.generate(PROMPTS)
        assert (result.tokens, result.cached) == (expected.tokens, [288])
        assert served.run(lambda llm: scheduler(llm).connector._scheduler._catalog.chains(0)[0].layout.heads) == 2
