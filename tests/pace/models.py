"""The shapes of the models, and the time that an H100 is calculated to take for their steps."""

import math
from typing import NamedTuple

PAGE_TOKENS = 16
# The stand-in model always samples this token.
OUTPUT_TOKEN = 2
# About half of an H100's peak for bfloat16.
OPERATIONS_PER_SECOND = 500e12
# Every step reads the weights, and each decoding request adds a little.
STEP_SECONDS = 0.010
DECODE_SECONDS = 30e-6

GPU_BYTES = 80 << 30
# Assumed: an engine's context, activations and CUDA graphs, and a node's context and scratch memory.
ENGINE_BYTES = 3840 << 20
NODE_BYTES = 640 << 20
# vLLM 0.36's extensible cache takes all that is free, except for this margin. CUDA IPC handles turn it off, and vLLM then uses a share.
_MARGIN_BYTES = 1 << 30
_FIXED_SHARE = 0.92
# What an engine may use of its GPU, by how a node reaches its pages. vLLM's own offloading has no node.
USABLE_BYTES = {
    None: GPU_BYTES - _MARGIN_BYTES,
    "descriptors": GPU_BYTES - _MARGIN_BYTES - NODE_BYTES,
    "handles": int(GPU_BYTES * _FIXED_SHARE),
}


