"""A real vLLM with so few pages and so small a step that concurrent prompts are chunked and preempted."""

import vllmlib

BLOCK_TOKENS = 32
SHARED = vllmlib.prompt(0, 70)
# Each has 4 whole blocks and grows into a sixth. The first two share two blocks.
PROMPTS = [SHARED + vllmlib.prompt(1, 86), SHARED + vllmlib.prompt(2, 85), vllmlib.prompt(3, 154), vllmlib.prompt(4, 153)]


def start(connector):
    from vllm import LLM

    return LLM(
        vllmlib.MODEL,
        dtype="float32",
        enforce_eager=True,
        max_model_len=256,
        max_num_seqs=8,
        block_size=BLOCK_TOKENS,
        max_num_batched_tokens=128,
        num_gpu_blocks_override=15,
        enable_prefix_caching=True,
        kv_transfer_config=connector,
    )


def generate(llm, prompts, **fields):
    """Returns each prompt's output, after the saves have ended."""
    from vllm import SamplingParams

    requests = [{"prompt_token_ids": prompt, **fields} for prompt in prompts]
    outputs = llm.generate(requests, SamplingParams(max_tokens=14, temperature=0, ignore_eos=True, logprobs=0), use_tqdm=False)
    while scheduler(llm).has_requests():
        llm.llm_engine.step()
    return outputs


def scheduler(llm):
    return llm.llm_engine.engine_core.engine_core.scheduler
