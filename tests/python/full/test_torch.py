"""torch tensors as buffers, the Transformers integration, and the torch half of the connector's GPU path."""

import itertools
from types import SimpleNamespace

import pytest
import torch
import transformers
from harness import testbed
from harness.testbed import chain
from ultrakv import RequestError, _tensors
from ultrakv.transformers import PrefixCache

SHAPE = {"vocab_size": 99, "hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 3, "num_attention_heads": 4}


def test_tensors_are_buffers(client):
    cache, keys = client.namespace("m"), chain(2)
    blocks = torch.randn(2, 8, 100).bfloat16()
    found = torch.frombuffer(client.buffer(blocks.nbytes), dtype=torch.bfloat16).view(blocks.shape)
    assert client.is_shared(found[1]) and not client.is_shared(blocks)
    assert cache.store(keys, blocks) == cache.load(keys, found) == 2
    assert torch.equal(found, blocks)
    with pytest.raises(RequestError, match="buffer_invalid"):
        cache.load(keys, [found[0].T])


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_restored_dynamic_cache_gives_the_same_tokens(own_node, connect, dtype):
    torch.manual_seed(1)
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**SHAPE, num_key_value_heads=2, eos_token_id=None)).to(dtype).eval()
    prefix, prompt = PrefixCache(connect(own_node), model, "tiny@1", block_tokens=16), torch.randint(99, (1, 48))

    def generate(past):
        return model.generate(prompt, past_key_values=past, max_new_tokens=20, do_sample=False)

    computed = prefix.restore(prompt)
    assert computed.get_seq_length() == 0
    expected = generate(computed)
    assert prefix.save(expected, computed) == 64

    restored = prefix.restore(prompt)
    assert restored.get_seq_length() == 32
    for ours, theirs in zip(restored.layers, computed.layers, strict=True):
        assert torch.equal(ours.keys, theirs.keys[:, :, :32]) and torch.equal(ours.values, theirs.values[:, :, :32])
    assert torch.equal(generate(restored), expected)
    assert prefix.restore(expected).get_seq_length() == 64
    assert PrefixCache(connect(own_node), model, "tiny@2", block_tokens=16).restore(prompt).get_seq_length() == 0

    testbed.kill(own_node)
    assert prefix.restore(prompt).get_seq_length() == prefix.save(expected, computed) == 0


def test_sliding_windows_and_batches_are_refused(node, connect):
    sliding = transformers.MistralForCausalLM(transformers.MistralConfig(**SHAPE, num_key_value_heads=2, sliding_window=8))
    with pytest.raises(RequestError, match="model_unsupported"):
        PrefixCache(connect(node), sliding, "sliding")
    with pytest.raises(RequestError, match="batch_unsupported"):
        PrefixCache(connect(node), transformers.LlamaForCausalLM(transformers.LlamaConfig(**SHAPE)), "tiny").restore([[1], [2]])


def test_the_gpu_paths_views_copy_the_same_bytes_as_the_cpu_paths():
    """On CPU tensors: streams and pinning need a GPU."""
    from ultrakv.vllm._pages import CudaPages, Pages

    # Token-major, with each of the scheduler's 4 pages split into two rows.
    memory = torch.randn(3, 8, 4, 2, 8).half()
    tensors = {str(layer): memory[layer].transpose(1, 2) for layer in range(3)}
    specs = dict.fromkeys(tensors, SimpleNamespace(page_size_bytes=256))
    on_cpu, on_gpu = memoryview(bytearray(768)), memoryview(bytearray(768))
    Pages(tensors, specs, 4).copy({1: 0}, on_cpu, load=False)
    pages = CudaPages(tensors, specs, 4)
    pages._enqueue({1: 0}, on_gpu, load=False)
    assert on_gpu == on_cpu == memory[:, 2:4].numpy().tobytes()
    pages._enqueue({3: 0}, on_gpu, load=True)
    assert torch.equal(memory[:, 6:8], memory[:, 2:4])


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_declared_blocks_have_the_keys_and_values_that_the_kernels_were_given(dtype):
    from ultrakv.vllm._pages import CudaPages, Pages
    from vllm import _custom_ops

    # Three layers of two pages, with 2 heads of 64 and 32 tokens.
    numbers, memory = torch.randn(3, 2, 32, 2, 64).to(dtype), torch.zeros(3, 2, 2, 32, 128, dtype=dtype)
    for (keys, values), layer in zip(numbers, memory, strict=True):
        _custom_ops.cpu_attn_reshape_and_cache(keys, values, *layer.view(2, 2, 64, 64).chunk(2, dim=2), torch.arange(32, 64), "vec")
    specs = dict.fromkeys("abc", SimpleNamespace(page_size_bytes=memory[0, 0].nbytes))
    on_cpu, on_gpu = memoryview(bytearray(numbers.nbytes)), memoryview(bytearray(numbers.nbytes))
    Pages(dict(zip("abc", memory, strict=True)), specs, 2).declared(has_transposed_keys=True).copy({1: 0}, on_cpu, load=False)
    token_major = torch.cat(numbers.unbind(1), dim=-1)[:, None].transpose(2, 3)
    CudaPages(dict(zip("abc", token_major, strict=True)), specs, 1).declared(has_transposed_keys=False)._enqueue({0: 0}, on_gpu, load=False)
    assert on_cpu == on_gpu == numbers.transpose(2, 3).contiguous().view(torch.uint8).numpy().tobytes()


