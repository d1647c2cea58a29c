"""A node, asked over HTTP under the documented names."""

from __future__ import annotations

import asyncio
import http.client
import json
import os
import pathlib
import ssl
import threading
import urllib.error
import urllib.parse
import urllib.request
import warnings as _warnings
from collections.abc import Mapping, Sequence
from typing import Any, TypedDict

from . import _backup, _private, _settings
from .config import KVCacheConfig
from .errors import EngineError, EngineUnreachableError

_API = "/api/v1/kv-cache"
_ANSWER_BYTES_MAX = 64 << 20


class ProcessMetadata(TypedDict):
    """How an answer came about."""

    request_id: str
    """Names the request in the node's log."""
    model: str
    prompt_tokens: int
    completion_tokens: int
    reused_tokens: int
    """Tokens of the prompt that did not have to be computed."""
    computed_tokens: int
    """Those that had to be: together they are ``prompt_tokens``."""
    finish_reason: str
    """``stop`` or ``length``."""
    time_to_first_token_ms: float
    cache: str
    """``response`` (the whole answer was stored), ``prefix`` or ``none``."""
    coalesced: bool
    """Whether an equal request that was already running computed it."""


class ProcessAnswer(TypedDict):
    """What a request is answered."""

    result: str
    """The generated text."""
    cache_hit: bool
    """Whether the cache helped, with the whole answer or with the beginning of the prompt."""
    latency: float
    """From the request's arrival to its whole answer, in milliseconds."""
    processing_time: float
    """The same in seconds."""
    session_id: str | None
    success: bool
    metadata: ProcessMetadata


class ConfigurationReport(TypedDict):
    """What :meth:`UltraAdaptiveKVCacheEngine.validate_configuration` finds."""

    valid: bool
    """Whether there are no issues."""
    is_valid: bool
    """The same under its other documented name."""
    issues: list[str]
    warnings: list[str]
    total_issues: int
    total_warnings: int


class _StayHere(urllib.request.HTTPRedirectHandler):
    """Follows no redirect: it could take the token to somebody else."""

    def redirect_request(self, *_: Any, **__: Any) -> None:
        return None


