"""A request reads the pages that its own tokens would give, whichever engine stored them and however they travel."""

import pytest

from pace import LLAMA_8B, LLAMA_70B, Cache, Engine, WrongPagesError, workloads

LENGTH = 1024
PROMPT = workloads.prompt(LENGTH)
PATHS = {"ipc": {}, "staged": {"gpu_ipc": False}, "tcp": {"transport": "tcp"}}


@pytest.fixture
def cache():
    with Cache(gib=16) as cache:
        yield cache


def checking_engine(cache, ranks=1, path="ipc", **fields):
    return Engine(cache, ranks=ranks, options=PATHS[path], gpu_tokens=4 * LENGTH, checks_pages=True, **fields)


def assert_loads_prompt(cache, ranks, path, model):
    with checking_engine(cache, ranks, path, model=model) as reader:
        _, counts = reader.run(workloads.batch, [PROMPT])
    assert counts["prefilled_tokens"] == 1
    assert counts["checked_tokens"] == ranks * LENGTH


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("ranks", [1, 4, 8])
def test_a_new_engine_reads_the_right_pages(cache, ranks, path):
    model = LLAMA_8B if ranks == 1 else LLAMA_70B
    with checking_engine(cache, ranks, path, model=model) as writer:
        _, counts = writer.run(workloads.batch, [PROMPT])
    assert (counts["staged"] == 0) == (path == "ipc")
    assert_loads_prompt(cache, ranks, path, model)


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize(("writers", "readers"), [(1, 4), (4, 1), (8, 2)])
def test_an_engine_of_another_size_reads_the_right_pages(cache, writers, readers, path):
    with checking_engine(cache, writers) as writer:
        writer.run(workloads.batch, [PROMPT])
    assert_loads_prompt(cache, readers, path, LLAMA_8B)


def test_engines_of_two_sizes_store_one_prompt_at_once(cache):
    with checking_engine(cache, 1) as small, checking_engine(cache, 4, first_gpu=4) as large:
        small.submit(PROMPT, tag="small")
        large.submit(PROMPT, tag="large")
        assert small.receive().tag == "small"
        assert large.receive().tag == "large"
    assert_loads_prompt(cache, 2, "ipc", LLAMA_8B)


@pytest.mark.parametrize("ranks", [1, 2])
def test_chats_that_overflow_the_gpu_read_the_right_pages(cache, ranks):
    with checking_engine(cache, ranks) as engine:
        _, counts = engine.run(workloads.chats, 4, system_tokens=100, opening_tokens=1500, reply_tokens=8)
    assert counts["hit_tokens"] > 0


def test_the_check_notices_a_flipped_bit(cache):
    with checking_engine(cache) as engine:
        (cache.control / "corrupt-0").touch()
        engine.run(workloads.batch, [PROMPT])
        engine.forget()
        with pytest.raises(WrongPagesError):
            engine.run(workloads.batch, [PROMPT])
