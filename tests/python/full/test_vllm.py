"""Real vLLM gives the same tokens with the connector as without a cache. Each engine runs in a process of its own."""

import multiprocessing
import os
import signal
from concurrent.futures import ProcessPoolExecutor

import clientlib
import engine
import pytest
import vllmlib


def results(outputs):
    completions = [output.outputs[0] for output in outputs]
    return {
        "tokens": [list(completion.token_ids) for completion in completions],
        "logprobs": [completion.cumulative_logprob for completion in completions],
        "cached": [output.num_cached_tokens for output in outputs],
    }


def first_engine(url):
    llm = engine.start(vllmlib.connector(url))
    # A salt of its own keeps each prompt out of both caches.
    alone = results([engine.generate(llm, [prompt], cache_salt=f"salt {at}")[0] for at, prompt in enumerate(engine.PROMPTS)])
    scheduler, preempted = engine.scheduler(llm), []
    preempt = scheduler._preempt_request
    scheduler._preempt_request = lambda *arguments, **options: preempted.append(preempt(*arguments, **options))
    together = results(engine.generate(llm, engine.PROMPTS))
    return alone, together, len(preempted)


def restarted_engine(url, pids):
    llm = engine.start(vllmlib.connector(url))
    runs = {"restarted": results(engine.generate(llm, engine.PROMPTS))}
    assert llm.reset_prefix_cache()
    connector = engine.scheduler(llm).connector
    allocated = connector.update_state_after_alloc

    def pause_before_the_load(*arguments):
        allocated(*arguments)
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)

    connector.update_state_after_alloc = pause_before_the_load
    try:
        runs["paused"] = results(engine.generate(llm, engine.PROMPTS))
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
    assert engine.scheduler(llm).kv_cache_manager.usage == 0
    return runs


def in_a_process(function, *arguments):
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(function, *arguments).result()


def test_the_same_tokens_with_preemption_after_a_restart_and_with_paused_nodes(cluster, monkeypatch):
    for name, value in vllmlib.ENVIRONMENT.items():
        monkeypatch.setenv(name, value)
    alone, together, preemptions = in_a_process(first_engine, clientlib.url(cluster.nodes[0]))
    runs = in_a_process(restarted_engine, clientlib.url(cluster.nodes[1]), [node.process.pid for node in cluster.nodes])
    assert alone["cached"] == [0] * 4 and preemptions > 0
    assert runs["restarted"]["cached"] == [4 * engine.BLOCK_TOKENS] * 4
    for run in (together, *runs.values()):
        assert run["tokens"] == alone["tokens"]
        assert run["logprobs"] == pytest.approx(alone["logprobs"], abs=1e-2)
