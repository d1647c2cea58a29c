"""Settings and servers for vLLM's CPU build and LMCache, shared by the scripts and tests that run them."""

import contextlib
import json
import os
import pathlib
import random
import re
import subprocess
import sys

from harness import common, nodes, testbed

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
LMCACHE = pathlib.Path(sys.executable).with_name("lmcache")
CHUNK_TOKENS = 256
# Of the model in float32.
TOKEN_BYTES = 30 * 3 * 128 * 4
# Prompts end this many tokens after a multiple of CHUNK_TOKENS, so that all caches load the same tokens.
TAIL = 16
# A caller that passes this flag says why.
NO_OWN_CACHE = "--no-enable-prefix-caching"
# No telemetry, loopback only, and no compilation, which would take a minute.
ENVIRONMENT = {
    "VLLM_NO_USAGE_STATS": "1",
    "DO_NOT_TRACK": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "LMCACHE_TRACK_USAGE": "false",
    "VLLM_HOST_IP": "127.0.0.1",
    "GLOO_SOCKET_IFNAME": "lo",
    "VLLM_CPU_KVCACHE_SPACE": "2",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "OMP_NUM_THREADS": str(os.cpu_count()),
    "OMP_WAIT_POLICY": "PASSIVE",
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
    "TORCH_COMPILE_DISABLE": "1",
    "PYTHONPATH": f"{testbed.PACKAGE}:{common.ROOT / 'tests' / 'python'}:{common.ROOT / 'tests' / 'python' / 'full'}",
}


def connector(url, name="UltraKVConnector", module="ultrakv.vllm", **options):
    options["url"] = url
    return {"kv_connector": name, "kv_connector_module_path": module, "kv_role": "kv_both", "kv_connector_extra_config": options}


def encoder_connector(url, role="ec_both", **options):
    names = {"ec_connector": "UltraKVEncoderConnector", "ec_connector_module_path": "ultrakv.vllm"}
    return names | {"ec_role": role, "ec_connector_extra_config": ({"url": url} if url else {}) | options}


def encoder_files(folder):
    """vLLM's own encoder connector, which keeps a file for each item."""
    return {"ec_connector": "ECExampleConnector", "ec_role": "ec_both", "ec_connector_extra_config": {"shared_storage_path": str(folder)}}


def prompt(seed, length):
    """Token ids that repeat a random passage. To continue it, the model must attend to tokens half a prompt away."""
    passage = random.Random(seed).choices(range(1000, 20000), k=length // 2 + 8)
    return (passage * 2)[:length]


@contextlib.contextmanager
def server(logs, name, command, port):
    with (logs / f"{name}.log").open("w") as log:
        try:
            with testbed.process(command, port, 600, env=os.environ | ENVIRONMENT, stdout=log, stderr=log) as process:
                yield process
        except BaseException:
            output = pathlib.Path(log.name).read_text()
            # vLLM logs the cause long before its last traceback.
            errors = dict.fromkeys(re.findall(r"\w+Error: .*", output))
            print(output[-4000:], f"the errors of {name}:", *errors, sep="\n", file=sys.stderr)
            raise


def launch(logs, name, connector, port, more_flags=""):
    """Runs vLLM, with its own prefix cache on, and yields its process."""
    flags = f"--model {MODEL} --host 127.0.0.1 --port {port} --dtype float32 --enforce-eager --max-model-len 8192"
    flags += f" --enable-prompt-tokens-details {more_flags}"
    command = [sys.executable, "-m", "vllm.entrypoints.openai.api_server", *flags.split()]
    command += ["--kv-transfer-config", json.dumps(connector)] if connector else []
    return server(logs, name, command, port)


def release_python(release):
    """Installs a release of vLLM if it is missing."""
    return subprocess.check_output([common.ROOT / "tests" / "vllm-env", release], text=True).strip()


def launch_release(logs, name, release, connector, port, more_flags):
    """Runs the README's command on a release, with the flags that a small CPU needs, and yields its process."""
    # The community build's `vllm` command fails, because its distribution has another name.
    entry = "vllm.entrypoints.openai.api_server --model" if release == "0.32.0" else "vllm.entrypoints.cli.main serve"
    flags = f"{entry} {MODEL} --shutdown-timeout 20 --host 127.0.0.1 --port {port} --dtype float32 --enforce-eager"
    flags += f" --enable-prompt-tokens-details {more_flags}"
    return server(logs, name, [release_python(release), "-m", *flags.split(), "--kv-transfer-config", json.dumps(connector)], port)


@contextlib.contextmanager
def serve(logs, name, connector, more_flags=""):
    """The same on a free port, warmed up. Yields its address."""
    (port,) = nodes.free_ports(1)
    with launch(logs, name, connector, port, more_flags):
        address = f"127.0.0.1:{port}"
        complete(address, [1000] * TAIL)
        yield address


def complete(address, prompt, tokens=16):
    """The time to the first token in ms, the generated tokens, and how many of the prompt's were cached."""
    body = {"prompt": prompt, "max_tokens": tokens, "temperature": 0, "ignore_eos": True, "return_token_ids": True}
    first, lines = common.first_event_ms(address, "/v1/completions", body | {"stream": True, "stream_options": {"include_usage": True}})
    events = [json.loads(line) for line in lines[:-1]]
    generated = [token for event in events for choice in event["choices"] for token in choice["token_ids"]]
    assert len(generated) == tokens, events
    return first, generated, (events[-1]["usage"].get("prompt_tokens_details") or {}).get("cached_tokens", 0)


def resp_adapter(port):
    """LMCache's own adapter for Redis."""
    return json.dumps({"type": "resp", "host": "127.0.0.1", "port": port})


@contextlib.contextmanager
def lmcache(logs, name, resp_port):
    """Runs LMCache's server in front of a Redis port. Yields its HTTP address and vLLM's connector to it."""
    port, http = nodes.free_ports(2)
    connector = {"kv_connector": "LMCacheMPConnector", "kv_role": "kv_both"}
    connector["kv_connector_extra_config"] = {"lmcache.mp.host": "tcp://127.0.0.1", "lmcache.mp.port": port}
    flags = f"server --host 127.0.0.1 --port {port} --http-host 127.0.0.1 --http-port {http} --l1-size-gb 1.5 --no-l1-use-lazy"
    flags += f" --eviction-policy LRU --supported-transfer-mode auto --shm-name ultrakv-show-{port} --chunk-size {CHUNK_TOKENS}"
    with server(logs, name, [LMCACHE, *flags.split(), "--l2-adapter", resp_adapter(resp_port)], http):
        yield f"127.0.0.1:{http}", connector
