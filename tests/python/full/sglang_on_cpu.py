"""`python -m sglang.launch_server` for a machine without a GPU, and for models with full attention or with LFM2's states.

SGLang's wheel has no kernels for a CPU. Torch computes the model here, and copies the pages between the device's pool and the host's.
The scheduler, the radix tree and all of HiCache above those copies are unchanged.
"""

import functools
import multiprocessing
import os
import sys
import types
from importlib.machinery import ModuleSpec

CPU_OPTIONS = {"device": "cpu", "attention-backend": "torch_native", "sampling-backend": "pytorch", "grammar-backend": "none"}


def ignore(*_arguments, **_options):
    """Stands for a call that only a GPU needs."""


class MissingKernels(types.ModuleType):
    """A module of `sgl_kernel`, whose names can be imported but not called. The class is its own finder and loader."""

    exec_module = staticmethod(ignore)

    @classmethod
    def find_spec(cls, name, _path, _target=None):
        # SGLang has its own substitute for the scalar types.
        if name.partition(".")[0] != "sgl_kernel" or name == "sgl_kernel.scalar_type":
            return None
        return ModuleSpec(name, cls, is_package=True)

    @classmethod
    def create_module(cls, spec):
        return cls(spec.name)

    def __getattr__(self, name):
        if name.endswith("__"):
            raise AttributeError(name)
        return lambda *_arguments, **_options: sys.exit(f"SGLang called {self.__name__}.{name}, which needs a GPU")


def unpinned(create):
    @functools.wraps(create)
    def create_unpinned(*arguments, **options):
        options.pop("pin_memory", None)
        return create(*arguments, **options)

    return create_unpinned


def adapt_torch():
    import torch

    for create in (torch.empty, torch.full, torch.tensor, torch.zeros):
        setattr(torch, create.__name__, unpinned(create))
    torch.Tensor.pin_memory = torch.Tensor.contiguous
    torch.Tensor.record_stream = ignore
    torch.cpu.Stream.synchronize = ignore
    torch.cpu.Stream.wait_event = ignore


def by_layer(pool):
    """A host pool as ``[K, V][layers][tokens][heads][numbers]``."""
    assert pool.layout in ("layer_first", "page_first"), f"the layout {pool.layout} needs a GPU"
    return pool.kv_buffer if pool.layout == "layer_first" else pool.kv_buffer.transpose(1, 2)


def upload(pool, _device_pool, host_indices, device_indices, layer_id, *_arguments, **_options):
    keys, values = by_layer(pool)[:, layer_id, host_indices]
    pool.device_k_buffers[layer_id][device_indices] = keys
    pool.device_v_buffers[layer_id][device_indices] = values


def download(pool, _device_pool, host_indices, device_indices, *_arguments, **_options):
    for half, layers in enumerate([pool.device_k_buffers, pool.device_v_buffers]):
        for number, layer in enumerate(layers):
            by_layer(pool)[half, number, host_indices] = layer[device_indices]


def upload_states(src, dst, src_indices, dst_indices, layer_id, **_options):
    """The host's states are ``[slots][layers][1]``."""
    dst.index_copy_(0, dst_indices, src[:, layer_id].squeeze(1)[src_indices])


def download_states(src_layers, dst, src_indices, dst_indices, **_options):
    import torch

    dst.squeeze(2)[dst_indices] = torch.stack([layer[src_indices] for layer in src_layers], dim=1)


def adapt_sglang():
    import sglang.srt.entrypoints.http_server  # noqa: F401 (imported once, before the ranks are forked)
    import torch
    from sglang.srt.distributed import bootstrap
    from sglang.srt.mem_cache.pool_host import base, common, mamba, mha
    from sglang.srt.model_executor import model_runner

    bootstrap._bind_threads_if_cpu = ignore
    # On a CPU, SGLang would pad the K/V heads. On GPUs, several ranks have the same one.
    model_runner.adjust_config_with_unaligned_cpu_tp = lambda config, *_: config
    common._cuda_host_register = ignore
    # SGLang would refuse to start with less than 10 GiB free.
    base.HICACHE_HOST_MEMORY_RESERVE_BYTES = 0
    mha.MHATokenToKVPoolHost.load_to_device_per_layer = upload
    mha.MHATokenToKVPoolHost.backup_from_device_all_layer = download
    mamba.MambaPoolHost._copy_tensor_pf_lf = staticmethod(upload_states)
    mamba.MambaPoolHost._copy_tensor_all_layers_lf_pf = staticmethod(download_states)
    # The backend for linear attention names these kernels when it is imported.
    torch.ops.sgl_kernel.fused_gdn_gating_cpu = None
    torch.ops.sgl_kernel.fused_sigmoid_gating_delta_rule_update_cpu = None
    # A spawned rank would start without these changes.
    multiprocessing.set_start_method("fork", force=True)
    multiprocessing.set_start_method = ignore


def main():
    os.environ["SGLANG_USE_CPU_ENGINE"] = "1"
    os.environ["TRITON_INTERPRET"] = "1"
    # That interpreter cannot compute in bfloat16.
    os.environ["SGLANG_MAMBA_CONV_DTYPE"] = "float32"
    os.environ["TORCHDYNAMO_DISABLE"] = "1"
    # Thread pools do not survive a fork.
    os.environ["OMP_NUM_THREADS"] = "1"
    # SGLang compiles its hash function with this environment's ninja.
    os.environ["PATH"] += f"{os.pathsep}{sys.prefix}/bin"
    # Where vLLM and NCCL are installed, SGLang takes them for usable.
    os.environ["SGLANG_NCCL_SO_PATH"] = os.devnull
    sys.modules["vllm"] = None
    sys.meta_path.append(MissingKernels)
    adapt_sglang()
    adapt_torch()

    from sglang import launch_server

    flags = [f"--{name}={value}" for name, value in CPU_OPTIONS.items()]
    flags += ["--disable-overlap-schedule", "--disable-custom-all-reduce", *sys.argv[1:]]
    launch_server.run_server(launch_server.prepare_server_args(flags))


if __name__ == "__main__":
    main()
