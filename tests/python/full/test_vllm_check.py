"""`python -m ultrakv.check` with vLLM's real server, on two ranks."""

import json
import os
import re
import subprocess
import sys

import tokenizers
from engine import write_model
from harness import common
from small_models import VOCABULARY


def write_tokenizer(folder):
    """One token for each character."""
    vocabulary = {chr(number): number for number in range(VOCABULARY)}
    tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, [])).save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps({"tokenizer_class": "PreTrainedTokenizerFast"}))


def test_the_check_passes_with_tensor_parallelism(binary, tmp_path):
    model = write_model("llama", tmp_path)
    write_tokenizer(model)
    flags = "--tokens 200 --prompts 2 --tensor-parallel-size 2 --dtype float32 --enforce-eager"
    flags += f" --block-size 32 --max-model-len 256 --kv-cache-memory-bytes {48 << 20} --gpu-memory-utilization 0.1"
    command = [common.ROOT / ".ci/limit", "1800", sys.executable, "-m", "ultrakv.check", model, *flags.split()]
    ended = subprocess.run(command, env=os.environ | {"ULTRAKV_BIN": binary}, stdout=subprocess.PIPE, text=True)
    report = re.sub(" +", " ", ended.stdout)
    assert ended.returncode == 0, report
    for text in ("own hit 2 equal\n", "without connector 2 equal\n", "from UltraKV 384\n", "shared memory 100%", "96% loaded", "GB/s"):
        assert text in report
    assert "the connector costs nothing\n" in report
