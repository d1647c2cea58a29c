"""The rule that chooses between loading a hit and computing it, and the timings that it rests
on.
"""

from __future__ import annotations

import itertools
import math
from collections import deque
from time import monotonic
from typing import NamedTuple

from ._components import Components
from ._config import Options
from ._disk import DiskTime
from ._messages import Report, Sample
from ._release import polled_step_max
from ._vllm_config import VllmConfig

_STEP_SAMPLES = 32
_LINK_SAMPLES = 3
# With less work than this, or than its decodes, a step mostly shows its fixed time.
_PREFILL_TOKENS_MIN = 32
# Until a prefill has been timed, it is taken to fill a worker's pages this quickly.
_CPU_BYTES_PER_SECOND = 16e6
_GPU_BYTES_PER_SECOND = 2e9
# Full attention in every layer doubles the cost of a token at a depth of about this many times the
# model's width.
_ATTENTION_WIDTHS = 7
# A smaller transfer shows the latency of a link, and its rate only if it is very slow.
_SAMPLE_BYTES_MIN = 16 << 20
# Until the link has been timed, no load starts while this much is on its way.
_UNTIMED_BYTES_MAX = 128 << 20
# A transfer takes this many round trips besides its bytes: to connect, to locate and to move.
_ROUND_TRIPS = 3
# A link that seems too slow is timed again with the start of a hit, if that adds at most this share
# to its prefill. If all hits are too short for that, one is loaded after so many declining steps.
_TRIAL_SHARE = 0.04
_DECLINES_MAX = 32
_SPARE_SHARE = 1 / 8
# A load may wait for late saves for this share of the prefill that it replaces, up to a limit. A
# link on which a save takes longer than that share carries no late saves.
_LATE_SHARE = 1 / 2
_LATE_WAIT_SECONDS_MAX = 1.0
# After a load from disk has run out of time, the disks count as busy for this long.
_LATE_DISK_SECONDS = 10.0


class _Step(NamedTuple):
    """A step that the model runs. Its `work` is in tokens at depth 0."""

    output: object
    began: float
    work: float
    is_prefill: bool


class Situation(NamedTuple):
    """What else the engine has to do."""

    is_running: bool
    # Other prompts will lengthen the next steps.
    has_prompts: bool
    # The tokens of other waiting requests that do not fit the next step.
    backlog: int


