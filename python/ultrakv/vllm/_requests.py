"""What the scheduler's half knows about a request."""

from __future__ import annotations

import copy
import enum
import itertools
import logging
import time
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import NamedTuple

from ..keys import Handles, Keys, with_handles
from ._components import Components
from ._lookups import Hit, Lookup
from ._media import Media
from ._messages import NewKeys, adapter_id
from ._names import Division, Scope
from ._types import Request

logger = logging.getLogger("vllm.ultrakv")

_TTL_SECONDS_MAX = 10**9
_TEXT_MAX = 512
# The origin of pages that may be wrong under any weights.
SUSPECT = -1

_prompt_numbers = itertools.count()


def save_options(request: Request) -> tuple[bool, float | None]:
    """Whether a request may be saved, and for how long."""
    parameters = request.kv_transfer_params or {}
    may_save = parameters.get("ultrakv_save", True)
    ttl = parameters.get("ultrakv_ttl")
    if isinstance(may_save, bool) and (
        ttl is None or (type(ttl) in (int, float) and 0 < ttl <= _TTL_SECONDS_MAX)
    ):
        return may_save, ttl
    logger.warning(
        "UltraKV does not save %r: "
        "ultrakv_save is true or false, and ultrakv_ttl is 0 to 1e9 seconds",
        request.request_id,
    )
    return False, None


def scope_of(request: Request) -> Scope:
    parameters = request.kv_transfer_params or {}
    headers = getattr(request, "trace_headers", None) or {}
    texts = (
        parameters.get("ultrakv_traceparent") or headers.get("traceparent"),
        parameters.get("ultrakv_ticket"),
    )
    traceparent, ticket = (
        text if isinstance(text, str) and text.isascii() and len(text) <= _TEXT_MAX else None
        for text in texts
    )
    salt = getattr(request, "cache_salt", None)
    return Scope(
        salt,
        traceparent,
        ticket,
        parameters.get("ultrakv_keep") is not None,
        time.monotonic() if salt else None,
    )


class Retention(NamedTuple):
    """How much of a prompt is kept, and the code of what kept the rest out."""

    tokens: int
    seconds: float
    limit: str | None

    def __str__(self) -> str:
        if not self.tokens:
            return f"refused; reason={self.limit}"
        kept = f"kept; tokens={self.tokens}; ttl={self.seconds}"
        return f"{kept}; limit={self.limit}" if self.limit else kept


class Awaited(enum.Enum):
    """What a request can wait for, each with a time limit of its own."""

    NAMES = "the workers' names"
    LOAD = "another request's load"
    SAVE = "a save of its prefix"
    PAGES = "the late saves of the pages that its load takes"


class Skip(enum.Enum):
    """Why a request is computed whatever is cached. The values name the counters."""

    DOWN = "loads_skipped_down"
    SLOW = "loads_skipped_slow"
    DISK = "loads_skipped_disk"
    SHORT = "loads_skipped_short"


@dataclass
class Waiting:
    """The state of a request until it gets pages."""

    lookup: Lookup | None = None
    # The last step in which that lookup was seen running.
    lookup_step: int = 0
    hit: Hit | None = None
    skipped: Skip | None = None
    # When it began to wait for each thing.
    since: dict[Awaited, float] = field(default_factory=dict)
    is_prefetched: bool = False
    is_counted: bool = False


class Prompt:
    """The keys of a request, which only grow. Nodes and workers get each of them once."""

    def __init__(self) -> None:
        self.number = next(_prompt_numbers)
        self.keys: list[bytes] = []
        # The blocks that the cluster probably has, or will have after the saves in progress.
        self.stored = 0
        self._handles: Handles = {}
        self._lookup_keys: Keys | None = None
        self._sent_keys = 0
        self._sent_handles: Handles = {}

    def lookup_keys(self, count: int) -> Keys:
        if self._lookup_keys is None or len(self._lookup_keys) != count:
            self._lookup_keys = with_handles(self.keys[:count], self._handles)
        return self._lookup_keys

    def take_new_keys(self) -> NewKeys:
        # Copies, because lookups on other threads add to them.
        handles = {namespace: by_node.copy() for namespace, by_node in self._handles.copy().items()}
        new = NewKeys(
            self.number,
            self.keys[self._sent_keys :],
            {} if handles == self._sent_handles else handles,
        )
        self._sent_keys = len(self.keys)
        self._sent_handles = handles
        return new