def test_only_equal_weights_share_blocks_also_after_training(node, connect):
    def cache_of(seed):
        torch.manual_seed(seed)
        model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**SHAPE)).eval()
        return model, PrefixCache(connect(node), model, "one name", block_tokens=16)

    (model, prefix), prompt = cache_of(1), torch.randint(99, (1, 40))
    past = model(prompt, past_key_values=prefix.restore(prompt)).past_key_values
    assert prefix.save(prompt, past) == 32
    assert [cache_of(seed)[1].restore(prompt).get_seq_length() for seed in (1, 2)] == [32, 0]
    # This leaves the tensor's version as it is.
    model.model.layers[0].self_attn.k_proj.weight.data[1, 1] += 1
    assert prefix.restore(prompt).get_seq_length() == prefix.save(prompt, past) == 0


def test_a_digest_covers_every_byte_whatever_the_strides(monkeypatch):
    tensor = torch.randn(2, 5, 7).bfloat16()
    whole = _tensors.tensor_digest([tensor])
    monkeypatch.setattr(_tensors, "_PIECE_BYTES", 8)
    assert _tensors.tensor_digest([tensor.mT.contiguous().mT]) == whole
    tensor[1, 4, 6] *= -1
    assert _tensors.tensor_digest([tensor]) != whole


def test_the_checksum_for_gpus_notices_flipped_signs_and_exchanged_numbers():
    numbers = torch.arange(1.0, 18.0)
    changed = [numbers, numbers.roll(2), numbers[[2, 3, 0, 1, *range(4, 17)]]]
    for pair in itertools.combinations(range(len(numbers)), 2):
        changed.append(numbers.clone())
        changed[-1][list(pair)] *= -1
    assert len({int(_tensors._checksum(it.view(torch.uint8))) for it in changed}) == len(changed)


def test_nothing_is_saved_that_another_adapter_may_have_computed(node, connect):
    model, prompt = transformers.LlamaForCausalLM(transformers.LlamaConfig(**SHAPE)).eval(), torch.randint(99, (1, 40))
    # The attributes by which PEFT's layers are recognized and switched.
    layer = model.model.layers[0].self_attn.k_proj
    layer.base_layer, layer._disable_adapters = None, False
    prefix = PrefixCache(connect(node), model, "adapted", block_tokens=16)
    assert prefix.save(prompt, model(prompt).past_key_values) == 0
    for is_switched, saved in ((True, 0), (False, 32)):
        past = model(prompt[:, :8], past_key_values=prefix.restore(prompt)).past_key_values
        layer._disable_adapters = is_switched
        model(prompt[:, 8:], past_key_values=past)
        layer._disable_adapters = False
        assert prefix.save(prompt, past) == saved


def test_packed_weights_are_not_cached_and_raise_no_error(node, connect, caplog):
    model, prompt = transformers.LlamaForCausalLM(transformers.LlamaConfig(**SHAPE)).eval(), torch.randint(99, (1, 40))
    model = torch.ao.quantization.quantize_dynamic(model, {torch.nn.Linear})
    prefix = PrefixCache(connect(node), model, "packed", block_tokens=16)
    assert prefix.save(prompt, model(prompt, past_key_values=prefix.restore(prompt)).past_key_values) == 0
    assert "the weights cannot be read" in caplog.text