class Costs:
    def __init__(self, config: VllmConfig, options: Options, components: Components) -> None:
        self._options = options
        self._components = components
        model = getattr(config.model_config, "hf_text_config", None)
        width = getattr(model, "hidden_size", math.inf)
        self._cost_per_depth = components.full_share / (_ATTENTION_WIDTHS * width)
        self._polled_step_max = polled_step_max(config)
        is_cpu = config.device_config.device_type == "cpu"
        self._margin = options.margin(is_cpu=is_cpu)
        self._block_bytes = components.hit_bytes(0, 1)
        token_bytes = self._block_bytes / components.block_tokens
        # The seconds of a step whatever its tokens, and those of a token at depth 0.
        self._step_seconds = 0.0
        self._token_seconds = token_bytes / (
            _CPU_BYTES_PER_SECOND if is_cpu else _GPU_BYTES_PER_SECOND
        )
        self._running: deque[_Step] = deque(maxlen=_STEP_SAMPLES)
        self._ended_at = -math.inf
        self._recent_work: deque[float] = deque([0.0], maxlen=2)
        self._decodes: deque[float] = deque(maxlen=_STEP_SAMPLES)
        # The seconds and the work of recent prefill steps.
        self._prefills: deque[tuple[float, float]] = deque(maxlen=_STEP_SAMPLES)
        self._lookups: deque[float] = deque(maxlen=_STEP_SAMPLES)
        # Recent seconds of a byte. Saves stand in for loads until enough have been timed.
        self._loads: deque[float] = deque(maxlen=_LINK_SAMPLES)
        self._saves: deque[float] = deque(maxlen=_LINK_SAMPLES)
        # The bytes of each load from memory in progress, and when the last is expected to end.
        self._loading: dict[str, int] = {}
        self._link_free_at = -math.inf
        # When each load from disk is expected to end.
        self._disk_loads: dict[str, float] = {}
        self._disk_paused_until = -math.inf
        self._declines = 0
        self._has_declined = False

    # The rule.

    def pays(self, start: int, end: float, seconds: float, situation: Situation) -> bool:
        """Whether waiting so long for the blocks `start` to `end` is better than computing them.

        A request that waits misses whole steps. But the engine works off its backlog meanwhile,
        which would otherwise wait for this prefill.
        """
        gained = self.prefill_seconds(start, end) + situation.backlog * self._token_seconds
        return self._in_whole_steps(seconds, situation) <= gained + self._margin

    def _in_whole_steps(self, seconds: float, situation: Situation) -> float:
        work = min(self._recent_work) if situation.has_prompts else 0.0
        step = self._step_seconds + work * self._token_seconds
        if not situation.is_running or not step:
            return seconds
        # Without polling, vLLM learns of a finished load one step later.
        last_steps = 1 if step < self._polled_step_max else 2
        return (seconds // step + last_steps) * step

    def should_await_lookup(self, start: int, end: float, situation: Situation) -> bool:
        """Whether a whole hit could still pay if its request misses this step for its lookup."""
        delay = self._in_whole_steps(self.round_trip(), situation)
        return self.pays(start, end, delay + self.round_trip(), situation)

    def should_load(
        self, start: int, end: float, situation: Situation, disk: DiskTime | None = None
    ) -> bool:
        """Whether a load pays, with its wait for the loads before it."""
        if self._declines >= _DECLINES_MAX and not self._loading and disk is None:
            return True
        return self.pays(start, end, self._seconds_to_end(start, end, disk), situation)

    def trial_blocks(self, start: int, end: float, situation: Situation) -> int:
        """How many blocks of a declined hit to load all the same, to time the link again."""
        blocks = math.ceil(2 * _SAMPLE_BYTES_MIN / self._block_bytes)
        # Windows and states are not stored at every block.
        if self._loading or self._components.attachments or start + blocks > end:
            return 0
        seconds = self._in_whole_steps(self._load_seconds(start, start + blocks), situation)
        return blocks if seconds <= _TRIAL_SHARE * self.prefill_seconds(start, end) else 0

    def must_time_link(self) -> bool:
        """Whether further loads must wait until the first have shown the link's rate."""
        is_timed = self._loads or self._saves
        return not is_timed and sum(self._loading.values()) >= _UNTIMED_BYTES_MAX

    def carries_late_saves(self) -> bool:
        seconds = min(self._saves, default=0.0) * self._block_bytes
        return seconds <= _LATE_SHARE * self._components.block_tokens * self._token_seconds

    def late_wait_seconds(self, start: int, end: float) -> float:
        """How long a load of these blocks may wait for the late saves of its pages."""
        return min(_LATE_SHARE * self.prefill_seconds(start, end), _LATE_WAIT_SECONDS_MAX)

    # Estimates.

    def work(self, start: int, end: float) -> float:
        """The cost of the tokens `start` to `end`, in tokens at depth 0."""
        return (end - start) * (1 + (start + end) / 2 * self._cost_per_depth)

    def prefill_seconds(self, start: int, end: float) -> float:
        size = self._components.block_tokens
        return self.work(start * size, end * size) * self._token_seconds

    def measured_token_seconds(self) -> float | None:
        """The seconds of a token at depth 0, once a prefill has been timed."""
        return self._token_seconds if self._prefills else None

    def _byte_seconds(self) -> float:
        if len(self._loads) < _LINK_SAMPLES:
            return min([*self._loads, *self._saves], default=0.0)
        return min(self._loads)

    def _load_seconds(self, start: int, end: float) -> float:
        byte_seconds = self._byte_seconds()
        return self._components.hit_bytes(start, end) * byte_seconds

    def _seconds_to_end(self, start: int, end: float, disk: DiskTime | None) -> float:
        """From now until a new load would end. One from memory never waits for the disks."""
        free_at = self._link_free_at
        seconds = self._load_seconds(start, end)
        if disk:
            free_at = max(
                free_at, disk.free_at, self._disk_paused_until, *self._disk_loads.values()
            )
            seconds += disk.seconds
        return max(free_at - monotonic(), 0.0) + seconds

    def disk_seconds_left(self, request_id: str) -> float | None:
        """Until a load is expected to end, if it reads from disk."""
        ends_at = self._disk_loads.get(request_id)
        return None if ends_at is None else max(ends_at - monotonic(), 0.0)

    def round_trip(self) -> float:
        return min(self._lookups.copy(), default=0.0)

    def round_trips(self) -> float:
        """The seconds that a transfer is allowed whatever its size."""
        return min(_ROUND_TRIPS * self.round_trip(), self._options.lookup_timeout / 5)

    def load_limit(self, start: int, end: float, disk: DiskTime | None = None) -> float:
        """The seconds after which a load of these blocks is given up."""
        seconds = self._load_seconds(start, end)
        if disk:
            seconds += max(disk.free_at - monotonic(), 0.0) + disk.seconds
        # Two loads can share the link.
        expected = max(self.prefill_seconds(start, end), 2 * seconds)
        return self._options.patience + self.round_trips() + expected

    def save_limit(self, start: int, end: float) -> float:
        """The seconds after which the engine stops waiting for a save of these blocks."""
        return min(self.load_limit(start, end), self._options.timeout)

    def spare_seconds(self) -> float:
        """How long the scheduler can wait without delaying the model, which runs a prefill."""
        return _SPARE_SHARE * sum(step.work for step in self._running) * self._token_seconds

    def is_model_running(self) -> bool:
        return bool(self._running)

    # Measurements.

    def begin_step(self, output: object, prefill_work: float, decodes: int) -> None:
        self._recent_work.append(prefill_work)
        self._declines += self._has_declined
        self._has_declined = False
        if prefill_work or decodes:
            is_prefill = prefill_work >= max(_PREFILL_TOKENS_MIN, decodes)
            self._running.append(_Step(output, monotonic(), prefill_work, is_prefill))

    def end_step(self, output: object) -> None:
        if not any(step.output is output for step in self._running):
            return
        step = self._running.popleft()
        while step.output is not output:
            step = self._running.popleft()
        now = monotonic()
        # With asynchronous scheduling, a step waits for the one before it.
        seconds = now - max(step.began, self._ended_at)
        self._ended_at = now
        if step.is_prefill:
            self._prefills.append((seconds, step.work))
            self._token_seconds = self._median_token_seconds()
        else:
            self._decodes.append(seconds)
            self._step_seconds = sorted(self._decodes)[len(self._decodes) // 4]

    def _median_token_seconds(self) -> float:
        """Weighted by work, since small steps mostly show the fixed time of a step."""
        samples = sorted(
            (max(seconds - self._step_seconds, seconds / 2) / work, work)
            for seconds, work in self._prefills
        )
        totals = list(itertools.accumulate(work for _, work in samples))
        middle = next(at for at, total in enumerate(totals) if 2 * total >= totals[-1])
        return samples[middle][0]

    def looked_up(self, seconds: float) -> None:
        self._lookups.append(seconds)

    def declined_load(self) -> None:
        self._has_declined = True

    def begin_load(
        self, request_id: str, start: int, end: float, disk: DiskTime | None = None
    ) -> None:
        if disk:
            self._disk_loads[request_id] = monotonic() + self._seconds_to_end(start, end, disk)
            return
        self._loading[request_id] = self._components.hit_bytes(start, end)
        self._link_free_at = max(self._link_free_at, monotonic()) + self._load_seconds(start, end)
        self._declines = 0

    def end_load(self, request_id: str) -> None:
        self._loading.pop(request_id, None)
        self._disk_loads.pop(request_id, None)
        byte_seconds = self._byte_seconds()
        self._link_free_at = monotonic() + sum(self._loading.values()) * byte_seconds

    def learn(self, report: Report) -> None:
        # A transfer takes as long as its slowest worker.
        if loads := [it.seconds / it.bytes for it in report.load_samples if self._shows_rate(it)]:
            self._loads.append(max(loads))
        if saves := [
            it.seconds / it.bytes for it in report.save_samples if it.bytes >= _SAMPLE_BYTES_MIN
        ]:
            self._saves.append(max(saves))
        if report.late_disk_loads:
            self._disk_paused_until = monotonic() + _LATE_DISK_SECONDS
        if report.late_loads:
            # The circuit breaker takes over, and closes only once the link has changed.
            self._loads.clear()
            self._saves.clear()

    def _shows_rate(self, load: Sample) -> bool:
        is_quicker = load.seconds < load.bytes * self._byte_seconds()
        is_very_slow = load.seconds > self._options.lookup_timeout / 10 + self.round_trips()
        return load.bytes >= _SAMPLE_BYTES_MIN or is_quicker or is_very_slow
