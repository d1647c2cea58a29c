"""Hashes the media of waiting requests, and loads their items, on background threads."""

# mypy: disable-error-code="import-not-found"
from __future__ import annotations

from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass
from time import monotonic
from typing import Any

import torch

from ..._options import EngineOptions
from ...errors import UltraKVError
from .._breaker import OUTAGES, SLOW_INTERVAL_SECONDS, Breaker
from .._media import content_digest, leaves_of
from .._names import Scope
from .._stats import Counters
from .._types import Feature
from .limits import Budget, wait_seconds
from .store import PIECE_ROWS, Item, Key, Store, StoredItem

_THREADS = 4
# Beyond this, requests wait for their turn, so that a long queue does not fill the buffer with
# items that it needs much later.
_PENDING_MAX = 64
# A node ends a slow request a little before its deadline.
_LATE_SHARE = 0.8


@dataclass(eq=False)
class Fetch:
    """The attempt to load one item of one request."""

    encoder: str | None
    created: float
    # The request waits for it until then.
    deadline: float
    # The bytes to hash and to load, as far as they are known.
    work_bytes: int = 0
    future: Future[None] | None = None
    key: Key | None = None
    item: Item | None = None
    # The counter of the reason for which the item is neither loaded nor saved.
    skip: str | None = None

    def is_pending(self) -> bool:
        return self.future is not None and not self.future.done() and monotonic() < self.deadline

    def skipped(self) -> str | None:
        """As `skip`, for a request that waits no longer."""
        is_late = self.future is not None and not self.future.done()
        return "encoder_skipped_slow" if is_late else self.skip


def _inputs(feature: Feature) -> dict[str, list[Any]]:
    """The encoder's arguments. Some are plain numbers, such as a video's timestamps."""

    def as_tensor(leaf: Any) -> Any:
        return torch.tensor(leaf, dtype=torch.float64) if isinstance(leaf, int | float) else leaf

    fields = (feature.data or {}).items()
    return {name: list(map(as_tensor, leaves_of(field.data))) for name, field in fields}


def _input_bytes(feature: Feature) -> int:
    leaves = leaves_of([field.data for field in (feature.data or {}).values()])
    return sum(getattr(leaf, "nbytes", 0) for leaf in leaves)


class Fetches:
    def __init__(
        self,
        options: EngineOptions,
        buffer_bytes: int,
        down: Breaker,
        counters: Counters,
        *,
        prunes_video: bool,
    ) -> None:
        self._options = options
        self._budget = Budget(buffer_bytes)
        self._down = down
        self._slow = Breaker("the encoder cache", SLOW_INTERVAL_SECONDS)
        self._counters = counters
        self._prunes_video = prunes_video
        self._store = Store(options)
        self._pool = ThreadPoolExecutor(_THREADS, "ultrakv-encoder-load")
        self._pending: list[Fetch] = []

    # On the scheduler's thread.

    def start(self, feature: Feature, encoder: str | None, scope: Scope) -> Fetch | None:
        """`None` if too many are pending."""
        now = monotonic()
        fetch = Fetch(encoder, now, now, skip=self._pause())
        if encoder is None:
            fetch.skip = "encoder_skipped_unnamed"
        if encoder is None or fetch.skip:
            return fetch
        if len(self._pending) >= _PENDING_MAX:
            return None
        self._add_work(fetch, _input_bytes(feature))
        fetch.future = self._pool.submit(self._run, fetch, feature, encoder, scope)
        self._pending.append(fetch)
        return fetch

    def drop(self, fetch: Fetch) -> None:
        """Releases its memory, once its thread has finished."""

        def release(_: Future[None]) -> None:
            if fetch.item:
                self._budget.release(fetch.item.shape.nbytes)
                fetch.item = None

        if fetch.future and not fetch.future.cancel():
            fetch.future.add_done_callback(release)

    def end_step(self, seconds: float) -> None:
        """Waits so long for any fetch to end."""
        if not self._pending:
            return
        wait([it.future for it in self._pending if it.future], seconds, FIRST_COMPLETED)
        self._pending = [fetch for fetch in self._pending if fetch.is_pending()]

    def close(self) -> None:
        self._down.close()
        self._slow.close()
        self._pool.shutdown(cancel_futures=True)
        self._store.close()

    # On any thread.

    def _pause(self) -> str | None:
        if self._down.is_open():
            return "encoder_skipped_down"
        return "encoder_skipped_slow" if self._slow.is_open() else None

    def note_slowness(self, cause: str) -> None:
        self._slow.trip(cause, self._store.ping)

    def _add_work(self, fetch: Fetch, nbytes: int) -> None:
        fetch.work_bytes += nbytes
        fetch.deadline = fetch.created + wait_seconds(self._options, fetch.work_bytes)

    # On the background threads.

    def _run(self, fetch: Fetch, feature: Feature, encoder: str, scope: Scope) -> None:
        try:
            fetch.key = self._key(feature, encoder)
            fetch.skip = self._pause() if fetch.key else "encoder_skipped_unnamed"
            if fetch.key and not fetch.skip:
                self._load(fetch, self._store.open(fetch.key, scope))
        except Exception as error:  # vLLM encodes, whatever went wrong.
            self._counters.warn("A load from UltraKV's encoder cache failed: %s", error)
            self._counters.add(encoder_load_failures=1)
            if isinstance(error, UltraKVError) and error.code in OUTAGES:
                self._down.trip(str(error), self._store.ping)
                fetch.skip = "encoder_skipped_down"

    def _key(self, feature: Feature, encoder: str) -> Key | None:
        rows = feature.mm_position.get_num_embeds()
        media = content_digest(feature.modality, rows, _inputs(feature))
        # The pieces of a chain can come from different runs of the encoder. If those may have kept
        # different tokens, their rows do not correspond.
        is_pruned = self._prunes_video and feature.modality == "video"
        return Key(encoder, media, rows, rows if is_pruned else PIECE_ROWS) if media else None

    def _load(self, fetch: Fetch, stored: StoredItem) -> None:
        def timeout() -> float:
            """Never so short that a healthy node could time out."""
            return max(fetch.deadline - monotonic(), self._options.lookup_timeout / 2)

        if monotonic() > fetch.deadline:
            fetch.skip = "encoder_skipped_slow"
            return
        if not stored.is_cached(timeout()):
            return
        began = monotonic()
        if shape := stored.load_shape(timeout()):
            if not self._budget.reserve(shape.nbytes):
                stored.report_skip(self._options.lookup_timeout)
                fetch.skip = "encoder_skipped_memory"
                return
            self._add_work(fetch, shape.nbytes)
            try:
                fetch.item = stored.load(shape, timeout())
            finally:
                if fetch.item is None:
                    self._budget.release(shape.nbytes)
        if fetch.item:
            return
        self._counters.add(encoder_load_failures=1)
        if monotonic() - began >= _LATE_SHARE * self._options.lookup_timeout / 2:
            self.note_slowness("a load ran out of time")
            fetch.skip = "encoder_skipped_slow"