class Attention(NamedTuple):
    """A layer with keys and values for each of `heads`, or without heads a latent that is equal on all ranks."""

    heads: int | None
    # The numbers in a key or a latent, and the bytes of a number.
    size: int
    width: int = 1
    window: int | None = None
    # So many tokens share one latent.
    compression: int = 1
    # If it differs from the engine's block size.
    page_tokens: int | None = None

    def token_bytes(self, ranks=1):
        """The true bytes of a token on one of so many ranks."""
        vectors = 2 * max(1, self.heads // ranks) if self.heads else 1
        return vectors * self.size * self.width / self.compression


class State(NamedTuple):
    """A recurrent layer, whose state the ranks divide."""

    true_bytes: int


class Model(NamedTuple):
    name: str
    layers: tuple[Attention | State, ...]
    # Those that a token passes through.
    parameters: float
    # The numbers in a token's queries.
    query_size: int
    # Its `config.json`.
    description: dict
    # vLLM's block size, or for a model with states what that is a multiple of.
    alignment: int = PAGE_TOKENS
    backend: str = "FLASH_ATTN"
    # The first is vLLM's default, and a connector may prefer another.
    layouts: tuple[str, ...] = ("LBNHC", "LBHNC", "BLNHC", "BLHNC", "BHLNC")

    @property
    def full_layers(self):
        return [layer for layer in self.layers if isinstance(layer, Attention) and not layer.window]

    @property
    def states(self):
        return [layer for layer in self.layers if isinstance(layer, State)]

    @property
    def token_bytes(self):
        """The true bytes that each token adds to a prompt, with equal pages counted once."""
        return self.rank_token_bytes(1)

    def rank_token_bytes(self, ranks):
        return round(sum(layer.token_bytes(ranks) for layer in self.full_layers))

    @property
    def checkpoint_bytes(self):
        """The true bytes of the states and windows with which a turn resumes."""
        windows = [layer for layer in self.layers if isinstance(layer, Attention) and layer.window]
        return sum(state.true_bytes for state in self.states) + round(sum(layer.token_bytes() * layer.window for layer in windows))

    def page_tokens(self, ranks):
        """vLLM gives a page so many tokens that it could hold a state."""
        if not self.states:
            return self.alignment
        tokens = self.states[0].true_bytes / ranks / self.full_layers[0].token_bytes(ranks)
        return math.ceil(tokens / self.alignment) * self.alignment

    def gpu_tokens(self, access):
        """The capacity of vLLM's own cache on one GPU, for a dense model. `access` is a key of `USABLE_BYTES`."""
        return int(USABLE_BYTES[access] - ENGINE_BYTES - 2 * self.parameters) // self.token_bytes

    def step_seconds(self, spans, ranks):
        """`spans` has the range of positions that each request computes."""
        seconds = STEP_SECONDS
        for span in spans:
            if len(span) == 1:
                seconds += DECODE_SECONDS
            else:
                mean_context = (span.start + span.stop) / 2
                attention = 4 * self.query_size * sum(mean_context / layer.compression for layer in self.full_layers)
                seconds += len(span) * (2 * self.parameters + attention) / (ranks * OPERATIONS_PER_SECOND)
        return seconds


def _describe(architecture, model_type, layers, query_heads, hidden_size, **fields):
    sizes = {"num_hidden_layers": layers, "num_attention_heads": query_heads, "hidden_size": hidden_size}
    return {"architectures": [architecture], "model_type": model_type, "dtype": "bfloat16", **sizes, **fields}


def _llama(name, layers, query_heads, parameters):
    description = _describe("LlamaForCausalLM", "llama", layers, query_heads, 128 * query_heads, num_key_value_heads=8)
    return Model(name, (Attention(8, 128, width=2),) * layers, parameters, 128 * query_heads, description)


def _kimi_k3():
    # Each head has a matrix in float32, and three positions of three convolutions in bfloat16.
    state = State(96 * 128 * (128 * 4 + 3 * 3 * 2))
    numbers = range(1, 94)
    full = [*numbers[3::4], numbers[-1]]
    linear = {"num_heads": 96, "head_dim": 128, "short_conv_kernel_size": 4, "full_attn_layers": full}
    linear["kda_layers"] = [number for number in numbers if number not in full]
    latent = {"kv_lora_rank": 512, "qk_rope_head_dim": 64, "qk_nope_head_dim": 128, "v_head_dim": 128, "mla_use_nope": True}
    description = _describe("KimiLinearForCausalLM", "kimi_linear", len(numbers), 96, 7168, linear_attn_config=linear, **latent)
    layers = tuple(Attention(None, 576) if number in full else state for number in numbers)
    return Model("kimi-k3", layers, 100e9, 96 * 128, description, alignment=128, backend="FLASHINFER_MLA")


def _qwen_3_5():
    state = State(128 * (64 * 128 * 4 + 96 * 3 * 2))
    heads = {"num_key_value_heads": 2, "head_dim": 256, "linear_num_key_heads": 16, "linear_num_value_heads": 64}
    description = _describe("Qwen3NextForCausalLM", "qwen3_next", 60, 32, 4096, **heads)
    return Model("qwen3.5", (state, state, state, Attention(2, 256)) * 15, 17e9, 32 * 256, description, backend="FLASHINFER")


def _deepseek_v4():
    """V4 Pro. A compressor keeps its last inputs in a window of its own."""
    window = Attention(None, 584, window=128, page_tokens=64)
    by_128 = (window, Attention(None, 584, compression=128), Attention(None, 4096, window=128, page_tokens=8))
    by_4 = (window, Attention(None, 584, compression=4), Attention(None, 8192, window=8, page_tokens=4))
    indexer = (Attention(None, 132, compression=4), Attention(None, 2048, window=8, page_tokens=4))
    # vLLM needs a GPU to inspect the real class.
    description = _describe("LlamaForCausalLM", "llama", 61, 64, 7168)
    layers = by_128 + (by_128 + by_4 + indexer) * 30
    return Model("deepseek-v4", layers, 49e9, 64 * 128, description, 256, "FLASHMLA_SPARSE", layouts=("BLHNC", "BLNHC"))


def _gemma(name, count, full, window, parameters, description):
    layers = tuple(full if number % 6 == 5 else window for number in range(count))
    kinds = ["sliding_attention" if layer.window else "full_attention" for layer in layers]
    description |= {"sliding_window": window.window, "layer_types": kinds}
    return Model(name, layers, parameters, description["num_attention_heads"] * full.size, description, backend="TRITON_ATTN")


LLAMA_8B = _llama("8B", layers=32, query_heads=32, parameters=8e9)
LLAMA_70B = _llama("70B", layers=80, query_heads=64, parameters=70.6e9)
# The hybrids have 8-bit keys and values.
KIMI_K3 = _kimi_k3()
QWEN_3_5 = _qwen_3_5()
DEEPSEEK_V4 = _deepseek_v4()
GEMMA_3 = _gemma(
    "gemma-3",
    62,
    Attention(16, 128),
    Attention(16, 128, window=1024),
    27e9,
    _describe("Gemma3ForCausalLM", "gemma3_text", 62, 32, 5376, num_key_value_heads=16, head_dim=128),
)
# 26B-A4B, whose layers have unequal pages.
GEMMA_4 = _gemma(
    "gemma-4",
    30,
    Attention(2, 512),
    Attention(8, 256, window=1024),
    4e9,
    _describe("Gemma4ForCausalLM", "gemma4_text", 30, 16, 2816, num_key_value_heads=8, head_dim=256, global_head_dim=512),
)
