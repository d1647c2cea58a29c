"""The steps of the check."""

from __future__ import annotations

import contextlib
import dataclasses
import importlib.util
import json
import secrets
import shutil
import signal
import sys
import tempfile
import traceback
from pathlib import Path

from .. import __commit__, __version__
from .._options import EngineOptions
from ..errors import UltraKVError
from . import _machine, _measure
from ._arguments import Arguments, parse
from ._cache_size import CacheSize
from ._node import Program, budget_for
from ._processes import CheckError
from ._report import Report
from ._secrets import redact
from ._server import NEW_TOKENS, serving
from ._verdict import judge

_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
# By default the connector computes a prompt whose load would be slower. The check must measure that load.
_ALWAYS_LOAD = {"load_margin": 60, "lookup_timeout": 20, "timeout": 60}


def _connector_options(arguments: Arguments, url: str) -> dict[str, object]:
    # A new revision hides the blocks of earlier checks, and spares the connector from hashing all weights.
    revision = f"check-{secrets.token_hex(8)}"
    return {**_ALWAYS_LOAD, "url": url, "token_file": arguments.token_file, "revision": revision, **arguments.options}


def _reach_node(options: dict[str, object]) -> None:
    """Finds a wrong URL or token before vLLM spends minutes on its start."""
    shared = {field.name: options[field.name] for field in dataclasses.fields(EngineOptions) if field.name in options}
    try:
        with EngineOptions.parse(shared).client() as client:
            client.nearest_node()
    except (UltraKVError, OSError) as error:
        raise CheckError("node_unusable", f"cannot use the node: {error}") from None


def _compare(arguments: Arguments, options: dict[str, object], folder: Path, report: Report) -> _measure.Connected:
    # This server runs first, so that the check's node has not yet taken any of the GPUs' memory.
    baseline_log = folder / "baseline.log"
    with serving(arguments.model, arguments.vllm_flags, None, baseline_log, arguments.timeout) as server:
        prompts = _measure.make_prompts(server, arguments.prompts, arguments.tokens)
        report.facts["prompts"] = f"{arguments.prompts} of {len(prompts.warm_up)} tokens, each with {NEW_TOKENS} new ones"
        baseline = _measure.without_connector(server, prompts)
        alone = server.cache_settings()
    log = folder / "connector.log"
    try:
        with serving(arguments.model, arguments.vllm_flags, options, log, arguments.timeout) as server:
            run = _measure.with_connector(server, prompts)
            size = CacheSize(alone, server.cache_settings(), baseline_log.read_text(errors="replace"), _machine.gpu_bytes())
        report.add_cache_size(size, log.read_text(errors="replace"), has_own_node=arguments.url is None)
        report.add_results(baseline, run, judge(baseline, run))
    finally:
        with contextlib.suppress(FileNotFoundError):
            report.add_warnings(log.read_text(errors="replace"))
    return run


def _bench_flags(arguments: Arguments, url: str, run: _measure.Connected) -> list[str]:
    flags = ["--url", url, "--prompts", str(arguments.prompts), "--tokens", str(min(arguments.tokens, 1024)), "--timeout", "60s"]
    if tokens := run.load_counts.get("ultrakv_hit_tokens"):
        flags += ["--token-bytes", str(round(run.load_counts["ultrakv_load_bytes"] / tokens))]
    if arguments.token_file:
        flags += ["--token-file", arguments.token_file]
    if arguments.options.get("transport") == "tcp":
        flags.append("--tcp")
    return flags


def _check(arguments: Arguments, folder: Path, report: Report) -> None:
    program = Program(folder, arguments.timeout)
    report.facts["client"] = f"ultrakv {__version__} ({__commit__})"
    report.facts["program"] = program.output("--version")
    report.facts["software"] = _machine.software()
    report.facts["machine"] = _machine.hardware()
    report.facts["GPUs"] = _machine.gpus()
    report.facts["vllm serve"] = " ".join([arguments.model, *arguments.vllm_flags])
    if arguments.options:
        report.facts["connector"] = json.dumps(arguments.options)
    if importlib.util.find_spec("vllm") is None:
        raise CheckError("not_installed", "vLLM is not installed for this Python; run the check in vLLM's environment")
    # Before vLLM takes the GPUs' memory.
    report.add_command("ultrakv doctor --gpu", program.output("doctor", "--gpu"))
    with contextlib.ExitStack() as stack:
        if arguments.url is None:
            budget = budget_for((1 + 2 * arguments.prompts) * arguments.tokens)
            url = stack.enter_context(program.node(budget))
            report.facts["node"] = f"started by the check, with up to {budget / 2**30:.1f} GiB"
        else:
            url = arguments.url
            report.facts["node"] = url
        options = _connector_options(arguments, url)
        _reach_node(options)
        run = _compare(arguments, options, folder, report)
        report.add_command("ultrakv bench", program.output("bench", *_bench_flags(arguments, url, run)))


def _interrupt(number: int, _frame: object) -> None:
    # A second signal would cut the cleanup short.
    for stop in _STOP_SIGNALS:
        signal.signal(stop, signal.SIG_IGN)
    sys.exit(128 + number)


def main() -> int:
    arguments = parse(sys.argv[1:])
    for stop in _STOP_SIGNALS:
        is_under_nohup = stop == signal.SIGHUP and signal.getsignal(stop) == signal.SIG_IGN
        if not is_under_nohup:
            signal.signal(stop, _interrupt)
    report = Report()
    folder = Path(tempfile.mkdtemp(prefix="ultrakv-check-"))
    try:
        _check(arguments, folder, report)
    except CheckError as error:
        report.failures.append(error)
    except Exception:
        # Such as a response that another release of vLLM has changed. The report so far is still of use.
        report.failures.append(CheckError("internal", traceback.format_exc()))
    finally:
        if report.failures and (folder / "baseline.log").exists():
            print(f"the logs stay in {folder}; unlike the report, they can contain secrets", file=sys.stderr)
        else:
            shutil.rmtree(folder, ignore_errors=True)
    print(redact(str(report), arguments.vllm_flags, arguments.token_file))
    return 1 if report.failures else 0


if __name__ == "__main__":
    sys.exit(main())
