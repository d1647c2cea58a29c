"""The shapes of the models, and the time that an H100 is calculated to take for their steps."""

from typing import NamedTuple

PAGE_TOKENS = 16
KV_HEADS = 8
HEAD_SIZE = 128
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


class Model(NamedTuple):
    name: str
    layers: int
    query_heads: int
    parameters: float

    @property
    def token_bytes(self):
        """The true size of a token's keys and values in bfloat16, over all ranks."""
        return self.layers * KV_HEADS * HEAD_SIZE * 2 * 2

    def gpu_tokens(self, access):
        """The capacity of vLLM's own cache on one GPU. `access` is a key of `USABLE_BYTES`."""
        return int(USABLE_BYTES[access] - ENGINE_BYTES - 2 * self.parameters) // self.token_bytes

    def step_seconds(self, spans, ranks):
        """`spans` has the range of positions that each request computes."""
        seconds = STEP_SECONDS
        for span in spans:
            if len(span) == 1:
                seconds += DECODE_SECONDS
            else:
                mean_context = (span.start + span.stop) / 2
                attention = 4 * self.layers * self.query_heads * HEAD_SIZE * mean_context
                seconds += len(span) * (2 * self.parameters + attention) / (ranks * OPERATIONS_PER_SECOND)
        return seconds


LLAMA_8B = Model("8B", layers=32, query_heads=32, parameters=8e9)
LLAMA_70B = Model("70B", layers=80, query_heads=64, parameters=70.6e9)
