"""A storage backend for SGLang's HiCache. `docs/engines.md` shows how to select it."""

from __future__ import annotations

import logging
import os
import re
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import torch

from ._checkpoint import digest_of
from ._options import EngineOptions
from ._reporter import Reporter
from ._sglang_heads import head_replicas
from ._sglang_prompts import Owner, Prompts, chain_through, watch
from ._sglang_release import check_config, controller, hashing, hicache, tree, unsupported_release, version
from ._sglang_weights import ServerWeights
from .client import Namespace
from .errors import RequestError, UltraKVError
from .keys import KEYS_MAX, Match

logger = logging.getLogger("ultrakv")
PoolName = hicache.PoolName

# Each of SGLang's I/O threads copies pages through this much shared memory, or one page.
_STAGING_BYTES = 64 << 20
_COUNTED_REQUESTS_MAX = 1024
# A rank waits so long between looks at whether another has stored the blocks of its attachments. If they never come, it stops waiting
# for a while.
_PAUSES_SECONDS = (0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.3)
_IMPATIENT_SECONDS = 10.0
# The id of the lookups by which a decoder plans. The request's own lookup follows.
_PROBE_ID = "__storage_hit_query__"
# The keys of the extra configuration that are SGLang's own.
_SGLANG_KEYS = ("backend_name", "module_path", "class_name", "interface_v1", "hicache_storage_pass_prefix_keys", "allocator")


def _refusal(what: str) -> RequestError:
    return RequestError("model_unsupported", f"UltraKVStorage does not support {what}")


class _Pool:
    """A host pool, and the attachment that its pages are stored as. Those of the K/V pool are the blocks themselves."""

    def __init__(self, host: Any) -> None:
        # Each rank would hold only some of a prompt's pages.
        if getattr(host, "shard_size", 1) > 1:
            raise _refusal("--enable-kv-cache-sharding")
        for name in ("page_size", "get_dummy_flat_data_page", "get_data_page", "set_from_flat_data_page"):
            if not hasattr(host, name):
                raise unsupported_release(f"{type(host).__name__} has no {name}")
        try:
            page = host.get_dummy_flat_data_page()
        except NotImplementedError as error:
            raise _refusal(f"a {type(host).__name__}, which has no flat pages") from error
        self.host = host
        self.dtype = page.dtype
        self.page_bytes = page.nbytes
        formats = ("storage_format_tag", "layout", "dtype", "conv_dtype", "temporal_dtype", "start_layer")
        self.attributes = [type(host).__name__, [getattr(host, name, None) for name in formats], host.page_size, page.nbytes]
        self.attachment: str | None = None
        # Of how many last pages a hit needs this pool, once a lookup has shown that.
        self.span: int | None = None


