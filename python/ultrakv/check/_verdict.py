"""Decides whether the prompts came from UltraKV, and whether their tokens are right.

A GPU rounds differently when it computes a whole prompt and when it continues a cached one. So a load is compared with a hit in the
same server's own prefix cache, one request at a time: the same kernels then run on the same bytes.
"""

from __future__ import annotations

import enum
import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from ._measure import Baseline, Connected
from ._processes import CheckError
from ._server import Completion

# Rounding can swap two tokens whose log probabilities are this close: a few steps of a bfloat16 logit.
_TIE_MIN = 0.5
# Where vLLM is repeatable, the same bytes give the same log probabilities. Wrong bytes can move them, and still leave the tokens equal.
_EXACT_DRIFT_MAX = 0.01


class Agreement(enum.Enum):
    EQUAL = "equal"
    TIE = "equal up to a near tie"
    DIFFERENT = "DIFFERENT"


@dataclass
class Verdict:
    # Loads against the same server's own hits, and computed prompts against those of the server without the connector.
    loaded: Counter[Agreement]
    computed: Counter[Agreement]
    # Requests at once, loaded against computed. Only here do copies overlap with other requests' kernels.
    concurrent: Counter[Agreement]
    # The largest changes of a log probability: by a load, and between two of vLLM's own hits.
    load_drift: float
    own_drift: float
    failures: list[CheckError]


def _agreement(one: Completion, other: Completion, tie: float) -> Agreement:
    """Only the first difference counts, because all later tokens depend on it."""
    for at, tokens in enumerate(zip(one.tokens, other.tokens, strict=True)):
        if tokens[0] != tokens[1]:
            gap = max(_gap(one.candidates[at], *tokens), _gap(other.candidates[at], *tokens))
            return Agreement.TIE if gap <= tie else Agreement.DIFFERENT
    return Agreement.EQUAL


def _agreements(ones: Sequence[Completion], others: Sequence[Completion], tie: float) -> Counter[Agreement]:
    return Counter(_agreement(one, other, tie) for one, other in zip(ones, others, strict=True))


def _exact_agreement(one: Completion, other: Completion) -> Agreement:
    is_equal = one.tokens == other.tokens and _drift([one], [other]) <= _EXACT_DRIFT_MAX
    return Agreement.EQUAL if is_equal else Agreement.DIFFERENT


def _gap(candidates: dict[str, float], one: str, other: str) -> float:
    return abs(candidates.get(one, -math.inf) - candidates.get(other, -math.inf))


def _drift(ones: Sequence[Completion], others: Sequence[Completion]) -> float:
    """The largest change of a candidate's log probability, up to the first difference of each pair."""
    changes = [0.0]
    for one, other in zip(ones, others, strict=True):
        for at, (ours, theirs) in enumerate(zip(one.candidates, other.candidates, strict=True)):
            changes += [abs(ours[token] - theirs[token]) for token in ours.keys() & theirs.keys()]
            if one.tokens[at] != other.tokens[at]:
                break
    return max(changes)


def _load_failures(run: Connected) -> list[CheckError]:
    counts = run.load_counts
    if "prefix_cache_hits" not in counts:
        message = "vLLM reports no metrics of its prefix cache, so the source of the hits is unknown"
        return [CheckError("hits_unproven", message)]
    if counts["prefix_cache_hits"]:
        message = "vLLM's own prefix cache served tokens after it was emptied, so the hits prove nothing"
        return [CheckError("hits_unproven", message)]
    if not counts.get("ultrakv_hit_tokens"):
        message = "nothing was loaded from UltraKV; see the connector's warnings, or raise --tokens above the size of a block"
        return [CheckError("nothing_loaded", message)]
    loads = run.loaded + run.loaded_batch.completions
    missed = sum(not completion.cached_tokens for completion in loads)
    if missed or run.final_counts.get("ultrakv_load_failures"):
        message = f"loads failed or missed ({missed} of {len(loads)} prompts missed); check the node's memory, or lower --prompts"
        return [CheckError("loads_failed", message)]
    return []


def judge(baseline: Baseline, run: Connected) -> Verdict:
    # vLLM's own rounding shows between a prefill and a hit. It can move each of two candidates.
    tie = max(_TIE_MIN, 2 * _drift(baseline.computed.new, baseline.computed.own_hits))
    own_drift = _drift(run.computed.own_hits, run.computed.repeats)
    loaded: Counter[Agreement] = Counter()
    for own_hit, load in zip(run.computed.own_hits, run.loaded, strict=True):
        must_be_exact = own_drift == 0 and own_hit.cached_tokens == load.cached_tokens
        agreement = _exact_agreement(own_hit, load) if must_be_exact else _agreement(own_hit, load, tie)
        loaded[agreement] += 1
    # Two servers can tune their kernels differently, and the connector asks for another page layout.
    computed = _agreements(baseline.computed.new, run.computed.new, tie)
    concurrent = _agreements(run.new_batch.completions, run.loaded_batch.completions, tie)

    failures = _load_failures(run)
    if loaded[Agreement.DIFFERENT] or concurrent[Agreement.DIFFERENT]:
        message = "tokens or their probabilities differ after a load; unless the node quantizes blocks, do not use this set-up"
        failures.append(CheckError("tokens_differ", message))
    if computed[Agreement.DIFFERENT]:
        message = "tokens differ with the connector even without a load; do not use it with this set-up, and please report it"
        failures.append(CheckError("tokens_differ", message))
    return Verdict(loaded, computed, concurrent, _drift(run.computed.own_hits, run.loaded), own_drift, failures)
