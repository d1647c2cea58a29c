"""Identifies a model or an adapter by the contents of its files."""

from __future__ import annotations

import json
import logging
import math
import os
import threading
from pathlib import Path
from time import monotonic, time_ns
from typing import Any

from xxhash import xxh3_128  # type: ignore[import-not-found, unused-ignore]

from ._file_digests import Status, file_digests, status_of
from ._file_digests import digest_of as digest_of

_SETTINGS = ("config.json", "params.json", "adapter_*", "*.index.json", "*quant*.json", "*processor_config.json", "*.py")
_OTHER_WEIGHTS = ("*.bin", "*.pt", "*.pth", "*.gguf")
# The engines' load formats that read the model's folder: those that prefer safetensors, and those that never read them.
_SAFETENSORS_FORMATS = {"auto", "hf", "safetensors", "fastsafetensors", "instanttensor", "mistral", "runai_streamer", "bitsandbytes"}
_SAFETENSORS_FORMATS |= {"sharded_state", "runai_streamer_sharded", "layered"}
_OTHER_FORMATS = {"pt", "npcache", "gguf"}
_SETTINGS_SUFFIXES = (".json", ".py")
# With a revision, settings files up to this size are read whole. Of other files, evenly spaced pieces are read: 1/64 of a small one.
_SETTINGS_BYTES_MAX = 1 << 20
_PIECES = 16
_PIECE_BYTES_MAX = 4096
_SAMPLE_RATIO = 64
# Callers wait for a digest only this long after hashing began, which is enough for an adapter or a small model.
WAIT_SECONDS = 2.0


def without_origin(config: str) -> Any:
    """A model's configuration from its JSON, without the fields that only record its origin."""
    origin = ("_name_or_path", "_commit_hash", "transformers_version")
    return json.loads(config, object_hook=lambda settings: {name: value for name, value in settings.items() if name not in origin})


