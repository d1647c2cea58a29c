"""Holds back a prefill's response until its prompt is stored, while the engine runs on.

A proxy calls the decoder as soon as it has that response.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass
from time import monotonic
from typing import Any

from ._release import Response, batch_of, responses_of, set_responses
from ._stats import Counters

# The pause between two checks whether a held prompt is stored. It grows with the wait.
_POLL_SECONDS_MIN = 0.002
_POLL_SHARE = 0.25


@dataclass
class _Handover:
    save: int
    # How long the response may be held.
    seconds: float
    # Asks the cluster, and so blocks.
    is_stored: Callable[[], bool]


@dataclass
class _Held:
    handover: _Handover
    client: int
    # The batch that the response was taken from.
    batch: Any
    response: Response
    since: float


class Handovers:
    def __init__(self, is_saving: Callable[[int], bool], core: Any, counters: Counters) -> None:
        self._is_saving = is_saving
        self._counters = counters
        # Only a server's engine has it.
        self._output_queue: Any = getattr(core, "output_queue", None)
        # By request id. The thread that removes a held response sends it.
        self._pending: dict[str, _Handover] = {}
        self._held: dict[str, _Held] = {}
        # The save of a response that ran out of time. None is held until that has ended.
        self._late_save: int | None = None
        self._has_held = threading.Event()
        self._closed = threading.Event()
        self._watcher = threading.Thread(target=self._watch, name="ultrakv-handover", daemon=True)

    def __bool__(self) -> bool:
        return bool(self._held)

    def add(
        self, request_id: str, save: int, seconds: float, is_stored: Callable[[], bool]
    ) -> None:
        if self._late_save is not None and self._is_saving(self._late_save):
            self._counters.skip("handovers_skipped")
        else:
            self._pending[request_id] = _Handover(save, seconds, is_stored)

    def filter(self, batches: dict[int, Any]) -> None:
        """Takes the responses that must wait out of a step's output, and adds those that are
        due.
        """
        self._pending = {name: it for name, it in self._pending.items() if self._is_saving(it.save)}
        if self._pending:
            for client, batch in batches.items():
                self._hold(client, batch)
        for request_id, held in self._held.copy().items():
            is_saving = self._is_saving(held.handover.save)
            if is_saving and monotonic() < held.since + held.handover.seconds:
                continue
            if not self._held.pop(request_id, None):
                continue
            if is_saving:
                self._late_save = held.handover.save
                self._counters.skip("handovers_skipped")
            batch = batches.setdefault(held.client, batch_of(held.batch))
            set_responses(batch, [*responses_of(batch), held.response])

    def _hold(self, client: int, batch: Any) -> None:
        passed = []
        for response in responses_of(batch):
            request_id = response.output.request_id
            if response.output.finished and request_id in self._pending:
                handover = self._pending.pop(request_id)
                self._held[request_id] = _Held(handover, client, batch, response, monotonic())
                self._has_held.set()
            else:
                passed.append(response)
        set_responses(batch, passed)
        if self._output_queue is not None and self._watcher.ident is None:
            self._watcher.start()

    def _watch(self) -> None:
        """Sends responses between steps. The workers' reports can be two long steps away."""
        while self._has_held.wait() and not self._closed.is_set():
            self._has_held.clear()
            for request_id, held in self._held.copy().items():
                self._send_when_stored(request_id, held)

    def _send_when_stored(self, request_id: str, held: _Held) -> None:
        # The first pause lets the engine send the step's other output.
        pause = held.since + _POLL_SECONDS_MIN - monotonic()
        while request_id in self._held and not self._closed.wait(max(pause, 0)):
            if held.handover.is_stored() and self._held.pop(request_id, None) is not None:
                batch = batch_of(held.batch)
                set_responses(batch, [held.response])
                self._output_queue.put_nowait((held.client, batch))
            pause = max(_POLL_SECONDS_MIN, _POLL_SHARE * (monotonic() - held.since))

    def close(self) -> None:
        self._closed.set()
        self._has_held.set()
