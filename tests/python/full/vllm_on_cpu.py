"""Lets a release of vLLM run on the compiled kernels of an older CPU build. tests/vllm-env has each interpreter load it at its start.

On x86, vLLM runs its GPU model runner and needs triton-cpu, which PyPI lacks. Here Triton's interpreter runs those kernels.
"""

import inspect
import itertools
import os
import sys
from importlib.machinery import PathFinder
from types import SimpleNamespace


def add_cpu_backend(module):
    """vLLM uses Triton only if a backend has this name. The interpreter never calls it."""
    driver = SimpleNamespace(is_active=lambda: False)
    module.backends["cpu"] = SimpleNamespace(driver=driver, compiler=SimpleNamespace(supports_target=lambda _: False))


def mamba_scan(out, final_states, x, dt, A, B, C, D, z, cu_seqlens, chunk_states=None, cu_chunk_seqlens=None):
    """The older kernel yields only a sequence's last state, so it gets one chunk at a time if each chunk's state is wanted."""
    import torch

    kernel = torch.ops._C.mamba_chunk_scan_fwd_cpu
    if chunk_states is None:
        kernel(out, final_states, x, dt, A, B, C, D, z, cu_seqlens)
        return
    for chunk, (start, end) in enumerate(itertools.pairwise(cu_chunk_seqlens.tolist())):
        sequence = int((cu_seqlens[1:-1] <= start).sum())
        state, span = final_states[sequence : sequence + 1], slice(start, end)
        bounds = cu_seqlens.new_tensor([0, end - start])
        kernel(out[span], state, x[span], dt[span], A, B[span], C[span], D, None if z is None else z[span], bounds)
        chunk_states[chunk] = state[0]


def gated_delta_rule(
    query,
    key,
    value,
    g,
    beta,
    initial_state,
    output_final_state,
    cu_seqlens,
    head_first,
    use_qk_l2norm_in_kernel,
    initial_state_indices,
    eps=1e-5,
    checkpoint_offsets=None,
    checkpoint_slots=None,
):
    """The older kernel writes no checkpoints, so each is computed first, from a copy of its sequence's initial state."""
    import torch

    def run(span, bounds, slots):
        inputs = (tensor[:, span] for tensor in (query, key, value, g, beta))
        settings = (output_final_state, bounds, head_first, use_qk_l2norm_in_kernel, slots, eps)
        return torch.ops._C.chunk_gated_delta_rule_cpu(*inputs, initial_state, *settings)

    for sequence, offset in enumerate([] if checkpoint_offsets is None else checkpoint_offsets.tolist()):
        if offset:
            start, slot = int(cu_seqlens[sequence]), checkpoint_slots[sequence : sequence + 1]
            initial_state[int(slot)] = initial_state[int(initial_state_indices[sequence])]
            run(slice(start, start + offset), cu_seqlens.new_tensor([0, offset]), slot)
    return run(slice(None), cu_seqlens, initial_state_indices)


def adapt_kernels(module):
    """Replaces each wrapper that has exactly the parameters of its adapter: both kernels gained two in 0.36."""
    for name, adapter in {"mamba_chunk_scan_fwd_cpu": mamba_scan, "chunk_gated_delta_rule_cpu": gated_delta_rule}.items():
        wrapper = getattr(module, name, None)
        if wrapper and list(inspect.signature(wrapper).parameters) == list(inspect.signature(adapter).parameters):
            setattr(module, name, adapter)


def filter_logits_with_torch(module):
    """The interpreter cannot run the Triton kernel for top-k and top-p, and the older build lacks the compiled one."""
    module.apply_top_k_top_p = lambda logits, k, p, **_: module.apply_top_k_top_p_pytorch(logits, k, p)


PATCHES = {
    "triton.backends": add_cpu_backend,
    "vllm._cpu_ops": adapt_kernels,
    "vllm.v1.sample.ops.topk_topp_sampler": filter_logits_with_torch,
}


class PatchingFinder:
    """Patches each module when it is first imported, so that an interpreter that needs none of them starts quickly."""

    @staticmethod
    def find_spec(name, path, target=None):
        spec = PathFinder.find_spec(name, path, target) if name in PATCHES else None
        if spec:
            execute = spec.loader.exec_module

            def execute_and_patch(module):
                execute(module)
                PATCHES[name](module)

            spec.loader.exec_module = execute_and_patch
        return spec


def install():
    os.environ["TRITON_INTERPRET"] = "1"
    if PatchingFinder not in sys.meta_path:
        sys.meta_path.insert(0, PatchingFinder)
