"""A storage backend for SGLang's HiCache. `docs/engines.md` shows how to select it."""

from __future__ import annotations

import hashlib
import json
import logging
import threading
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from sglang.srt.mem_cache.hicache_storage import HiCacheStorage
from sglang.version import __version__ as sglang_version

from ._options import EngineOptions
from .errors import RequestError, UltraKVError

logger = logging.getLogger("ultrakv")

# Each of SGLang's I/O threads copies pages through this much shared memory, or one page.
_STAGING_BYTES = 64 << 20
# The keys of the extra configuration that are SGLang's own.
_SGLANG_KEYS = ("backend_name", "module_path", "class_name", "interface_v1", "hicache_storage_pass_prefix_keys")


class UltraKVStorage(HiCacheStorage):  # type: ignore[misc]
    """Stores each page of the host pool as a block. A failure of the cache is a miss.

    With ``interface_v1`` and ``hicache_storage_pass_prefix_keys``, pages form chains, and a batch is one request.
    Otherwise each page is a chain of its own, which is correct because SGLang's keys cover their prefixes.
    """

    def __init__(self, storage_config: Any, _arguments: Any = None) -> None:
        extra = storage_config.extra_config or {}
        ours = {key: value for key, value in extra.items() if key not in _SGLANG_KEYS and not key.startswith("prefetch_")}
        self._options = EngineOptions.parse(ours, "option of the HiCache storage backend")
        if storage_config.should_split_heads:
            raise RequestError("model_unsupported", "UltraKVStorage does not support tp_lcm_size")
        self._config = storage_config
        # Only that interface passes the prefix to reads and writes.
        self._has_chains = bool(extra.get("interface_v1"))
        self._client = self._options.client()
        self._local = threading.local()

    def register_mem_pool_host(self, mem_pool_host: Any) -> None:
        super().register_mem_pool_host(mem_pool_host)
        pool, config = mem_pool_host, self._config
        page = pool.get_dummy_flat_data_page()
        self._dtype, self._page_bytes = page.dtype, page.nbytes
        facts = [
            sglang_version,
            config.model_name,
            self._options.revision,
            (type(pool).__name__, pool.storage_format_tag, pool.layout, pool.dtype, pool.page_size, page.nbytes),
            # All tensor-parallel ranks of an MLA model have the same pages.
            config.is_mla_model or (config.tp_rank, config.tp_size),
            (config.pp_rank, config.pp_size, config.attn_cp_rank, config.attn_cp_size, config.dcp_rank, config.dcp_size),
        ]
        digest = hashlib.sha256(json.dumps(facts, default=str).encode()).hexdigest()
        name = f"sglang/{str(config.model_name)[-128:]}/{digest}"
        self._cache = self._client.namespace(name, salt=self._options.salt, tokens=pool.page_size)

    def close(self) -> None:
        self._client.close()

    def batch_exists(self, keys: list[str], extra_info: Any = None) -> int:
        count = 0
        for chain, start in self._chains(keys, self._prefix(extra_info)):
            try:
                found = max(0, self._cache.lookup(chain, timeout=self._options.lookup_timeout) - start)
            except UltraKVError as error:
                logger.warning("UltraKV lookup failed: %s", error)
                found = 0
            count += found
            if found < len(chain) - start:
                break
        return count

    def batch_get_v1(self, keys: list[str], host_indices: Any, extra_info: Any = None) -> list[bool]:
        return self._copy_pages(keys, host_indices, extra_info, is_load=True)

    def batch_set_v1(self, keys: list[str], host_indices: Any, extra_info: Any = None) -> list[bool]:
        return self._copy_pages(keys, host_indices, extra_info, is_load=False)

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

    @staticmethod
    def _chains(keys: list[str], prefix: list[str] | None) -> Iterator[tuple[list[bytes], int]]:
        """The chains that cover `keys`, each with the position at which they begin in it."""
        if prefix is None:
            return (([key.encode()], 0) for key in keys)
        return iter([([key.encode() for key in prefix + keys], len(prefix))])

    def _transfer(self, keys: list[str], prefix: list[str] | None, pages: Sequence[Any], *, is_load: bool) -> int:
        """Loads or stores pages up to the first failure, and returns how many."""
        request, count = self._cache.load if is_load else self._cache.store, 0
        for chain, start in self._chains(keys, prefix):
            wanted = len(chain) - start
            try:
                done = request(chain, pages[count : count + wanted], start)
            except UltraKVError as error:
                logger.warning("UltraKV %s failed: %s", "load" if is_load else "store", error)
                done = 0
            count += done
            if done < wanted:
                break
        return count

    def _staging(self) -> Any:
        """This thread's shared memory, as one row for each page."""
        if not hasattr(self._local, "pages") or not self._client.is_shared(self._local.pages):
            count = max(1, _STAGING_BYTES // self._page_bytes)
            memory = self._client.buffer(count * self._page_bytes)
            self._local.pages = torch.frombuffer(memory, dtype=self._dtype).view(count, -1)
        return self._local.pages

    def _copy_pages(self, keys: list[str], host_indices: Any, extra_info: Any, *, is_load: bool) -> list[bool]:
        pool, prefix, staging, count = self.mem_pool_host, self._prefix(extra_info), self._staging(), 0
        indices = host_indices[:: pool.page_size].tolist()
        for first in range(0, len(keys), len(staging)):
            part = keys[first : first + len(staging)]
            pages = list(staging[: len(part)])
            if not is_load:
                for page, index in zip(pages, indices[first:], strict=False):
                    source = pool.get_data_page(index, flat=False)
                    page.view(source.shape).copy_(source)
            done = self._transfer(part, None if prefix is None else prefix + keys[:first], pages, is_load=is_load)
            if is_load:
                for page, index in zip(pages[:done], indices[first:], strict=False):
                    pool.set_from_flat_data_page(index, page)
            count += done
            if done < len(part):
                break
        return [position < count for position in range(len(keys))]
