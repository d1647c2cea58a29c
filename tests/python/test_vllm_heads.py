"""The vLLM connector without vLLM: engines whose ranks divide the K/V heads or the tokens in different ways."""

import fake_vllm
import numpy as np
import pytest
from fake_vllm import Engine, FullAttentionSpec, MambaSpec, SlidingWindowSpec
from harness import testbed
from harness.testbed import chain
from test_vllm_connector import BY_LAYER, compute, load, matched, new_request
from ultrakv._connection import Connection
from ultrakv.vllm import _catalog, _staging

HEADS, TOKENS, NUMBERS, PAGES, LAYERS = 4, 4, 8, 8, "ab"


@pytest.fixture(autouse=True)
def chunks_of_two_whole_pages(monkeypatch):
    monkeypatch.setattr(_staging, "_CHUNK_BYTES", 2 * len(LAYERS) * HEADS * TOKENS * NUMBERS * 4)


def geometry(heads, order):
    """With "split", the kernel divides each page into two rows."""
    rows = 2 if order == "split" else 1
    tokens, page = TOKENS // rows, heads * TOKENS * NUMBERS
    strides = [page, NUMBERS, heads * NUMBERS, 1] if order == "by token" else [page // rows, tokens * NUMBERS, NUMBERS, 1]
    sizes = {"pages": PAGES, "block_tokens": TOKENS, "page_bytes": 4 * page, "storage_bytes": 4 * page * PAGES * len(LAYERS)}
    offsets = {name: 4 * page * PAGES * at for at, name in enumerate(LAYERS)}
    return sizes | {"shape": [PAGES * rows, heads, tokens, NUMBERS], "strides": strides, "offsets": offsets}


def start(node, ranks, order="by head", **options):
    return Engine(testbed.url(node), geometry(max(1, HEADS // ranks), order), ranks, heads=HEADS, **options)


def views(engine, whole):
    """Each rank's layers as ``[pages][rows][heads][tokens][numbers]``, with its own heads of the whole model's."""
    for rank, memory in enumerate(engine.memories):
        for layer, contents in zip(memory.numbers(), whole, strict=True):
            first, own = rank * HEADS // len(engine.memories), layer.shape[1]
            yield layer.reshape(PAGES, -1, *layer.shape[1:]), contents[:, :, first : first + own]


def save(engine, keys, *tables):
    """Returns the pages of the whole model, and the bytes that were stored."""
    rows, _, tokens, _ = engine.memories[0].geometry["shape"]
    whole = np.random.default_rng(1).integers(1 << 32, size=(len(LAYERS), PAGES, rows // PAGES, HEADS, tokens, NUMBERS), dtype=np.uint32)
    for layer, contents in views(engine, whole):
        layer[:] = contents
    request = new_request(keys)
    engine.scheduler.update_state_after_alloc(request, fake_vllm.blocks(*tables), 0)
    engine.step({request.request_id: (request.num_tokens, *tables)})
    return whole, sum(stats.data.get("save_bytes", 0) for worker in engine.workers if (stats := worker.get_kv_connector_stats()))


@pytest.mark.parametrize("order", ["by head", "split", "by token"])
@pytest.mark.parametrize(("writers", "readers"), [(1, 2), (2, 1), (4, 8), (8, 1)])
@pytest.mark.parametrize("is_shared", [False, True])
def test_each_rank_gets_its_heads_from_an_engine_of_another_size(node, connect, order, writers, readers, is_shared):
    keys, allocate = chain(3), connect(node).buffer if is_shared else bytearray
    with start(node, writers, order) as writer, start(node, readers, order, allocate=allocate) as reader:
        whole, stored = save(writer, keys, [1, 2, 3, 4])
        assert stored == whole[:, :3].nbytes
        assert not load(reader, keys, [7, 4, 5])[1]
        for layer, contents in views(reader, whole):
            assert np.array_equal(layer[[7, 4, 5]], contents[1:4]) and not layer[[0, 1, 2, 3, 6]].any()


def assert_loads(reader, keys, whole):
    assert not load(reader, keys, [7, 4, 5])[1]
    assert all(np.array_equal(layer[[7, 4, 5]], contents[1:4]) for layer, contents in views(reader, whole))


def chains(engine):
    """The parts of each chain in which the engine stores a prompt."""
    matched(engine, new_request(chain(1)))
    return [name.parts for name in engine.scheduler._scheduler._catalog.chains(0)]


@pytest.mark.parametrize(("ranks", "parts"), [(1, 1), (4, 4), (8, 4)])
def test_a_prompt_is_one_chain(node, ranks, parts):
    with start(node, ranks) as engine:
        assert chains(engine) == [parts]


def test_head_ranges_is_ignored_with_a_warning(node):
    with pytest.warns(FutureWarning, match="head_ranges has no effect"), start(node, 2, head_ranges=1) as engine:
        assert chains(engine) == [2]


@pytest.mark.parametrize(("writers", "readers"), [(1, 4), (4, 2)])
def test_blocks_with_a_layout_are_shared_between_sizes(node, writers, readers):
    with start(node, writers, declare_layout=True) as writer, start(node, readers, declare_layout=True) as reader:
        whole, _ = save(writer, keys := chain(3), [1, 2, 3, 4])
        assert_loads(reader, keys, whole)


@pytest.mark.parametrize(("writers", "readers"), [(2, 4), (4, 2)])
def test_a_chain_for_each_rank_is_read_by_another_size(node, monkeypatch, writers, readers):
    keys = chain(3)
    with monkeypatch.context() as patch:
        patch.setattr(Connection, "parts_max", property(lambda _: 1, lambda *_: None), raising=False)
        with start(node, writers) as writer:
            whole, _ = save(writer, keys, [1, 2, 3, 4])
            assert chains(writer) == [1] * writers
    with start(node, readers) as reader:
        assert_loads(reader, keys, whole)


def test_the_ranks_of_each_machine_have_their_own_chain(node):
    with start(node, 4) as engine:
        for worker in engine.workers[2:]:
            worker._client._cluster._transport = "tcp"
        assert chains(engine) == [2, 2]
        whole, _ = save(engine, keys := chain(3), [1, 2, 3, 4])
        assert_loads(engine, keys, whole)
    with start(node, 1) as reader:
        assert_loads(reader, keys, whole)


def test_other_sizes_are_searched_by_few_lookups_unless_they_have_had_a_hit(node, monkeypatch):
    monkeypatch.setattr(_catalog, "monotonic", lambda: 0.0)
    with start(node, 2) as writer, start(node, 1) as reader:
        whole, _ = save(writer, keys := chain(3), [1, 2, 3, 4])
        assert_loads(reader, keys, whole)
        searched = [reader.scheduler._scheduler._catalog.divisions_to_search() for _ in range(10)]
        assert len(searched[0]) == 5 and searched[-1] == [(2, 2)]
        assert_loads(reader, keys, whole)


def test_windows_are_shared_between_sizes_too(node):
    keys, specs = chain(3), [FullAttentionSpec, SlidingWindowSpec]
    with start(node, 1, specs=specs) as writer, start(node, 2, specs=specs) as reader:
        whole, _ = save(writer, keys, [1, 2, 3], [4, 5, 6])
        request = new_request(keys)
        assert matched(reader, request) == 12
        reader.scheduler.update_state_after_alloc(request, fake_vllm.blocks([7, 6, 5], [0, 1, 2]), 12)
        assert not reader.step()
        assert all(np.array_equal(layer[[7, 6, 5, 1, 2]], contents[[1, 2, 3, 5, 6]]) for layer, contents in views(reader, whole))


@pytest.mark.parametrize(
    "options",
    [
        {"change": lambda config: setattr(config, "backend", "UNKNOWN")},
        {"specs": [type("Quantized", (FullAttentionSpec,), {"kv_quant_mode": 2})]},
    ],
)
def test_pages_that_are_not_divided_are_shared_only_with_equal_engines(node, options):
    with start(node, 1, **options) as writer, start(node, 1, **options) as equal, start(node, 2, **options) as other:
        save(writer, keys := chain(3), [1, 2, 3, 4])
        assert (matched(equal, new_request(keys)), matched(other, new_request(keys))) == (12, 0)


@pytest.mark.parametrize(("ranks", "states", "sharing"), [(8, 1, 2), (16, 16, 4), (16, 17, 2), (16, 33, 1)])
def test_ranks_with_equal_heads_share_a_chain_as_far_as_a_lookup_can_name_their_states(node, ranks, states, sharing):
    with start(node, ranks, specs=[FullAttentionSpec, *[MambaSpec] * states]) as engine:
        heads = [worker._worker._shard._heads for worker in engine.workers]
    assert [it.writes(0) for it in heads] == [rank % sharing == 0 for rank in range(ranks)]
    assert all(it.writes(1) for it in heads)
    assert len({(it.position, it.variant(1)) for it in heads}) == ranks


def test_with_decode_context_parallelism_a_block_spans_the_ranks(node):
    def parallel(interleave):
        return lambda config: vars(config.parallel_config).update(decode_context_parallel_size=2, cp_kv_cache_interleave_size=interleave)

    keys, url = chain(2), testbed.url(node)
    with Engine(url, BY_LAYER, 2, change=parallel(1), heads=1) as writer, Engine(url, BY_LAYER, 2, change=parallel(1), heads=1) as reader:
        compute(writer, keys, num_tokens=17, num_prompt_tokens=17)
        request = new_request(keys, extra_tokens=9)
        assert matched(reader, request) == 16
        reader.scheduler.update_state_after_alloc(request, fake_vllm.blocks([9, 8]), 16)
        assert not reader.step()
        assert all(memory.holds(8, keys[1] + bytes([rank])) for rank, memory in enumerate(reader.memories))
    with Engine(url, BY_LAYER, 2, change=parallel(4), heads=1) as other:
        assert matched(other, new_request(keys, extra_tokens=9)) == 0
