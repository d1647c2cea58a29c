"""The handle of a paced engine, which runs in processes of its own."""

from dataclasses import dataclass, field
from operator import methodcaller

from .cache import Cache
from .models import LLAMA_8B, Model
from .process import Child

ULTRAKV = "UltraKVConnector"
# It runs whole, over the store of `mooncake.py`.
MOONCAKE = "MooncakeStoreConnector"
# Of vLLM's other connectors only the scheduler's half runs; their copies take no time.
OFFLOAD = "OffloadingConnector"
SIMPLE_OFFLOAD = "SimpleCPUOffloadConnector"


class WrongPagesError(AssertionError):
    """A request read keys, values or a state that do not belong to its tokens."""


@dataclass(frozen=True)
class Setup:
    cache: Cache
    model: Model = LLAMA_8B
    ranks: int = 1
    # So many of the ranks divide the tokens.
    context_ranks: int = 1
    # The GPUs that compute, if one rank stands for several with equal pages.
    gpus: int | None = None
    first_gpu: int = 0
    # The capacity of vLLM's own cache, if it held no states or windows.
    gpu_tokens: int = 450_000
    # The real seconds that a second of the model takes. With `None` the engine runs in lockstep.
    stretch: float | None = None
    checks_pages: bool = False
    connector: str | None = ULTRAKV
    role: str = "kv_both"
    # The connector's options, and arguments of vLLM's `EngineArgs`.
    options: dict = field(default_factory=dict)
    vllm_arguments: dict = field(default_factory=dict)

    @property
    def layers(self):
        """Those that have pages, by name. Where all are alike and a head has shrunk to one number, a larger scale leaves layers out."""
        layers = self.model.layers
        if len(set(layers)) == 1:
            layers = layers[: len(layers) // max(1, self.cache.scale // layers[0].size)]
        return {f"model.layers.{number}.self_attn.attn": layer for number, layer in enumerate(layers)}

    @property
    def block_tokens(self):
        return self.vllm_arguments.get("block_size", self.model.page_tokens(self.ranks))

    @property
    def rank_token_bytes(self):
        """The true bytes of a token on one rank."""
        return self.model.rank_token_bytes(self.ranks) / self.context_ranks


class Engine:
    """Takes the fields of `Setup`. It has computed one prompt by the time it is returned."""

    def __init__(self, cache, **fields):
        # Importing vLLM takes long, and a script must be able to start without it.
        from . import config, core

        self._cache = cache
        setup = Setup(cache, **fields)
        self._child = Child(core.serve, setup, config.vllm_config(setup))
        self._call(methodcaller("warm_up"))

    def __enter__(self):
        return self

    def __exit__(self, error_type, *_):
        try:
            if error_type is None and not self._child.pipe.closed:
                self._call(methodcaller("shut_down"))
        finally:
            self.kill()

    def kill(self):
        self._child.kill()

    def _call(self, function, *arguments, **options):
        self._child.pipe.send((function, arguments, options))
        return self.receive()

    def run(self, workload, *arguments, **options):
        """Calls ``workload(core, ...)`` in the engine's process, and waits until its requests and saves have ended.

        Returns its result, and what the engine and the cache counted meanwhile.
        """
        before = self.counts() + self._cache.counts()
        # Reporting their counts costs the nodes more than a short load does, so that stays outside.
        cpu_before = self._cache.cpu_seconds()
        result = self._call(workload, *arguments, **options)
        node_cpu = self._cache.cpu_seconds() - cpu_before
        counts = self.counts() + self._cache.counts() - before
        counts["node_cpu"] = node_cpu
        return result, counts

    def counts(self):
        """The engine's counts since its start, summed over its ranks."""
        counts = self._call(methodcaller("counts"))
        if counts["wrong_tokens"]:
            raise WrongPagesError(f"{counts['wrong_tokens']} of {counts['checked_tokens']} tokens were read with wrong contents")
        return counts

    def forget(self):
        """Empties vLLM's own prefix cache."""
        self._call(methodcaller("forget"))

    def submit(self, prompt, **options):
        """Adds a request as `Core.add` does, without waiting. Receive all answers before calling the methods above."""
        self._child.pipe.send((None, (prompt,), options))

    def receive(self):
        """The `Answer` of the next submitted request that ends."""
        return self._child.pipe.recv()

    def fileno(self):
        """Lets `multiprocessing.connection.wait` find the engines that have an answer."""
        return self._child.pipe.fileno()
