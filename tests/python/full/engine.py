"""Real vLLM engines, each in a process of its own. They are forked from one that has imported vLLM, which takes longer than a start."""

import contextlib
import inspect
import multiprocessing
import os
import random
import signal
from concurrent.futures import ProcessPoolExecutor
from types import SimpleNamespace

import cloudpickle
import small_models
from harness import vllm_servers

os.environ |= {name: value for name, value in vllm_servers.ENVIRONMENT.items() if name != "VLLM_CPU_KVCACHE_SPACE"}
os.environ["OMP_NUM_THREADS"] = "1"
# From 0.35 on, vLLM's default way to reload weights fails on a CPU.
os.environ["VLLM_RELOAD_MODE"] = "layerwise"
CONTEXT = multiprocessing.get_context("forkserver")
# A module that the release lacks is skipped.
PRELOADED = ["entrypoints.llm", "v1.worker.cpu_worker", "v1.worker.cpu_model_runner", "model_executor.models.transformers.causal"]
CONTEXT.set_forkserver_preload([f"vllm.{name}" for name in PRELOADED])

BLOCK_TOKENS = 32
DEFAULTS = {
    "dtype": "float32",
    "enforce_eager": True,
    "skip_tokenizer_init": True,
    "max_model_len": 1024,
    "max_num_seqs": 16,
    "max_num_batched_tokens": 256,
    "block_size": BLOCK_TOKENS,
    "kv_cache_memory_bytes": 48 << 20,
    "gpu_memory_utilization": 0.1,
}
current = SimpleNamespace(llm=None)


def prompt(seed, length):
    return random.Random(seed).choices(range(3, small_models.VOCABULARY), k=length)


# So few pages and so small a step that these prompts are chunked and preempted. Each has 4 whole blocks and grows into a sixth.
CROWDED = {"max_model_len": 256, "max_num_batched_tokens": 128, "num_gpu_blocks_override": 15}
PROMPTS = [prompt(0, 70) + prompt(1, 86), prompt(0, 70) + prompt(2, 85), prompt(3, 154), prompt(4, 153)]


def avoid_mamba_checkpoints():
    """Mamba 2 asks for a state from within a step, which the CPU's kernel provides only from 0.36 on."""
    from vllm.model_executor.layers.mamba.mamba_mixer2 import MambaMixer2
    from vllm.model_executor.layers.mamba.ops.cpu.mamba_ssm import ops

    if "chunk_states" in inspect.signature(ops.mamba_chunk_scan_fwd_cpu).parameters:
        return
    if hasattr(MambaMixer2, "get_cache_checkpoint_alignment"):
        MambaMixer2.get_cache_checkpoint_alignment = lambda _: None
    else:
        MambaMixer2.get_kv_cache_spec = super(MambaMixer2, MambaMixer2).get_kv_cache_spec


def run_only_the_encoder():
    """The CPU's worker would run the absent language model of an encoding instance. A GPU's takes this runner."""
    from vllm.v1.worker import cpu_worker
    from vllm.v1.worker.cpu import model_runner
    from vllm.v1.worker.mm_encoder_model_runner import MMEncoderModelRunner

    class Runner(MMEncoderModelRunner):
        input_tensor_semaphore = staticmethod(contextlib.nullcontext)

        def warming_up_model(self):
            pass

    # Model runner V1, which earlier releases take on the CPU, needs no other.
    if cpu_worker.CPUModelRunner is model_runner.CPUModelRunner:
        cpu_worker.CPUModelRunner = Runner


def skip_unmapped_adapters():
    """On the CPU, the warm-up of an encoder with adapters reads indices that nothing has set."""
    from vllm.lora.punica_wrapper.punica_cpu import PunicaWrapperCPU

    def add(self, *arguments, original=PunicaWrapperCPU.add_lora_linear, **options):
        return None if self.indices_len[0] is None else original(self, *arguments, **options)

    PunicaWrapperCPU.add_lora_linear = add


