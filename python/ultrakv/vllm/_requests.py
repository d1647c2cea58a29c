"""What the scheduler's half knows about a request."""

from __future__ import annotations

import copy
import logging
import time
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any

from ._lookups import Lookup
from ._media import Media
from ._messages import Scope, adapter_id

logger = logging.getLogger("vllm.ultrakv")

_TTL_SECONDS_MAX = 10**9
_TEXT_MAX = 512
# The origin of pages that may be wrong under any weights.
SUSPECT = -1


def save_options(request: Any) -> tuple[bool, float | None]:
    """Whether a request may be saved, and for how long."""
    parameters = request.kv_transfer_params or {}
    may_save, ttl = parameters.get("ultrakv_save", True), parameters.get("ultrakv_ttl")
    if isinstance(may_save, bool) and (ttl is None or (type(ttl) in (int, float) and 0 < ttl <= _TTL_SECONDS_MAX)):
        return may_save, ttl
    logger.warning("UltraKV does not save %r: ultrakv_save is true or false, and ultrakv_ttl is 0 to 1e9 seconds", request.request_id)
    return False, None


def scope_of(request: Any) -> Scope:
    parameters, headers = request.kv_transfer_params or {}, getattr(request, "trace_headers", None) or {}
    texts = parameters.get("ultrakv_traceparent") or headers.get("traceparent"), parameters.get("ultrakv_ticket")
    traceparent, ticket = (text if isinstance(text, str) and text.isascii() and len(text) <= _TEXT_MAX else None for text in texts)
    salt = getattr(request, "cache_salt", None)
    return Scope(salt, traceparent, ticket, parameters.get("ultrakv_keep") is not None, time.time() if salt else None)


@dataclass
class RequestState:
    request: Any
    media: Media
    may_load: bool
    may_save: bool
    ttl: float | None
    # Its prompt is computed for a decoder on another engine.
    is_prefill: bool
    scope: Scope

    # The outcome of keeping its prompt, once that is computed.
    retention: Future[str] | None = None
    # The step that requested the workers' names.
    names_step: int = 0
    lookup: Lookup | None = None
    # The last step in which that lookup was seen running.
    lookup_step: int = 0
    # When it began to wait for the names, for another request's load, and for a save.
    waiting_since: dict[str, float] = field(default_factory=dict)
    is_prefetched: bool = False
    is_counted: bool = False
    # The counter of the reason for which it is computed without a lookup.
    skipped: str | None = None

    # Blocks that vLLM's own prefix cache and the cluster had at the last lookup, and the end of a load that is not counted yet.
    local: int = 0
    cached: int = 0
    loaded: int = 0
    # Blocks from that cache and from this connector's load together.
    restored: int = 0
    # `num_preemptions` when pages were last allocated, and the number of that allocation among those of all requests.
    admitted: int = -1
    order: int = 0
    is_running: bool = False
    since: int = SUSPECT
    # Whole blocks that are computed, those that were loaded or handed to a save, and those whose save was skipped.
    computed: int = 0
    saved: int = 0
    unsaved: int = 0

    # A copy of the request with other hashes, and vLLM's last hash when that copy was last hashed.
    _renamed: Any = None
    _last_hash: bytes = b""
    _media_names: list[Future[str]] = field(default_factory=list)

    @property
    def adapter(self) -> int:
        return adapter_id(self.request.lora_request)

    def name_media(self) -> bool:
        """Starts to name the request's media, and returns whether `hashed` would return at once."""
        self._media_names += map(self.media.name, (self.request.mm_features or [])[len(self._media_names) :])
        return all(name.done() for name in self._media_names)

    def has_own_media(self) -> bool:
        """False if vLLM may have given it the pages or the embeddings of another item with the same identifier."""
        identifiers = (feature.identifier for feature in self.request.mm_features or ())
        return all(map(self.media.is_current, identifiers, self._media_names))

    def hashed(self) -> Any:
        """The request, with hashes that cover no path: neither its adapter's, whose contents the namespace covers, nor the model's."""
        request = self.request
        if not (request.lora_request or request.mm_features) or not request.block_hashes:
            return request
        # Streamed input can replace the last tokens, and add media.
        if (
            self._renamed is None
            or request.block_hashes[: len(self._renamed.block_hashes)][-1] != self._last_hash
            or len(self._renamed.mm_features) != len(request.mm_features or ())
        ):
            self.name_media()
            self._renamed = renamed = copy.copy(request)
            renamed.lora_request, renamed.block_hashes = None, []
            renamed.mm_features = [copy.copy(feature) for feature in request.mm_features or ()]
            for feature, name in zip(renamed.mm_features, self._media_names, strict=False):
                feature.identifier, feature.data = name.result(), None
        self._renamed.update_block_hashes()
        self._last_hash = request.block_hashes[-1]
        return self._renamed
