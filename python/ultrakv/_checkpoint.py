"""Identifies a model or an adapter by the contents of its files."""

from __future__ import annotations

import json
import logging
import math
import re
import threading
from pathlib import Path
from time import monotonic, time_ns
from typing import Any

from ._file_digests import Status, file_digests, status_of
from ._file_digests import digest_of as digest_of

_SETTINGS = ("config.json", "params.json", "adapter_*", "*.index.json", "*quant*.json", "*processor_config.json", "*.py")
_OTHER_WEIGHTS = ("*.bin", "*.pt", "*.pth", "*.gguf")
# The engines' load formats that read the model's folder: those that prefer safetensors, and those that never read them.
_SAFETENSORS_FORMATS = {"auto", "hf", "safetensors", "fastsafetensors", "instanttensor", "mistral", "runai_streamer", "bitsandbytes"}
_SAFETENSORS_FORMATS |= {"sharded_state", "runai_streamer_sharded", "layered"}
_OTHER_FORMATS = {"pt", "npcache", "gguf"}
_SETTINGS_SUFFIXES = (".json", ".py")
# Callers wait for a digest only this long after hashing began, which is enough for an adapter or a small model.
WAIT_SECONDS = 2.0


def without_origin(config: str) -> Any:
    """A model's configuration from its JSON, without the fields that only record its origin."""
    origin = ("_name_or_path", "_commit_hash", "transformers_version")
    return json.loads(config, object_hook=lambda settings: {name: value for name, value in settings.items() if name not in origin})


def _blob_name(path: Path) -> str | None:
    """In Hugging Face's cache, a large file is a link to a blob that is named by its SHA-256. The link is made after the download."""
    blob = path.resolve()
    is_blob = path.is_symlink() and blob.parent.name == "blobs" and re.fullmatch("[0-9a-f]{64}", blob.name)
    return blob.name if is_blob and blob.stat().st_mtime_ns <= path.lstat().st_mtime_ns else None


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
        fallback: The user's name for the weights, which is used only if the files do not identify them.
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
    ) -> None:
        self._name = name
        self._logger = logger
        self._load_format = load_format
        self._fallback = fallback and digest_of([name, revision, load_format, fallback])
        self._given_name = fallback
        self._loaded_ns = loaded_ns
        self._listed_ns = time_ns()
        self._digest: str | None = None
        self._problem: Exception | None = None
        self._done = threading.Event()
        self._wait_until = 0.0
        # Equal for two checkpoints only if no file changed between them.
        self.files: dict[Path, Status] = {}
        self._blobs: dict[Path, str] = {}
        try:
            path = Path(name).expanduser().absolute()
            is_local = path.exists()
            files = _files(path if is_local else _download(name, revision, cache_dir, loaded_ns), load_format)
            self.files = {file: status_of(file) for file in files}
            self._blobs = {file: blob for file in files if (blob := _blob_name(file))}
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
        others = {path: status for path, status in self.files.items() if path not in self._blobs}
        digests = self._blobs | file_digests(others, self._loaded_ns, self._listed_ns)
        # Where a folder has the weights in several forms, the load format chooses between them.
        forms = {(path.suffix, path.name.startswith("consolidated"), "-rank-" in path.name) for path in self.files}
        has_choice = sum(suffix not in _SETTINGS_SUFFIXES for suffix, *_ in forms) > 1
        return digest_of([{path.name: digests[path] for path in self.files}, has_choice and self._load_format])