def prune_videos():
    """On the CPU, model runner V1 never learns that the model prunes, and passes it the items with their positions."""
    from vllm.v1.worker import cpu_worker

    def load(self, *arguments, original=cpu_worker.CPUModelRunner.load_model, **options):
        original(self, *arguments, **options)
        self.is_multimodal_pruning_enabled = True

    cpu_worker.CPUModelRunner.load_model = load


def start(model, connector=None, **options):
    from vllm import LLM
    from vllm.model_executor.models import registry
    from vllm.platforms.cpu import CpuPlatform
    from vllm.utils import system_utils

    def configure(config, original=CpuPlatform.check_and_update_config):
        """The CPU platform would turn asynchronous scheduling off, and import vLLM again in each worker."""
        original(config)
        config.scheduler_config.async_scheduling = options.get("async_scheduling", False)
        os.environ["VLLM_WORKER_MULTIPROC_METHOD"] = "fork"

    CpuPlatform.check_and_update_config = staticmethod(configure)
    registry._run_in_subprocess = lambda function: function()
    # From 0.36 on, vLLM would take this forked process for one that has used CUDA, and spawn its workers.
    system_utils._maybe_force_spawn = lambda: None
    avoid_mamba_checkpoints()
    if options.get("ec_transfer_config", {}).get("ec_role") == "ec_producer":
        run_only_the_encoder()
    if options.get("enable_tower_connector_lora"):
        skip_unmapped_adapters()
    if options.get("video_pruning_rate"):
        prune_videos()
    current.llm = LLM(str(model), **DEFAULTS | options | ({"kv_transfer_config": connector} if connector else {}))


def generate(llm, prompts, tokens=14, adapter=None, parameters=None, drain=True, **fields):
    """Each prompt's tokens, their log-probability and the cached tokens; with `drain`, after the saves have ended."""
    from vllm import SamplingParams
    from vllm.lora.request import LoRARequest

    sampling = SamplingParams(max_tokens=tokens, temperature=0, ignore_eos=True, logprobs=0, extra_args={"kv_transfer_params": parameters})
    requests = [(prompt if isinstance(prompt, dict) else {"prompt_token_ids": prompt}) | fields for prompt in prompts]
    outputs = llm.generate(requests, sampling, use_tqdm=False, lora_request=adapter and LoRARequest(**adapter))
    while drain and scheduler(llm).has_requests():
        llm.llm_engine.step()
    return SimpleNamespace(
        tokens=[list(output.outputs[0].token_ids) for output in outputs],
        logprobs=[output.outputs[0].cumulative_logprob for output in outputs],
        cached=[output.num_cached_tokens for output in outputs],
    )


def scheduler(llm):
    return llm.llm_engine.engine_core.engine_core.scheduler


def call(pickled):
    return cloudpickle.loads(pickled)(current.llm)


class Engine:
    """Without a model, it is only a process that has torch."""

    def __init__(self, model=None, connector=None, **options):
        self.pool = ProcessPoolExecutor(1, CONTEXT, os.setsid)
        self.pid = self.run(lambda _: os.getpid())
        try:
            if model:
                self.run(lambda _: start(model, connector, **options))
        except BaseException:
            self.__exit__()
            raise

    def run(self, function, seconds=600):
        """Calls `function(llm)` there."""
        return self.pool.submit(call, cloudpickle.dumps(function)).result(seconds)

    def generate(self, prompts, **options):
        return self.run(lambda llm: generate(llm, prompts, **options))

    def reset(self):
        assert self.run(lambda llm: llm.reset_prefix_cache())

    def __enter__(self):
        return self

    def __exit__(self, *_):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        self.pool.shutdown()


def write_model(kind, folder, seed=0, **settings):
    with Engine() as process:
        return process.run(lambda _: small_models.write_model(kind, folder, seed, **settings))
