"""The text of the report."""

from __future__ import annotations

import re
import statistics
import textwrap
from collections import Counter
from collections.abc import Iterable, Mapping

from .._connection import TRANSPORTS
from ._cache_size import CacheSize
from ._measure import Baseline, Connected
from ._processes import CheckError
from ._server import Completion
from ._verdict import Agreement, Verdict

_SETBACK = re.compile(r"ultrakv_(\w+_(?:failures|given_up|skipped_(?:down|slow|short|backlog)))")
_WARNING = re.compile(r"WARNING .*?\] (.*UltraKV\b.*|blocks travel .*)")
_WARNINGS_MAX = 8
_ACCESS = re.compile(r"UltraKV reaches the K/V pages (.*)")
# The commands' other problems, such as missing CUDA IPC, cost only speed.
_WRONG_BYTES_CODES = ("gpu_self_test_failed", "bench_mismatch")


class Report:
    """Grows as the check runs, so that a failure still reports what is known."""

    def __init__(self) -> None:
        self.facts: dict[str, str] = {}
        self.failures: list[CheckError] = []
        self._sections: list[str] = []

    def add(self, title: str, text: str) -> None:
        self._sections.append(f"{title}\n{textwrap.indent(text, '  ')}")

    def add_command(self, command: str, output: str) -> None:
        self.add(command, output)
        self.failures += [CheckError(code, f"see `{command}` above") for code in _WRONG_BYTES_CODES if code in output]

    def add_cache_size(self, size: CacheSize, log: str, *, has_own_node: bool) -> None:
        rows = {
            "tokens without connector": str(size.tokens_alone or "not reported"),
            "tokens with connector": str(size.tokens_connected or "not reported"),
            "the connector costs": size.cost(),
            # Every worker logs it.
            "the node reaches the pages": "; ".join(dict.fromkeys(_ACCESS.findall(log))) or "not logged",
        }
        self.add("vLLM's own cache", "\n".join([_table(rows), *size.remarks(has_own_node=has_own_node)]))

    def add_results(self, baseline: Baseline, run: Connected, verdict: Verdict) -> None:
        self.failures += verdict.failures
        counts = run.load_counts
        tokens = {
            "loaded, against vLLM's own hit": _agreements(verdict.loaded),
            "loaded at once, against computed": _agreements(verdict.concurrent),
            "computed, with and without connector": _agreements(verdict.computed),
            "largest change of a log probability": f"{verdict.load_drift:.2g} by a load, {verdict.own_drift:.2g} by a repeat",
        }
        self.add("Tokens, by prompt", _table(tokens))
        loads = {
            "tokens from UltraKV": f"{counts.get('ultrakv_hit_tokens', 0):.0f}",
            "tokens from vLLM's own cache": f"{counts.get('prefix_cache_hits', 0):.0f}",
            "transport": _transports(run.final_counts),
        }
        self.add("Loads, after emptying vLLM's own cache", _table(loads))
        times = {
            "computed, without connector": _median_ms(baseline.computed.new),
            "computed, with connector": _median_ms(run.computed.new),
            "loaded": _median_ms(it for it in run.loaded if it.cached_tokens),
            "vLLM's own hit": _median_ms(it for it in baseline.computed.own_hits if it.cached_tokens),
        }
        self.add("First token, median ms", _table(times))
        rates = {
            "computed, without connector": f"{baseline.batch.prompt_tokens_per_second:.0f}",
            "computed, with connector": f"{run.new_batch.prompt_tokens_per_second:.0f}",
            f"{run.loaded_batch.cached_share:.0%} loaded": f"{run.loaded_batch.prompt_tokens_per_second:.0f}",
        }
        self.add(f"Throughput of {len(run.loaded)} requests at once, prompt tokens/s", _table(rates))
        setbacks = {name: f"{count:.0f}" for name, count in run.final_counts.items() if count and _SETBACK.fullmatch(name)}
        if setbacks:
            self.add("Failed or skipped", _table(setbacks))

    def add_warnings(self, log: str) -> None:
        if warnings := list(dict.fromkeys(_WARNING.findall(log))):
            self.add("The connector's warnings", "\n".join(warnings[:_WARNINGS_MAX]))

    def __str__(self) -> str:
        outcome = "\n".join(f"FAILED[{failure.code}]: {failure}" for failure in self.failures) or "PASSED"
        return "\n\n".join([_table(self.facts, width=10), *self._sections, outcome])


def _table(rows: Mapping[str, str], width: int = 37) -> str:
    return "\n".join(f"{name:{width}} {value}" for name, value in rows.items())


def _agreements(counts: Counter[Agreement]) -> str:
    return ", ".join(f"{counts[agreement]} {agreement.value}" for agreement in Agreement if counts[agreement])


def _median_ms(completions: Iterable[Completion]) -> str:
    seconds = [completion.first_token_seconds for completion in completions]
    return f"{1000 * statistics.median(seconds):.0f}" if seconds else "no hit"


def _transports(counts: Mapping[str, float]) -> str:
    blocks = {title: counts.get(f"ultrakv_load_blocks_{name}", 0) for name, title in TRANSPORTS.items()}
    return ", ".join(f"{title} {count / sum(blocks.values()):.0%}" for title, count in blocks.items() if count) or "none"