def _sample(path: Path, status: Status) -> str:
    """A digest of the file's size and of a fixed sample of its bytes."""
    with path.open("rb", buffering=0) as file:
        size = os.fstat(file.fileno()).st_size
        if path.suffix in _SETTINGS_SUFFIXES and size <= _SETTINGS_BYTES_MAX:
            sample = file.readall()
        else:
            length = min(math.ceil(size / (_PIECES * _SAMPLE_RATIO)), _PIECE_BYTES_MAX)
            sample = b"".join(os.pread(file.fileno(), length, (size - length) * piece // (_PIECES - 1)) for piece in range(_PIECES))
    if status_of(path) != status:
        raise ValueError(f"{path} changed while it was read")
    return f"{size} {xxh3_128(sample).hexdigest()}"


def _files(path: Path, load_format: str) -> list[Path]:
    if load_format not in _SAFETENSORS_FORMATS | _OTHER_FORMATS:
        raise ValueError(f"the load format {load_format} does not read them from the model's files")
    if path.is_file():
        return [path]
    weights = [] if load_format in _OTHER_FORMATS else list(path.glob("*.safetensors"))
    weights = weights or [file for pattern in _OTHER_WEIGHTS for file in path.glob(pattern)]
    if not weights:
        raise ValueError(f"{path} has no files of weights")
    return sorted({*weights, *(file for pattern in _SETTINGS for file in path.glob(pattern) if file.is_file())})


def _changed_ns(path: Path, files: list[Path]) -> int:
    """When a file, their folder, or a link on the way to it last changed."""
    links = [part.lstat() for part in (path, *path.parents) if part.is_symlink()]
    return max(status.st_ctime_ns for status in (*links, *map(Path.stat, (path, *files))))


def _download(name: str, revision: str | None, cache_dir: str | None, loaded_ns: float) -> Path:
    """The folder into which the engine has downloaded a model."""
    from huggingface_hub import try_to_load_from_cache  # type: ignore[import-not-found, unused-ignore]
    from huggingface_hub.constants import HF_HUB_CACHE  # type: ignore[import-not-found, unused-ignore]

    for marker in ("config.json", "params.json", "adapter_config.json"):
        found = try_to_load_from_cache(name, marker, revision=revision)
        if isinstance(found, str):
            snapshots = Path(found).parents[1]
            branch = snapshots.parent / "refs" / (revision or "main")
            if branch.exists() and branch.stat().st_ctime_ns > loaded_ns and len(list(snapshots.iterdir())) > 1:
                raise ValueError("another commit was downloaded while the engine started; restart it, or give it a commit as its revision")
            # Only the weights go to the engine's own download folder.
            return Path(cache_dir or HF_HUB_CACHE, *Path(found).parts[-4:-1])
    raise ValueError(f"{name} is neither a local path nor in Hugging Face's cache")


class Checkpoint:
    """The files of a model or an adapter as they are now. They are hashed on a background thread.

    Args:
        name: A path, or a model on Hugging Face with its `revision` and `cache_dir`.
        logger: Gets a warning if the weights cannot be identified.
        loaded_ns: When the engine began to read the files, if it has. Local files that changed later are not what it read.
        fallback: The user's name for the weights. With it, the files are only sampled, and need not identify the weights.
        must_hash: Every byte is hashed even with a `fallback`, because that is no promise about these files.
    """

    def __init__(
        self,
        name: str,
        logger: logging.Logger,
        *,
        load_format: str = "auto",
        revision: str | None = None,
        cache_dir: str | None = None,
        loaded_ns: float = math.inf,
        fallback: str | None = None,
        must_hash: bool = False,
    ) -> None:
        self._name = name
        self._logger = logger
        self._load_format = load_format
        self._fallback = fallback and digest_of([name, revision, load_format, fallback])
        self._given_name = fallback
        self._is_sampled = bool(fallback) and not must_hash
        self._loaded_ns = loaded_ns
        self._listed_ns = time_ns()
        self._digest: str | None = None
        self._problem: Exception | None = None
        self._done = threading.Event()
        self._wait_until = 0.0
        # Equal for two checkpoints only if no file changed between them.
        self.files: dict[Path, Status] = {}
        try:
            path = Path(name).expanduser().absolute()
            is_local = path.exists()
            files = _files(path if is_local else _download(name, revision, cache_dir, loaded_ns), load_format)
            self.files = {file: status_of(file) for file in files}
            if is_local and _changed_ns(path, files) > loaded_ns:
                raise ValueError("the files changed after the engine began to load them")
        except (OSError, ValueError) as error:
            self._problem = error

    def start(self) -> Checkpoint:
        self._wait_until = monotonic() + WAIT_SECONDS
        threading.Thread(target=self._run, name="ultrakv-weights", daemon=True).start()
        return self

    def digest(self) -> str | None:
        """`None` while a large model is being hashed, and if the weights cannot be identified."""
        self._done.wait(max(0, self._wait_until - monotonic()))
        return self._digest

    def _run(self) -> None:
        try:
            self._digest = self._hash()
            self._logger.info("UltraKV identifies the weights of %s as %s", self._name, self._digest[:16])
        except (OSError, ValueError) as error:
            self._digest = self._fallback
            outcome = f"uses the name {self._given_name}" if self._fallback else "caches nothing for them; see the option revision"
            self._logger.warning("UltraKV cannot identify the weights of %s (%s), and %s", self._name, error, outcome)
        finally:
            self._done.set()

    def _hash(self) -> str:
        if self._problem:
            raise self._problem
        if self._is_sampled:
            digests = {path: _sample(path, status) for path, status in self.files.items()}
        else:
            digests = file_digests(self.files, self._loaded_ns, self._listed_ns)
        # Where a folder has the weights in several forms, the load format chooses between them.
        forms = {(path.suffix, path.name.startswith("consolidated"), "-rank-" in path.name) for path in self.files}
        has_choice = sum(suffix not in _SETTINGS_SUFFIXES for suffix, *_ in forms) > 1
        digest = digest_of([{path.name: digest for path, digest in digests.items()}, has_choice and self._load_format])
        return digest_of([self._given_name, digest]) if self._is_sampled else digest