class UltraKVStorage(hicache.HiCacheStorage):  # type: ignore[misc, name-defined]
    """Stores each page of the host pool as a block, and those of further pools as its attachments. A failure of the cache is a miss.

    With ``interface_v1`` and ``hicache_storage_pass_prefix_keys``, pages form chains, and a batch is one request.
    A chain is then stored under its request's `cache_salt`, by which it can be erased.
    Otherwise each page is a chain of its own, which is correct because SGLang's keys cover their prefixes.
    """

    # From 1.0, SGLang then lets every rank write its heads of a draft, also where only one writes the K/V pages.
    rank_keyed_mha_drafts = True

    def __init__(self, storage_config: Any, _arguments: Any = None) -> None:
        extra = storage_config.extra_config or {}
        ours = {key: value for key, value in extra.items() if key not in _SGLANG_KEYS and not key.startswith("prefetch_")}
        self._options = EngineOptions.parse(ours, "option of the HiCache storage backend")
        if storage_config.should_split_heads:
            raise _refusal("tp_lcm_size")
        if storage_config.dcp_size > 1:
            raise _refusal("decode context parallelism")
        check_config(storage_config)
        self._config = storage_config
        # All tensor-parallel ranks of an MLA model have the same pages, unless these also hold the heads of a draft.
        is_replicated = getattr(storage_config, "rank_replicated", None)
        self._is_replicated = storage_config.is_mla_model if is_replicated is None else is_replicated
        # With fewer K/V heads than ranks, each of these ranks offers the same pages, and the cluster takes the first.
        self._replicas = 1 if storage_config.is_mla_model else head_replicas(storage_config.tp_size)
        # Only that interface passes the prefix to reads and writes.
        self._has_chains = bool(extra.get("interface_v1"))
        self.ultrakv_prompts = Prompts() if self._has_chains else None
        watch(tree.UnifiedRadixCache, controller.HybridCacheController, hashing.get_storage_hash_str)
        self._client = self._options.client()
        self._client._on_load = self._note_transport
        self._transport: str | None = None
        self._local = threading.local()
        self._weights = ServerWeights(str(storage_config.model_name), self._options.revision)
        self._pools: dict[Any, _Pool] = {}
        self._awaits_from = 0.0
        self._counted_requests: deque[str] = deque(maxlen=_COUNTED_REQUESTS_MAX)
        # Copies of attachments that wait for their blocks: the arguments of `_transfer`. Only SGLang's backup thread uses them.
        self._deferred: list[tuple[list[str], list[str] | None, list[Any], str | None]] = []
        self._tokens = {"loaded": 0, "savable": 0, "saved": 0}
        self._lacks_users = False
        self._reporter: Reporter | None = None

    def register_mem_pool_host(self, mem_pool_host: Any) -> None:
        super().register_mem_pool_host(mem_pool_host)
        self._pools[PoolName.KV] = _Pool(mem_pool_host)
        if self._is_first_rank() and not self._reporter:
            self._reporter = Reporter(self._options, self._describe)

    def _is_first_rank(self) -> bool:
        config = self._config
        return not (config.tp_rank or config.pp_rank or config.attn_cp_rank)

    def _model_name(self) -> str:
        # SGLang appends the format of its pages.
        name = re.sub(r"-dtype_\w+$", "", str(self._config.model_name))
        tag = getattr(self.mem_pool_host, "storage_format_tag", None)
        return name.removesuffix(f"-{tag}") if tag else name

    def _describe(self) -> dict[str, object]:
        """The backend learns neither what SGLang computes, nor how quickly."""
        return {
            "version": f"SGLang {version}",
            "model": self._model_name(),
            "ranks": self._config.tp_size * self._config.pp_size,
            "transport": self._transport,
            "slow_path": "blocks travel by TCP" if self._transport == "tcp" else None,
            "lacks_users": self._lacks_users,
            "tokens": self._tokens.copy(),
        }

    def _note_transport(self, transport: str, blocks: int) -> None:
        if blocks:
            self._transport = transport

    def register_mem_host_pool_v2(self, host_pool: Any, host_pool_name: Any) -> None:
        super().register_mem_host_pool_v2(host_pool, host_pool_name)
        if host_pool_name != PoolName.KV:
            pool = _Pool(host_pool)
            self._pools[host_pool_name] = pool
            # Beside a cache that all ranks share, states and heads are still divided. Every rank must then write its own.
            is_divided = host_pool_name == PoolName.MAMBA or (self._replicas > 1 and "MHA" not in type(host_pool).__name__)
            if self._is_replicated and self._config.tp_size > 1 and "MHA" in type(host_pool).__name__:
                is_divided = (
                    hasattr(hicache.HiCacheStorage, "rank_keyed_mha_drafts")
                    and host_pool_name in (PoolName.DRAFT, PoolName.DRAFT_SWA)
                    and any(base.__name__ == "MHATokenToKVPoolHost" for base in type(host_pool).__mro__)
                )
                if not is_divided:
                    raise _refusal(f"the pool {host_pool_name} without MLA beside tensor-parallel MLA, in SGLang {version}")
            pool.attachment = digest_of([host_pool_name, pool.attributes, is_divided and (self._config.tp_rank, self._config.tp_size)])[:32]

    def _cache(self) -> Namespace | None:
        weights = self._weights.digest()
        if weights is None:
            return None
        config = self._config
        attributes = [
            version,
            weights,
            self._pools[PoolName.KV].attributes,
            # Several 8-bit formats have pages of uint8. From 1.0, the name ends with the real one.
            re.findall(r"\bdtype_\w+$", str(config.model_name)),
            self._is_replicated or (config.tp_rank - config.tp_rank % self._replicas, config.tp_size),
            config.pp_size > 1 and os.environ.get("SGLANG_PP_LAYER_PARTITION"),
            (config.pp_rank, config.pp_size, config.attn_cp_rank, config.attn_cp_size, config.dcp_rank, config.dcp_size),
        ]
        if self._replicas > 1:
            attributes.append(self._replicas)
        return self._client.namespace(f"sglang/{digest_of(attributes)}", salt=self._options.salt, tokens=self.mem_pool_host.page_size)

    def close(self) -> None:
        if self._reporter:
            self._reporter.close()
        self._client.close()

    def batch_exists(self, keys: list[str], extra_info: Any = None) -> int:
        return self._match(keys, extra_info, []).blocks

    def batch_exists_v2(self, keys: list[str], pool_transfers: Any = None, extra_info: Any = None) -> Any:
        transfers = {str(self._pools[transfer.name].attachment): transfer for transfer in pool_transfers or ()}
        needs = {name: self._pages_needed(transfer, len(keys)) for name, transfer in transfers.items()}
        spans = [self._pools[transfer.name].span or 0 for transfer in transfers.values()]
        found = self._match(keys, extra_info, list(transfers), spans if all(spans) else ())
        usable = set(range(1, found.blocks + 1))
        longest = {PoolName.KV: found.blocks}
        for name, transfer in transfers.items():
            ends = [end for end in range(1, found.blocks + 1) if found.attached[name].find(0, max(0, end - needs[name]), end) < 0]
            usable.intersection_update(ends)
            longest[transfer.name] = max(ends, default=0)
        hits = {name: pages for name, pages in longest.items() if pages}
        return hicache.PoolTransferResult(max(usable, default=0), hits, sorted(usable))

    def _pages_needed(self, transfer: Any, pages: int) -> int:
        """Of how many last pages a hit needs a pool. SGLang cuts a window to the pages that it looks up."""
        is_trailing = transfer.hit_policy == hicache.PoolHitPolicy.TRAILING_PAGES
        needed = max(1, len(transfer.keys or ())) if is_trailing else KEYS_MAX
        if needed < pages or not is_trailing:
            self._pools[transfer.name].span = needed
        return needed

    def batch_get_v2(self, transfers: Any, extra_info: Any = None) -> dict[str, list[bool]]:
        return {it.name: self._copy_pages(it.name, it.keys or [], it.host_indices, extra_info, is_load=True) for it in transfers}

    def batch_set_v2(self, transfers: Any, extra_info: Any = None) -> dict[str, list[bool]]:
        """SGLang calls this before it writes the K/V pages, but a full cache declines an attachment whose block it lacks."""
        results = {}
        for transfer in transfers:
            keys = transfer.keys or []
            pool = self._pools[transfer.name]
            indices = transfer.host_indices
            if not self._config.is_storage_writer:
                self._await_blocks(keys, extra_info)
            if indices is None or not self._config.is_storage_writer or self._cached(keys, extra_info) == len(keys):
                results[transfer.name] = self._copy_pages(transfer.name, keys, indices, extra_info, is_load=False)
                continue
            pages = [pool.host.get_data_page(index, flat=True).clone() for index in indices[:: pool.host.page_size].tolist()]
            # Those of an earlier backup are left over from a failure.
            self._deferred = [other for other in self._deferred if other[0][-1] == keys[-1] and other[3] != pool.attachment]
            self._deferred.append((keys, self._prefix(extra_info), pages, pool.attachment))
            results[transfer.name] = [True] * len(keys)
        return results

    def _cached(self, keys: list[str], extra_info: Any) -> int:
        return self._match(keys, extra_info, [], counts=False).blocks

    def _await_blocks(self, keys: list[str], extra_info: Any) -> None:
        """Gives the rank that writes these blocks a moment to store them, unless that has just been in vain."""
        if time.monotonic() < self._awaits_from:
            return
        for seconds in _PAUSES_SECONDS:
            if self._cached(keys, extra_info) == len(keys):
                return
            time.sleep(seconds)
        self._awaits_from = time.monotonic() + _IMPATIENT_SECONDS

    def batch_get_v1(self, keys: list[str], host_indices: Any, extra_info: Any = None) -> list[bool]:
        return self._copy_pages(PoolName.KV, keys, host_indices, extra_info, is_load=True)

    def batch_set_v1(self, keys: list[str], host_indices: Any, extra_info: Any = None) -> list[bool]:
        return self._copy_pages(PoolName.KV, keys, host_indices, extra_info, is_load=False)

    def batch_get(self, keys: list[str], target_locations: Any = None, target_sizes: Any = None) -> list[Any]:
        pages = target_locations or [self.mem_pool_host.get_dummy_flat_data_page() for _ in keys]
        count = self._transfer(keys, None, pages, is_load=True)
        return [*pages[:count], *[None] * (len(keys) - count)]

    def batch_set(self, keys: list[str], values: Any = None, target_locations: Any = None, target_sizes: Any = None) -> bool:
        return self._transfer(keys, None, [value.contiguous() for value in values], is_load=False) == len(keys)

    def exists(self, key: str) -> bool:
        return self.batch_exists([key]) == 1

    def get(self, key: str, target_location: Any = None, target_sizes: Any = None) -> Any:
        return self.batch_get([key], None if target_location is None else [target_location])[0]

    def set(self, key: str, value: Any = None, target_location: Any = None, target_sizes: Any = None) -> bool:
        return self.batch_set([key], [value])

    def _prefix(self, extra_info: Any) -> list[str] | None:
        return extra_info.prefix_keys if self._has_chains and extra_info else None

    def _request(self, request: Callable[[Namespace, list[bytes], int, int], int], keys: list[str], prefix: list[str] | None) -> int:
        """Calls ``request(cache, chain, start, done)`` for each chain that covers `keys`, up to a miss. Returns the pages done."""
        done = 0
        try:
            cache = self._cache()
            if cache is None or not keys:
                return 0
            for run in [[key] for key in keys] if prefix is None else [keys]:
                chain = chain_through(run, prefix or [])
                owner = self.ultrakv_prompts.owner(chain[0]) if self.ultrakv_prompts else Owner()
                if owner is None:
                    break
                began = owner.requested_at and time.time() - (time.monotonic() - owner.requested_at)
                view = cache.for_user(owner.cache_salt).for_request(began=began)
                pages = request(view, [key.encode() for key in chain], len(chain) - len(run), done)
                done += pages
                if pages < len(run):
                    break
        except UltraKVError as error:
            logger.warning("A request to UltraKV failed: %s", error)
        return done

    def _count_as(self, extra_info: Any) -> str | None:
        """The served model's name, for one lookup of each request. Every rank looks it up, and does so again while it waits."""
        request_id = (getattr(extra_info, "extra_info", None) or {}).get("request_id")
        if not self._is_first_rank() or request_id == _PROBE_ID or request_id in self._counted_requests:
            return None
        if request_id:
            self._counted_requests.append(request_id)
        return self._model_name()

    def _match(self, keys: list[str], extra_info: Any, attachments: list[str], spans: Sequence[int] = (), *, counts: bool = True) -> Match:
        prefix = self._prefix(extra_info)
        attached = dict.fromkeys(attachments, b"")
        count_as = self._count_as(extra_info) if counts else None

        def match(cache: Namespace, chain: list[bytes], start: int, _done: int) -> int:
            timeout = self._options.lookup_timeout
            found = cache.find_checkpoints(chain, attachments, spans=spans, start=start, count_as=count_as, timeout=timeout)
            for name, flags in found.attached.items():
                attached[name] += flags[start:]
            return max(0, found.blocks - start)

        # A lookup has `None` both for an empty prefix and for an unknown one. The first page is the same block in either case.
        pages = self._request(match, keys, (prefix or []) if self._has_chains else None)
        if self._has_chains and prefix is None and pages == 1:
            count_as = None
            pages += self._request(match, keys[1:], None)
        return Match(pages, attached)

    def _transfer(
        self, keys: list[str], prefix: list[str] | None, pages: Sequence[Any], attachment: str | None = None, *, is_load: bool
    ) -> int:
        """Loads or stores pages up to the first failure, and returns how many."""

        def transfer(cache: Namespace, chain: list[bytes], start: int, done: int) -> int:
            cache = cache.attachment(attachment) if attachment else cache
            # DeepSeek V4 has all its bytes in further pools. A block of one byte stands for each empty page.
            buffers = [page if page.nbytes else bytearray(1) for page in pages[done : done + len(chain) - start]]
            return cache.load(chain, buffers, start) if is_load else cache.store(chain, buffers, start)

        done = self._request(transfer, keys, prefix)
        if not attachment:
            self._count(len(keys), done, is_load=is_load)
        while not is_load and not attachment and self._deferred and self._deferred[-1][0][-1] in keys[:done]:
            self._transfer(*self._deferred.pop(), is_load=False)
        return done

    def _count(self, pages: int, done: int, *, is_load: bool) -> None:
        """SGLang loads on one thread, and saves on another."""
        size = self.mem_pool_host.page_size
        if is_load:
            self._tokens["loaded"] += done * size
            return
        self._tokens["savable"] += pages * size
        self._tokens["saved"] += done * size
        if done and not (self.ultrakv_prompts and self.ultrakv_prompts.knows_users):
            self._lacks_users = True

    def _staging(self, pool: _Pool) -> Any:
        """This thread's shared memory, as one row for each page.

        A node cannot use the host pool itself, even with ``"allocator": "shm"``. SGLang's memfd cannot be sealed against shrinking.
        And a load that is given up replaces its pages with private copies, while the GPU would go on using the pinned originals.
        """
        if not pool.page_bytes:
            return torch.empty(KEYS_MAX, 0)
        memory = getattr(self._local, "memory", b"")
        if len(memory) < pool.page_bytes or not self._client.is_shared(memory):
            memory = self._client.buffer(max(_STAGING_BYTES, pool.page_bytes))
            self._local.memory = memory
        count = len(memory) // pool.page_bytes
        return torch.frombuffer(memory[: count * pool.page_bytes], dtype=pool.dtype).view(count, -1)

    def _copy_pages(self, name: Any, keys: list[str], host_indices: Any, extra_info: Any, *, is_load: bool) -> list[bool]:
        pool = self._pools[name].host
        attachment = self._pools[name].attachment
        if host_indices is None or len(host_indices) < len(keys) * pool.page_size:
            return [False] * len(keys)
        prefix = self._prefix(extra_info)
        staging = self._staging(self._pools[name])
        count = 0
        indices = host_indices[:: pool.page_size].tolist()
        for first in range(0, len(keys), len(staging)):
            part = keys[first : first + len(staging)]
            pages = list(staging[: len(part)])
            if not is_load:
                for page, index in zip(pages, indices[first:], strict=False):
                    source = pool.get_data_page(index, flat=False)
                    page.view(source.shape).copy_(source)
            done = self._transfer(part, None if prefix is None else prefix + keys[:first], pages, attachment, is_load=is_load)
            if is_load:
                for page, index in zip(pages[:done], indices[first:], strict=False):
                    pool.set_from_flat_data_page(index, page)
            count += done
            if done < len(part):
                break
        return [position < count for position in range(len(keys))]


if UltraKVStorage.__abstractmethods__:
    raise unsupported_release(f"it requires {', '.join(sorted(UltraKVStorage.__abstractmethods__))}")
