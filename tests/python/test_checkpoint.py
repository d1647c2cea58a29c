"""Weights are identified by the contents of their files."""

import logging
import os
import shutil

import pytest
from ultrakv._checkpoint import Checkpoint

LOGGER = logging.getLogger("test")


@pytest.fixture
def model(tmp_path, monkeypatch):
    monkeypatch.setattr("ultrakv._checkpoint.WAIT_SECONDS", 120)
    folder = tmp_path / "model"
    folder.mkdir()
    (folder / "config.json").write_text("{}")
    (folder / "model.safetensors").write_bytes(bytes(9 << 20))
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
