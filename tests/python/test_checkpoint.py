"""Weights are identified by the contents of their files."""

import concurrent.futures
import hashlib
import json
import logging
import mmap
import os
import pathlib
import shutil
import subprocess
import sys
import time

import pytest
import xxhash
from harness import testbed
from ultrakv import _file_digests
from ultrakv._checkpoint import Checkpoint

SIZE = 9 << 20
LOGGER = logging.getLogger("test")


@pytest.fixture(autouse=True)
def records(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setenv("PYTHONPATH", str(testbed.PACKAGE))
    return tmp_path / "cache" / "ultrakv" / "digests"


@pytest.fixture
def trusted(model, monkeypatch):
    """The test's file system counts as one with reliable change times."""
    with (model / "config.json").open("rb") as file:
        monkeypatch.setattr(_file_digests, "_TRUSTED_FILE_SYSTEMS", {_file_digests._file_system(file)} - {None})


@pytest.fixture
def model(tmp_path, monkeypatch):
    monkeypatch.setattr("ultrakv._checkpoint.WAIT_SECONDS", 120)
    folder = tmp_path / "model"
    folder.mkdir()
    (folder / "config.json").write_text("{}")
    (folder / "model.safetensors").write_bytes(bytes(SIZE))
    return folder


def digest(name, **options):
    return Checkpoint(str(name), LOGGER, **options).start().digest()


def test_every_byte_counts_but_not_the_path_the_time_or_other_files(model, tmp_path):
    copy = shutil.copytree(model, tmp_path / "copy", copy_function=shutil.copy)
    (copy / "README.md").write_text("notes")
    (copy / "optimizer.pt").write_text("state")
    assert digest(copy, load_format="safetensors") == digest(model) is not None
    with (copy / "model.safetensors").open("r+b") as file:
        os.pwrite(file.fileno(), b"1", (8 << 20) + 12345)
    assert digest(copy) not in (digest(model), None)


def test_a_download_equals_a_local_folder(model, tmp_path, monkeypatch):
    shutil.copytree(model, tmp_path / "models--org--name" / "snapshots" / ("a" * 40))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    assert digest("org/name", revision="a" * 40, loaded_ns=0) == digest(model)


@pytest.mark.parametrize(
    ("name", "options", "cause"),
    [(None, {"loaded_ns": 0}, "changed after"), (None, {"load_format": "dummy"}, "dummy"), ("s3://bucket/model", {}, "s3://bucket/model")],
)
def test_unknown_weights_have_no_digest_unless_the_user_names_them(model, caplog, name, options, cause):
    assert digest(name or model, **options) is None and cause in caplog.text
    assert len({digest(name or model, fallback=revision, **options) for revision in "112"}) == 2


def test_a_file_that_is_replaced_before_it_is_hashed_is_unknown(model):
    checkpoint = Checkpoint(str(model), LOGGER)
    (model / "model.safetensors").write_bytes(b"other")
    assert checkpoint.start().digest() is None


def bytes_read():
    return int(pathlib.Path("/proc/self/io").read_text().split()[1])


def start(model, **options):
    """The digest for an engine that starts now, and how often it read the weights."""
    before = bytes_read()
    return digest(model, loaded_ns=time.time_ns(), **options), (bytes_read() - before) // SIZE


RANK = """
import logging, sys
from ultrakv import _checkpoint, _file_digests

def stall(file, record, read=_file_digests._hash):
    if file.name.endswith("safetensors"):
        print("reading", flush=True)
        sys.stdin.read()
    return read(file, record)

_checkpoint.WAIT_SECONDS, _file_digests._TRUSTED_FILE_SYSTEMS, _file_digests._hash = 120, set(), stall
print(_checkpoint.Checkpoint(sys.argv[1], logging.getLogger(), loaded_ns=int(sys.argv[2])).start().digest())
"""


def rank(model, loaded_ns, stdin):
    """A process that trusts no file system, and waits for the end of its input whenever it begins to read weights."""
    return subprocess.Popen([sys.executable, "-c", RANK, model, str(loaded_ns)], stdin=stdin, stdout=subprocess.PIPE, text=True)


def test_the_digest_is_that_of_earlier_releases(model):
    files = {file.name: xxhash.xxh3_128(file.read_bytes()).hexdigest() for file in sorted(model.iterdir())}
    assert digest(model) == digest(model) == hashlib.sha256(json.dumps([files, False]).encode()).hexdigest()


def test_a_record_of_version_1_is_used(records, monkeypatch):
    name, record = pathlib.Path(__file__).with_name("digest-record-v1.txt").read_text().splitlines()
    records.mkdir(0o700, parents=True)
    (records / name).write_text(record)
    path, status = pathlib.Path("/dev/null"), (1, 2, 3, 4, 5)
    monkeypatch.setattr(_file_digests, "_boot", lambda: "boot")
    monkeypatch.setattr(_file_digests, "status_of", lambda _: status)
    assert _file_digests.file_digests({path: status}, 0, 0) == {path: "0123456789abcdef" * 2}


@pytest.mark.parametrize("has_home", [True, False])
def test_the_ranks_of_each_start_read_each_file_once(model, tmp_path, has_home):
    if not has_home:
        (tmp_path / "cache").touch()
    (model / "more.safetensors").write_bytes(os.urandom(SIZE))
    for _ in range(2):
        loaded_ns = time.time_ns()
        ranks = [rank(model, loaded_ns, subprocess.DEVNULL) for _ in range(4)]
        lines = [line for process in ranks for line in process.communicate()[0].split()]
        assert sorted(lines) == [digest(model)] * 4 + ["reading"] * 2


def test_a_restart_reads_only_after_a_change_or_a_reboot(model, trusted, monkeypatch):
    first, reads = start(model)
    assert reads == 1 and start(model) == (first, 0)
    monkeypatch.setattr(_file_digests, "_boot", lambda: "another")
    assert start(model) == (first, 1)
    weights = model / "model.safetensors"
    before = weights.stat()
    weights.write_bytes(b"1" * SIZE)
    os.utime(weights, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert start(model)[0] not in (first, None)


def test_a_write_through_a_mapping_that_was_open_before_is_noticed(model):
    with (model / "model.safetensors").open("r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
        memory[0] = 1
        first, _ = start(model)
        memory[0] = 2
        assert start(model)[0] not in (first, None)


@pytest.mark.parametrize("changed_ns", [10**18, 2**63 - 1], ids=["whole seconds", "not before the read"])
def test_a_change_time_that_could_repeat_is_not_trusted(model, trusted, monkeypatch, changed_ns):
    for module in ("_checkpoint", "_file_digests"):
        monkeypatch.setattr(f"ultrakv.{module}.status_of", lambda _: (changed_ns,))
    first, _ = start(model)
    (model / "model.safetensors").write_bytes(b"1" * SIZE)
    assert start(model)[0] not in (first, None)


@pytest.mark.parametrize("dies", [True, False], ids=["dies", "hangs"])
def test_a_rank_that_stops_with_the_lock_does_not_stop_the_others(model, monkeypatch, dies):
    monkeypatch.setattr(_file_digests, "_STALL_SECONDS", 1000 if dies else 0)
    with rank(model, time.time_ns(), subprocess.PIPE) as holder, concurrent.futures.ThreadPoolExecutor() as pool:
        assert holder.stdout.readline() == "reading\n"
        waiter = pool.submit(digest, model)
        if dies:
            holder.kill()
        assert waiter.result() is not None


def test_a_file_that_changes_while_it_is_read_leaves_no_record(model, records, monkeypatch):
    (model / "config.json").unlink()
    monkeypatch.setattr(_file_digests, "_hash", lambda *_: str((model / "model.safetensors").write_bytes(b"other")))
    assert digest(model) is None and not any(record.read_bytes() for record in records.iterdir())


@pytest.mark.parametrize("damage", [lambda text: text[:40], lambda text: '["x' + text[3:], lambda _: "7", lambda text: text + "\xff" * 999])
def test_a_damaged_record_is_replaced(model, records, trusted, damage):
    first, _ = start(model)
    for record in records.iterdir():
        record.write_text(damage(record.read_text()))
    assert [start(model), start(model)] == [(first, 1), (first, 0)]


def test_records_that_other_users_can_write_are_not_used(model, records, trusted):
    first, _ = start(model)
    records.chmod(0o777)
    assert [start(model), start(model)] == [(first, 1), (first, 0)]


def test_weights_are_identified_without_any_folder(model, monkeypatch):
    first, _ = start(model)
    monkeypatch.setattr(_file_digests, "_folders", lambda: [str(model / "config.json")])
    assert start(model) == (first, 1)


def test_the_folder_is_bounded(model, records, monkeypatch):
    monkeypatch.setattr(_file_digests, "_RECORDS_MAX", 3)
    for number in range(8):
        (model / f"{number}.safetensors").write_bytes(b"1")
    assert digest(model) and len(list(records.iterdir())) == 3


def test_a_revision_counts_only_where_files_do_not_identify_the_weights(model):
    assert digest(model, fallback="1") == digest(model) is not None


def test_a_hubs_blob_is_not_read_unless_it_changed_after_its_download(model, tmp_path):
    blob, link = tmp_path / "blobs" / ("a" * 64), model / "model.safetensors"
    blob.parent.mkdir()
    link.rename(blob)
    link.symlink_to(blob)
    before = bytes_read()
    named = digest(model)
    assert named and bytes_read() - before < SIZE // 8

    link.unlink()
    link.symlink_to(other := blob.rename(blob.with_name("b" * 64)))
    renamed = digest(model)
    assert renamed not in (named, None)
    os.utime(other, ns=(0, link.lstat().st_mtime_ns + 1))
    assert digest(model) not in (named, renamed, None)


@pytest.mark.parametrize(
    ("name", "contents"),
    [
        ("model.safetensors", lambda: bytes(12345) + b"1" + bytes(SIZE - 12346)),
        ("model.safetensors", lambda: bytes(SIZE + 1)),
        ("more.safetensors", bytes),
        ("config.json", lambda: b"[]"),
    ],
)
def test_other_weights_with_the_same_revision_stay_apart(model, name, contents):
    named = digest(model, fallback="1")
    (model / name).write_bytes(contents())
    assert digest(model, fallback="1") not in (named, None)