class UltraAdaptiveKVCacheEngine:
    """A client of one node; any node of a cluster answers for all. May be shared by threads.

    Args:
        config: What is wanted of the cache. ``enabled=False`` applies to this client's requests. For each other field that is not
            in effect on the node, the first request issues a ``UserWarning`` and :meth:`validate_configuration` has a warning.
        url: The node's main door. Without it ``ULTRAKV_URL`` counts, and else ``http://127.0.0.1:7800``.
        token: Sent as ``Authorization: Bearer``; needed wherever the node asks for one.
        service: For which service the requests are; the token's own without it, or ``default``.
        timeout: Seconds that the node may be silent.
        context: Whom to believe at an ``https://`` door; this machine's authorities without it.
        admin_url: The node's admin listener, which :meth:`persist` and :meth:`load` need. With it, a ``config``
            is applied at once as far as a running node allows: the budget to this node
            until it restarts, and the strategy with its options to the service on every node, permanently. Without it and ``url``,
            backups use ``ULTRAKV_ADMIN_URL``, or else the default node's listener, and nothing is applied.
        admin_token: The token for ``admin_url``.
        private: Whether the engine starts a node of its own with ``config``, at its first request, until :meth:`close` or the
            program's end. By default it does if there is a ``config``, no address is given, and none runs at the
            default address.

    Raises:
        ValueError: When ``url`` is not an HTTP address.
        EngineError: When ``config`` cannot be applied through ``admin_url``.
    """

    def __init__(
        self,
        config: KVCacheConfig | None = None,
        *,
        url: str | None = None,
        token: str | None = None,
        service: str | None = None,
        timeout: float = 120.0,
        context: ssl.SSLContext | None = None,
        admin_url: str | None = None,
        admin_token: str | None = None,
        private: bool | None = None,
    ) -> None:
        if private and (url or admin_url):
            raise ValueError("a private node has its own addresses: leave out url and admin_url")
        self.config = config or KVCacheConfig()
        self.url = (url or os.environ.get("ULTRAKV_URL") or "http://127.0.0.1:7800").rstrip("/")
        address = urllib.parse.urlsplit(self.url)
        if address.scheme not in ("http", "https") or not address.hostname:
            raise ValueError(f"{self.url!r} is not an address such as http://127.0.0.1:7800")
        self.timeout = timeout
        self._headers = {"accept": "application/json"}
        if token:
            self._headers["authorization"] = f"Bearer {token.strip()}"
        if service:
            self._headers["x-ultrakv-service"] = service
        # No proxies: a node on this machine must not be asked through one.
        self._opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context), _StayHere())
        self._is_compared = config is None
        self._is_applied = admin_url is not None and config is not None
        self._service = service
        self._admin_url = admin_url if url or admin_url is not None else _default_admin_url()
        self._admin_options = {"token": admin_token, "timeout": timeout, "context": context}
        is_named = url or admin_url or token or os.environ.get("ULTRAKV_URL") or os.environ.get("ULTRAKV_ADMIN_URL")
        self._wants_private = False if private is None and (is_named or config is None) else private
        self._node: _private.PrivateNode | None = None
        self._unmet: list[str] = []
        self._starting = threading.Lock()
        if admin_url is not None:
            admin = self._admin()
        if self._is_applied:
            actual = _settings.in_effect(self.get_stats())
            _settings.apply(self.config.settings(), actual, lambda path, body: admin._ask("PUT", path, body))

    def close(self) -> None:
        """Stops the engine's private node, if it has one. With persistence, its blocks are on disk afterwards."""
        with self._starting:
            self._wants_private = False
            if self._node:
                self._node.stop()

    def __enter__(self) -> UltraAdaptiveKVCacheEngine:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def process_request(self, request: Mapping[str, Any]) -> ProcessAnswer:
        """Continues a text, reusing whatever the cache has of it. As :meth:`process_request_sync`, without blocking."""
        return await asyncio.to_thread(self.process_request_sync, request)

    def process_request_sync(self, request: Mapping[str, Any]) -> ProcessAnswer:
        """Continues a text, reusing whatever the cache has of it.

        Args:
            request: ``text`` (1 to 100 000 characters), and where wanted ``max_length`` (tokens to generate, 1 to 10 000, 100
                without it), ``temperature`` (0 to 2, 1 without it; 0 is greedy), ``session_id``, ``priority``, and all others that
                ``/docs`` of the node lists but ``stream``.

        Raises:
            EngineError: When the node refuses, such as with ``field_invalid``, ``context_length_exceeded`` or ``busy``.
            EngineUnreachableError: When no answer came.
        """
        self._warn_of_differences()
        return self._ask("POST", f"{_API}/process", self._configured(request))

    async def process_batch(self, requests: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
        """Continues 1 to 100 texts; equal ones are computed once.

        Returns:
            For each request, in order: ``index``, ``success``, ``answer`` (as of :meth:`process_request`, or ``None``) and ``error``
            (a problem with ``code``, ``detail`` and ``hint``, or ``None``).

        Raises:
            EngineError: When the batch as a whole is refused.
            EngineUnreachableError: When no answer came.
        """
        await asyncio.to_thread(self._warn_of_differences)
        body = {"requests": [self._configured(request) for request in requests]}
        answer = await asyncio.to_thread(self._ask, "POST", f"{_API}/process/batch", body)
        return answer["results"]

    def get_stats(self) -> dict[str, Any]:
        """The node's figures since it started.

        Returns:
            ``total_requests``, ``cache_hits``, ``cache_misses``; ``hit_rate`` and ``memory_usage`` (0 to 1); ``avg_latency``,
            ``p50_latency``, ``p95_latency`` and ``p99_latency`` (milliseconds); ``throughput_rps``; ``gpu_utilization`` (the used part
            of the GPUs' budgets, or ``None``); and the node's own words, with details under ``process``, ``cache`` and ``memory``.

        Raises:
            EngineError: When the node refuses.
            EngineUnreachableError: When no answer came.
        """
        stats = self._ask("GET", f"{_API}/stats")
        process = stats["process"]
        gpu_used, gpu_limit = (sum(gpu[name] for gpu in stats.get("gpus", ())) for name in ("used_bytes", "limit_bytes"))
        return {
            **stats,
            "cache_hits": stats["cached_requests"] + process["prefix_hits"],
            "cache_misses": process["misses"],
            "avg_latency": stats["average_latency_ms"],
            "p50_latency": stats["p50_latency_ms"],
            "p95_latency": stats["p95_latency_ms"],
            "p99_latency": stats["p99_latency_ms"],
            "gpu_utilization": gpu_used / gpu_limit if gpu_limit else None,
        }

    def clear_cache(self, *, keep_work: bool | None = True) -> dict[str, Any]:
        """Clears the service's cache; other services keep theirs.

        Args:
            keep_work: Whether documents, references, workflows and other ``kept`` entries stay. Only ``False`` deletes them.

        Returns:
            ``service``, the ``blocks`` and ``entries`` that were dropped, and the ``deleted_work``.

        Raises:
            EngineError: When the node refuses.
            EngineUnreachableError: When no answer came.
        """
        scope = "all" if keep_work is False else "computed"
        return self._ask("POST", f"{_API}/clear/{scope}")

    def validate_configuration(self) -> ConfigurationReport:
        """Says what is wrong with ``config`` and with the node, and where they differ. It raises nothing: a node that does not answer
        is an issue too."""
        issues, warnings = list(self.config.issues()), list(self.config.warnings())
        try:
            health = self._ask("GET", f"{_API}/health", unwell=503)
            issues += [f"{check['name']}: {check['detail']}" for check in health["checks"] if not check["ok"]]
            stats = self.get_stats()
        except EngineError as error:
            issues.append(str(error))
        else:
            warnings += self._differences(stats)
        return {
            "valid": not issues,
            "is_valid": not issues,
            "issues": issues,
            "warnings": warnings,
            "total_issues": len(issues),
            "total_warnings": len(warnings),
        }

    def persist(self, path: str | os.PathLike[str]) -> None:
        """Writes a backup to a file on this machine: of ``service`` if the engine has one, and else of the whole cluster.

        The file holds secrets, and only its owner can read it.

        Raises:
            EngineError: When the node refuses; ``admin_url_missing`` if no admin listener is known.
            EngineUnreachableError: When the backup did not arrive completely. An existing file is then left as it was.
            OSError: When the file cannot be written.
        """
        self._need_backups().save(pathlib.Path(path))

    def load(self, path: str | os.PathLike[str]) -> dict[str, Any]:
        """Replaces what ``service``, or else every service in the file, has cached with what :meth:`persist` wrote.

        Returns:
            The ``services``, and the numbers of ``tokens``, ``entries``, ``blocks``, ``expired`` records and ``refused_blocks``.

        Raises:
            EngineError: When the node refuses, such as with ``backup_damaged``; ``admin_url_missing`` if no admin listener is known.
            EngineUnreachableError: When no answer came.
            OSError: When the file cannot be opened.
        """
        return self._need_backups().restore(pathlib.Path(path))

    def _configured(self, request: Mapping[str, Any]) -> dict[str, Any]:
        return dict(request) if self.config.enabled else _settings.uncached(request)

    def _differences(self, stats: Mapping[str, Any]) -> list[str]:
        wanted = self.config.settings()
        if self._node:
            # Its settings file has them, and a node does not report them as they were given.
            wanted = {name: value for name, value in wanted.items() if name not in ("persistence_path", "compression_ratio")}
        return self._unmet + _settings.differences(wanted, _settings.in_effect(stats), is_applied=self._is_applied)

    def _warn_of_differences(self) -> None:
        """Warns, once, of the fields of ``config`` that are not in effect."""
        if self._is_compared:
            return
        try:
            messages = self._differences(self.get_stats())
        except EngineUnreachableError:
            raise
        except EngineError as error:
            if error.code == "node_not_started":
                raise
            messages = [f"config could not be compared with the node's settings: {error}"]
        self._is_compared = True
        for message in messages:
            _warnings.warn(message, stacklevel=3)

    def _need_backups(self) -> _backup.Backups:
        admin = self._admin()
        return _backup.Backups(
            admin.url, admin._headers, self._service, admin._opener, self.timeout, lambda refusal: _problem(refusal, _parsed(refusal)))

    def _admin(self) -> UltraAdaptiveKVCacheEngine:
        """A client of the admin listener."""
        self._start_private()
        if not self._admin_url:
            raise EngineError(
                "admin_url_missing", "this needs the node's admin listener",
                'create the engine with admin_url, such as "http://127.0.0.1:7801", and with admin_token if the node has tokens')
        return UltraAdaptiveKVCacheEngine(url=self._admin_url, **self._admin_options)

    def _start_private(self) -> None:
        """Starts the private node if one is wanted. That is decided once."""
        with self._starting:
            if self._wants_private or (self._wants_private is None and _private.find_binary() and _private.is_refused(self.url)):
                self._node, self._unmet = _private.start(self.config, self.timeout)
                self.url, self._admin_url = self._node.url, self._node.admin_url
            self._wants_private = False

    def _ask(self, method: str, path: str, body: object = None, *, unwell: int | None = None) -> Any:
        """The parsed answer; of failures only that with the status ``unwell``."""
        self._start_private()
        headers, data = dict(self._headers), None
        if not self.config.enabled:
            headers["cache-control"] = "no-store"
        if body is not None:
            headers["content-type"] = "application/json"
            data = json.dumps(body).encode()
        request = urllib.request.Request(self.url + path, data, headers, method=method)
        try:
            with self._opener.open(request, timeout=self.timeout) as answer:
                return json.loads(answer.read(_ANSWER_BYTES_MAX))
        except urllib.error.HTTPError as refusal:
            with refusal:
                said = _parsed(refusal)
            if refusal.code == unwell and "checks" in said:
                return said
            raise _problem(refusal, said) from None
        except (OSError, http.client.HTTPException) as error:
            reason = getattr(error, "reason", error)
            if isinstance(reason, TimeoutError):
                raise EngineUnreachableError(
                    "timeout", f"{self.url}: no answer within {self.timeout:g} seconds", "give the engine a longer timeout") from error
            raise EngineUnreachableError(
                "unreachable", f"{self.url}: {reason}", "is a node running there? `ultrakv start` starts one") from error
        except ValueError as error:
            raise EngineError(
                "answer_unreadable", f"{self.url}: the answer is not JSON", "is this the address of an UltraKV node?") from error


def _default_admin_url() -> str | None:
    """The admin listener of the node that is used without ``url``; none if only its main listener is known."""
    named = os.environ.get("ULTRAKV_ADMIN_URL")
    if named:
        return named if "://" in named else f"http://{named}"
    return None if os.environ.get("ULTRAKV_URL") else "http://127.0.0.1:7801"


def _parsed(refusal: urllib.error.HTTPError) -> dict[str, Any]:
    try:
        said = json.loads(refusal.read(_ANSWER_BYTES_MAX))
    except (OSError, http.client.HTTPException, ValueError):
        return {}
    return said if isinstance(said, dict) else {}


def _problem(refusal: urllib.error.HTTPError, said: Mapping[str, Any]) -> EngineError:
    """A problem as the node tells it (RFC 9457), or whatever a stranger answered."""
    retry_after = refusal.headers.get("retry-after", "")
    return EngineError(
        said.get("code") or "answer_unreadable",
        said.get("detail") or f"answered {refusal.code} {refusal.reason}",
        said.get("hint") or "",
        status=refusal.code,
        param=said.get("param"),
        documented_code=said.get("documented_code"),
        request_id=said.get("request_id"),
        retry_after=float(retry_after) if retry_after.isdigit() else None,
    )
