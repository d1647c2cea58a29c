"""vLLM's file tier, in one folder that all engines share. It never evicts, so a cleaner deletes the files that were used least recently.

The folder keeps sizes, and no bytes. Lookups, reads and writes take no time.
"""

import errno
import pathlib
import threading
from collections import OrderedDict
from multiprocessing.managers import BaseManager

from vllm.v1.kv_offload.base import LookupResult
from vllm.v1.kv_offload.tiering.fs import manager

# The tiers of this process.
_tiers = []


class Folder:
    def __init__(self, capacity):
        self._capacity = capacity
        self._lock = threading.Lock()
        self._sizes = OrderedDict()
        self._used = 0
        self._written = 0

    def written_bytes(self):
        return self._written

    def use(self, paths):
        """How many leading files exist. A prompt's first files count as used last, because the others need them."""
        with self._lock:
            found = next((at for at, path in enumerate(paths) if path not in self._sizes), len(paths))
            for path in reversed(paths[:found]):
                self._sizes.move_to_end(path)
            return found

    def write(self, paths, size):
        """How many of the files were new."""
        with self._lock:
            new = sum(path not in self._sizes for path in paths)
            for path in reversed(paths):
                self._sizes[path] = size
                self._sizes.move_to_end(path)
            self._used += new * size
            self._written += new * size
            while self._used > self._capacity:
                self._used -= self._sizes.popitem(last=False)[1]
            return new


class Server(BaseManager):
    """Keeps a `Folder` in a process of its own."""


Server.register("Folder", Folder)


class FileTier(manager.FileSystemTierManager):
    folder = None

    def __init__(self, offloading_spec, *arguments, **options):
        super().__init__(offloading_spec, *arguments, **options)
        _tiers.append(self)
        # No worker maps the engine's memory and then removes these.
        region = pathlib.Path(offloading_spec._scheduler_mmap.mmap_path)
        for path in region.parent.glob(f"{region.name}*"):
            path.unlink()

    def lookup(self, key, _context):
        return LookupResult.HIT if self.folder.use([self.file_mapper.get_file_name(key)]) else LookupResult.MISS


def _load(paths, *_):
    found = FileTier.folder.use(paths)
    if found < len(paths):
        error = OSError(errno.ENOENT, "the cleaner has deleted it", paths[found])
        error.num_succeeded = found
        raise error


def install(folder, root):
    """Makes the tiers of this process and those that it forks use `folder`. Returns the connector's options."""
    FileTier.folder = folder
    manager.batch_load_block = _load
    manager.batch_store_block = lambda paths, _view, _offsets, size, _is_direct: folder.write(paths, size)
    tier = {"type": FileTier.__name__, "module_path": __name__, "root_dir": str(root), "n_read_threads": 1, "n_write_threads": 1}
    return {"spec_name": "TieringOffloadingSpec", "secondary_tiers": [tier]}


def finish_transfers():
    for tier in _tiers:
        tier._pool.wait_idle()
