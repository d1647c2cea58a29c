"""The recorded load and the stand-ins for Mooncake and for a folder of files, on which `pace-fleet` rests."""

import itertools

import pytest

from pace import QWEN_3_5, Cache, Engine, file_tier, mooncake, sessions, traffic, workloads
from pace.engine import MOONCAKE
from pace.sessions import Turn


def common_tokens(first, second):
    return sum(1 for _ in itertools.takewhile(lambda pair: pair[0] == pair[1], zip(first, second, strict=False)))


def test_a_replayed_turn_shares_what_was_recorded_and_sessions_share_nothing():
    recorded = [Turn(0, 1000, 5, -1, 0), Turn(10, 2000, 5, 0, 960), Turn(9000, 1500, 5, 1, 1280), Turn(9001, 700, 5, 2, 640)]
    requests = list(sessions.replay([recorded], at_once=1, count=12))
    first = next(at for at, request in enumerate(requests) if at and request.prompt_tokens == 1000)
    session = requests[first : first + 4]
    prompts = [traffic.tokens(request) for request in session]
    assert [common_tokens(*pair) // 64 * 64 for pair in itertools.pairwise(prompts)] == [960, 1280, 640]
    assert traffic.repeated_tokens(requests, 64)[first : first + 4] == [0, 960, 1280, 640]
    assert [round(request.time - session[0].time) for request in session] == [0, 10, 310, 311]
    assert common_tokens(prompts[0], traffic.tokens(requests[first + 4])) < 4


def test_the_store_evicts_the_objects_whose_leases_ended_first():
    store = mooncake.Store(capacity=100)
    for key in range(9):
        assert store.put([key], [10]) == [0]
        store.advance(1)
    assert store.probe([0]) == store.lease([1]) == [1]
    store.put([9], [10])
    assert store.probe(range(10)) == [0, 1, 0, 1, 1, 1, 1, 1, 1, 1]


def test_the_cleaner_deletes_the_ends_of_the_prompts_that_were_used_least_recently():
    folder = file_tier.Folder(capacity=50)
    assert [folder.write(paths, 10) for paths in ("ab", "cde", "ab")] == [2, 3, 0]
    folder.write("f", 10)
    assert [folder.use(paths) for paths in ("ab", "cde", "f")] == [2, 2, 1]
    assert folder.written_bytes() == 60


@pytest.mark.parametrize("is_selective", [False, True])
def test_vllms_mooncake_connector_shares_a_hybrids_prompt_through_the_store(is_selective):
    prompt = workloads.prompt(3 * QWEN_3_5.page_tokens(4))
    with Cache(nodes=0, scale=256) as cache, mooncake.Master() as master:
        store = master.Store(1 << 30)
        mooncake.install(store, cache.control, is_selective)
        for port, expected in enumerate([0, len(prompt) - 1]):
            options = {"lookup_rpc_port": port, "lookup_timeout_s": 60}
            with Engine(cache, model=QWEN_3_5, ranks=4, connector=MOONCAKE, options=options) as engine:
                (answer,), _ = engine.run(workloads.batch, [prompt], output_tokens=2)
            assert answer.loaded == expected
        assert store.moved_bytes()["load"] > 0
