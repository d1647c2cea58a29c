"""vLLM's engine core and the connector at an H100's pace, without a GPU. See docs/internals/gpu-testing.md.

    with Cache() as cache, Engine(cache, model=LLAMA_70B, ranks=4) as engine:
        answers, counts = engine.run(workloads.batch, [workloads.tokens("a prompt", 2048)])

The scripts import it through a link in their folder.
"""

import contextlib
import importlib
import pathlib
import sys

# An `ultrakv` that can be imported already wins over this tree's, which `harness` puts first on the path.
with contextlib.suppress(ModuleNotFoundError):
    importlib.import_module("ultrakv")
sys.path.extend(str(pathlib.Path(__file__).resolve().parents[1] / folder) for folder in ("python", "gpu"))

from .cache import Cache
from .engine import Engine, WrongPagesError
from .models import DEEPSEEK_V4, GEMMA_3, GEMMA_4, KIMI_K3, LLAMA_8B, LLAMA_70B, QWEN_3_5

__all__ = ["DEEPSEEK_V4", "GEMMA_3", "GEMMA_4", "KIMI_K3", "LLAMA_8B", "LLAMA_70B", "QWEN_3_5", "Cache", "Engine", "WrongPagesError"]
