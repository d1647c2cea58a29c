"""The distributions install from a wheel and from a git URL, and the node comes with its third-party notices."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import notices
import pytest
import ultrakv
from harness import common, testbed

PIP = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check", "--no-cache-dir"]
OFFLINE = ["--no-index", "--no-deps", "--no-build-isolation"]


def test_each_commit_of_a_git_url_is_a_new_version_of_both_packages(tmp_path):
    repository = tmp_path / "repository"
    shutil.copytree(testbed.PACKAGE, repository / "python", symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
    (repository / "node").mkdir()
    (repository / "node/Cargo.toml").touch()
    (repository / "Cargo.toml").write_text('[workspace.package]\nversion = "7.8.9"\n')
    git = ["git", "-C", repository, "-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
    for command in (["init"], ["add", "."], ["commit", "--message=Test"]):
        common.output(*git, *command)
    commit = common.output(*git, "rev-parse", "HEAD")[:8]
    build = [*PIP, "wheel", *OFFLINE, "--wheel-dir", tmp_path, f"git+file://{repository}#subdirectory=python"]
    common.output(*build)
    assert (tmp_path / f"ultra_adaptive_kv_cache_engine-7.8.9+g{commit}-py3-none-any.whl").exists()

    common.output(*git, "tag", "--no-sign", "v7.8.9")
    common.output(*build)
    site = tmp_path / "site"
    common.output(*PIP, "install", *OFFLINE, "--target", site, tmp_path / "ultra_adaptive_kv_cache_engine-7.8.9-py3-none-any.whl")
    script = "import ultra_adaptive_kv_cache_engine as first, ultrakv; print(first.__version__, ultrakv.__version__, ultrakv.__commit__)"
    printed = subprocess.check_output([sys.executable, "-c", script], env=os.environ | {"PYTHONPATH": str(site)}, text=True)
    assert printed.split() == ["7.8.9", "7.8.9", commit]
    for name in ("ultrakv/py.typed", "ultrakv/vllm/__init__.py", "ultra_adaptive_kv_cache_engine/py.typed"):
        assert (site / name).exists()


def test_the_python_folder_keeps_its_version_without_its_checkout(tmp_path):
    shutil.copytree(testbed.PACKAGE, tmp_path / "client", ignore=shutil.ignore_patterns("__pycache__"))
    common.output(*PIP, "wheel", *OFFLINE, "--wheel-dir", tmp_path, tmp_path / "client")
    assert list(tmp_path.glob(f"ultra_adaptive_kv_cache_engine-{ultrakv.__version__}-*.whl"))


def test_the_node_shows_the_clients_version_and_its_commit(binary):
    shown = common.output(binary, "--version").strip().removeprefix("ultrakv ")
    version, commit = re.fullmatch(r"(\S+) \(([0-9a-f]{8})\)", shown).groups()
    assert version == ultrakv.__version__
    with testbed.start_node(binary) as node:
        assert common.output(binary, "cluster", "status", "--admin", f"http://{node.admin}").count(shown) == 2
        status = json.loads(node.get("/status", "admin")[1])["cluster"]
        assert [(it["version"], it["commit"]) for it in (status, *status["members"])] == [(version, commit)] * 2


@pytest.mark.parametrize("has_node", [False, True])
def test_the_wheels_named_ultrakv_have_the_client_and_one_has_the_node(binary, tmp_path, has_node):
    environment = os.environ | {"WHEEL_BINARY": str(binary) if has_node else ""}
    subprocess.run([*PIP, "wheel", *OFFLINE, "--wheel-dir", tmp_path, common.ROOT], env=environment, check=True)
    version = ultrakv._version.distribution_version()
    (wheel,) = tmp_path.glob(f"ultrakv-{version}-py3-none-{'manylinux_2_*' if has_node else 'any'}.whl")
    common.output(*PIP, "install", *OFFLINE, "--target", tmp_path / "site", wheel)
    assert all((tmp_path / "site" / name / "py.typed").exists() for name in ("ultrakv", "ultra_adaptive_kv_cache_engine"))
    assert os.access(tmp_path / "site/bin/ultrakv", os.X_OK) == has_node
    path = tmp_path / f"site/ultrakv-{version}.dist-info/licenses/THIRD-PARTY-NOTICES.txt"
    assert path.exists() == has_node
    if has_node:
        check_notices(path.read_text(encoding="utf-8"))


def check_notices(text: str) -> None:
    sections = [section.split("-" * 100, 1) for section in text.split("=" * 100)[1:]]
    for component, words in {
        "tokio": "Tokio Contributors",
        "ractor": "Permission is hereby granted",
        "aws-lc-sys": "OpenSSL",
        "zstd-sys": "Meta Platforms",
        "libmimalloc-sys": "Microsoft",
        "Lua": "PUC-Rio",
        "Swagger UI": "SmartBear",
        "Noto Sans": "SIL OPEN FONT LICENSE",
    }.items():
        assert any(f"\n{component} " in titles and words in body for titles, body in sections), component
    assert not re.search(r"(?m)^(proptest|serde_derive|cc|ultrakv-node) \d", text), "these are not linked, or are our own"
    assert len({tuple(body.split()) for _, body in sections}) == len(sections)


@pytest.mark.parametrize("declared", [None, "BSD-3-Clause", "MIT AND Zlib"])
def test_a_package_without_a_licence_text_is_an_error(tmp_path: Path, declared: str | None) -> None:
    (tmp_path / "vendor").mkdir()
    (tmp_path / "vendor/LICENSE").write_text("of the bundled code")
    package = {"name": "bare", "version": "1.0.0", "license": declared, "license_file": None, "manifest_path": tmp_path / "Cargo.toml"}
    with pytest.raises(SystemExit, match=r"bare 1\.0\.0 has no licence file"):
        notices.texts(package)
    (tmp_path / "COPYING").write_text("its own")
    assert notices.texts(package) == ["its own", "of the bundled code"]