@dataclass
class RequestState:
    request: Request
    components: Components
    media: Media
    may_load: bool
    may_save: bool
    ttl: float | None
    # Its prompt is computed for a decoder on another engine.
    is_prefill: bool
    scope: Scope
    # See `Erasures`.
    user: int

    began: float = field(default_factory=time.monotonic)
    # The outcomes of reserving quota for its prompt, and of keeping that once it is computed.
    reservation: Future[Retention] | None = None
    retention: Future[Retention] | None = None
    # The step that requested the workers' names.
    names_step: int = 0
    waiting: Waiting = field(default_factory=Waiting)
    # Its last lookup before it got pages, until a save has used the result.
    lookup: Lookup | None = None
    # The engine is busy, so a few new blocks of its prompt can be saved with the generated ones.
    may_defer_save: bool = False
    # The number of the prompt whose keys the workers have.
    sent_prompt: int | None = None

    # The tokens up to the end of a load that is not counted yet.
    loaded: int = 0
    # Blocks that vLLM's own prefix cache had at the last lookup.
    local: int = 0
    # Blocks from that cache and from this connector's load together, and the tokens of its tail.
    restored: int = 0
    restored_tail: int = 0
    # `num_preemptions` when pages were last allocated, and the number of that allocation among
    # those of all requests.
    admitted: int = -1
    order: int = 0
    is_running: bool = False
    since: int = SUSPECT
    # Whole blocks that are computed, those that were loaded or handed to a save, and those whose
    # save was skipped.
    computed: int = 0
    saved: int = 0
    unsaved: int = 0
    # The blocks that the engine's reports have counted as due to be saved, and as saved.
    reported_due: int = 0
    reported_saved: int = 0
    # The last step that filled one of those blocks, or a state.
    filled_step: int = -1
    # A save has left blocks out, and none has begun since.
    has_gap: bool = False
    # The number of its last save.
    last_save: int | None = None

    _prompt: Prompt = field(default_factory=Prompt)
    # A copy of the request with other hashes, and vLLM's last hash when that copy was last hashed.
    _renamed: Request | None = None
    _last_hash: bytes = b""
    _media_names: list[Future[str]] = field(default_factory=list)

    @property
    def adapter(self) -> int:
        return adapter_id(self.request.lora_request)

    def prompt(self) -> Prompt:
        """The request's present keys."""
        hashed = self.hashed()
        keys = self._prompt.keys
        # Streamed input can replace the last tokens. A key covers all tokens before it.
        if keys and keys[-1] != self.components.key(hashed, len(keys) - 1):
            self.forget_keys()
        self._prompt.keys += self.components.keys_from(hashed, len(self._prompt.keys))
        return self._prompt

    def forget_keys(self) -> None:
        self._prompt = Prompt()
        self.lookup = None

    def has_unsaved(self) -> bool:
        return self.computed > self.saved or self.has_gap

    def can_save(self) -> bool:
        """Whether it has computed blocks that may be stored."""
        return self.may_save and self.computed > 0 and self.refusal() is None

    def refusal(self) -> str | None:
        """The counter of the reason why its pages may be wrong, if there is one."""
        if self.since == SUSPECT:
            return "saves_skipped_origin"
        return None if self.has_own_media() else "saves_skipped_media"

    def first_to_store(self, division: Division | None) -> int:
        """The first block whose page a save must name. The workers skip those that are cached."""
        if self.lookup is not None:
            self._prompt.stored = self.lookup.cached(division)
            self.lookup = None
        # A prompt that must be kept gets no second try.
        if self.scope.will_keep and self.retention is None:
            return 0
        return min(self._prompt.stored, self.computed)

    def describe_retention(self) -> str:
        if self.retention and self.retention.done():
            return str(self.retention.result())
        if self.reservation and self.reservation.done():
            reserved = self.reservation.result()
            if reserved.limit != "retention_unavailable":
                return str(reserved)
        return "unconfirmed"

    def forget_stored(self) -> None:
        self._prompt.stored = 0
        self.lookup = None

    def name_media(self) -> bool:
        """Starts to name the request's media, and returns whether `hashed` would return at once."""
        self._media_names += map(
            self.media.name, (self.request.mm_features or [])[len(self._media_names) :]
        )
        return all(name.done() for name in self._media_names)

    def has_own_media(self) -> bool:
        """False if vLLM may have given it the pages or the embeddings of another item with the
        same identifier.
        """
        identifiers = (feature.identifier for feature in self.request.mm_features or ())
        return all(map(self.media.is_current, identifiers, self._media_names))

    def hashed(self) -> Request:
        """The request, with hashes that cover no path: neither its adapter's, whose contents
        the namespace covers, nor the model's.
        """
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
            renamed = copy.copy(request)
            self._renamed = renamed
            renamed.lora_request = None
            renamed.block_hashes = []
            renamed.mm_features = [copy.copy(feature) for feature in request.mm_features or ()]
            for feature, name in zip(renamed.mm_features, self._media_names, strict=False):
                feature.identifier = name.result()
                feature.data = None
        self._renamed.update_block_hashes()
        self._last_hash = request.block_hashes[-1]
        return self._renamed
