"""The rule that chooses between loading and computing, for Llama 8B at an H100's pace and on a stopped clock."""

from types import SimpleNamespace as Object

import fake_vllm
import pytest
from harness import testbed
from test_vllm_connector import BY_LAYER, compute, matched, new_request
from ultrakv.vllm import _costs
from ultrakv.vllm._config import Options
from ultrakv.vllm._costs import Costs, Situation
from ultrakv.vllm._disk import DiskTime
from ultrakv.vllm._messages import Report, Sample

IDLE = Situation(is_running=False, has_prompts=False, backlog=0)
BUSY = Situation(is_running=True, has_prompts=True, backlog=0)


@pytest.fixture
def costs(monkeypatch, request):
    """Steps take 10 ms, and the last ones have prefilled 2 048 tokens in 66 ms more."""
    block_tokens = getattr(request, "param", 16)
    elapsed = []
    monkeypatch.setattr(_costs, "monotonic", lambda: sum(elapsed))
    config = fake_vllm.config("", 1, {})
    config.model_config.hf_text_config = Object(hidden_size=4096)
    config.device_config.device_type = "cuda"
    components = Object(block_tokens=block_tokens, attachments=[], full_share=1, hit_bytes=lambda start, end: (end - start) << 21)
    costs = Costs(config, Options(), components)
    for tokens in (0, 2048, 2048):
        costs.begin_step(step := object(), tokens, 1)
        elapsed.append(0.010 + tokens * 32e-6)
        costs.end_step(step)
    return costs


@pytest.mark.parametrize("costs", [12_288], indirect=True)
def test_a_prefill_is_timed_although_a_block_is_longer_than_a_step(costs):
    assert costs.prefill_seconds(0, 1) == pytest.approx(costs.work(0, 12_288) * 32e-6)


def test_only_layers_of_full_attention_make_deep_tokens_dearer():
    def added_work(full_share):
        config = fake_vllm.config("", 1, {})
        config.model_config.hf_text_config = Object(hidden_size=4096)
        components = Object(block_tokens=16, full_share=full_share, hit_bytes=lambda start, end: 1)
        return Costs(config, Options(), components).work(0, 128_000) - 128_000

    assert added_work(1) == pytest.approx(4 * added_work(0.25)) and added_work(1) > added_work(0) == 0


def time_link(costs, gbit):
    costs.learn(Report(load_samples=[Sample(10**9, 8 / gbit)]))


@pytest.mark.parametrize(
    ("tokens", "gbit", "situation", "loads"),
    [
        (512, 400, IDLE, True),
        (512, 10, IDLE, False),
        (512, 400, BUSY, False),
        (512, 400, BUSY._replace(backlog=8192), True),
        (512, 400, BUSY._replace(has_prompts=False), True),
        (8192, 400, BUSY, True),
        (8192, 25, IDLE, False),
        # Attention makes deep tokens dearer.
        (128_000, 25, IDLE, True),
        # It takes longer than the option `timeout`.
        (256_000, 25, IDLE, True),
    ],
)
def test_a_hit_is_loaded_only_if_that_is_quicker(costs, tokens, gbit, situation, loads):
    time_link(costs, gbit)
    assert costs.should_load(0, tokens // 16, situation) == loads


@pytest.mark.parametrize(("tokens", "gbps", "loads"), [(4096, 25, True), (4096, 2, False), (128_000, 2, True), (128_000, 0.5, False)])
def test_a_hit_on_disk_is_loaded_only_if_that_is_quicker_and_may_then_take_as_long_as_it_needs(costs, tokens, gbps, loads):
    time_link(costs, 400)
    disk = DiskTime(0.0, (tokens << 17) / gbps / 1e9)
    assert costs.should_load(0, tokens // 16, IDLE, disk) == loads
    assert costs.load_limit(0, tokens // 16, disk) > disk.seconds


def test_busy_or_late_disks_delay_only_the_loads_from_disk(costs):
    def loads():
        return costs.should_load(0, 256, IDLE), costs.should_load(0, 256, IDLE, DiskTime(0.0, 0.01))

    time_link(costs, 400)
    assert not costs.should_load(0, 256, IDLE, DiskTime(5.0, 0.01))
    costs.begin_load("long", 0, 8000, DiskTime(0.0, 8.0))
    assert loads() == (True, False)
    costs.end_load("long")
    assert loads() == (True, True)
    costs.learn(Report(late_disk_loads=["long"]))
    assert loads() == (True, False)


def test_a_batch_is_divided_between_a_slow_link_and_the_model(costs):
    time_link(costs, 10)
    loads = 0
    while costs.should_load(0, 48, IDLE._replace(backlog=(39 - loads) * 768)):
        costs.begin_load(str(loads), 0, 48)
        loads += 1
    # They take 0.72 s, and computing the other 31 takes 0.77 s.
    assert loads == 9


def test_a_long_hit_times_a_slow_link_again_with_its_first_blocks(costs):
    time_link(costs, 10)
    assert [costs.trial_blocks(0, blocks, IDLE) for blocks in (512, 2048)] == [0, 16]


def test_one_slow_load_does_not_outweigh_quick_saves(costs):
    costs.learn(Report(save_samples=[Sample(10**9, 0.02)]))
    for loads in (True, True, False):
        time_link(costs, 10)
        assert costs.should_load(0, 512, IDLE) == loads


def test_without_long_hits_a_slow_link_is_tried_again_later(costs):
    time_link(costs, 10)
    for _ in range(32):
        assert not costs.should_load(0, 512, IDLE)
        costs.declined_load()
        costs.begin_step(object(), 0, 0)
    assert costs.should_load(0, 512, IDLE)
    costs.begin_load("trial", 0, 512)
    assert not costs.should_load(0, 512, IDLE)
    time_link(costs, 400)
    costs.end_load("trial")
    assert costs.should_load(0, 512, IDLE)


def test_an_unknown_link_is_timed_before_many_loads_queue_for_it(costs):
    assert not costs.must_time_link()
    costs.begin_load("first", 0, 512)
    assert costs.must_time_link()
    time_link(costs, 400)
    assert not costs.must_time_link()


@pytest.mark.parametrize(("margin", "tokens"), [(0, 0), (10_000, 8)])
def test_the_connector_follows_the_rule_within_its_margin(node, margin, tokens):
    with fake_vllm.Engine(testbed.url(node), BY_LAYER, load_margin=margin) as engine:
        compute(engine, keys := testbed.chain(2))
        engine.scheduler._scheduler._costs.learn(Report(load_samples=[Sample(1000, 1000)]))
        assert matched(engine, new_request(keys)) == tokens
