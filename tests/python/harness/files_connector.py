"""The peer "files" of tests/show/benchmarks/vllm-prefix: our vLLM connector with a file for each block in place of the cluster."""

import hashlib
import os
import pathlib
import threading
from concurrent.futures import ThreadPoolExecutor

from ultrakv import Match
from ultrakv.vllm import UltraKVConnector


class Files:
    pool = ThreadPoolExecutor(8)

    def __init__(self, folder):
        self.folder = folder
        folder.mkdir(exist_ok=True)

    def part(self, number, **_):
        return self

    def match(self, keys, attachments=(), **_):
        return Match(next((at for at, key in enumerate(keys) if not (self.folder / key.hex()).exists()), len(keys)), {})

    def load(self, keys, buffers):
        for key, buffer in zip(keys, buffers, strict=False):
            with open(self.folder / key.hex(), "rb", buffering=0) as file:
                assert file.readinto(buffer) == len(buffer)
        return len(buffers)

    def store(self, keys, buffers, start, **_):
        partial = self.folder / f"partial-{threading.get_ident()}"
        for key, buffer in zip(keys[start:], buffers, strict=True):
            partial.write_bytes(buffer)
            partial.rename(self.folder / key.hex())
        return len(buffers)

    def load_async(self, keys, buffers, start, **_):
        return self.pool.submit(self.load, keys[start:], buffers)


class FilesConnector(UltraKVConnector):
    def _new_namespace(self, name):
        return Files(pathlib.Path(os.environ["BLOCK_FOLDER"], hashlib.sha256(name.model.encode()).hexdigest()))
