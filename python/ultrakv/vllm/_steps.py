"""Tracks the steps whose outputs the scheduler still awaits.

A step can run to its end with wrong numbers, as when an expert-parallel peer times out. vLLM then
raises where it reads the output, so only an output shows that a step's pages are sound.
"""

from __future__ import annotations

from collections import deque


class Steps:
    def __init__(self) -> None:
        # Each step's number and vLLM's description of it, oldest first.
        self._running: deque[tuple[int, object]] = deque()

    def begin(self, number: int, description: object) -> None:
        self._running.append((number, description))

    def end(self, description: object) -> bool:
        """Takes a step that has its output. Returns false if an earlier one ended without."""
        is_sound = True
        while self._running and self._running.popleft()[1] is not description:
            is_sound = False
        return is_sound

    def has_ended(self, number: int) -> bool:
        return not self._running or number < self._running[0][0]
