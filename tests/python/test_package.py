"""The distribution installs from a wheel and from a git URL."""

import os
import shutil
import subprocess
import sys

import clientlib
import lib

PIP = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check", "--no-cache-dir"]
OFFLINE = ["--no-index", "--no-deps", "--no-build-isolation"]


def test_a_wheel_built_from_a_git_url_has_both_packages(tmp_path):
    repository, site = tmp_path / "repository", tmp_path / "site"
    shutil.copytree(clientlib.PACKAGE, repository / "python", ignore=shutil.ignore_patterns("__pycache__"))
    git = ["git", "-C", repository, "-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
    for command in (["init"], ["add", "."], ["commit", "--message=Test"]):
        lib.output(*git, *command)
    lib.output(*PIP, "wheel", *OFFLINE, "--wheel-dir", tmp_path, f"git+file://{repository}#subdirectory=python")
    (wheel,) = tmp_path.glob("ultra_adaptive_kv_cache_engine-*-py3-none-any.whl")
    lib.output(*PIP, "install", *OFFLINE, "--target", site, wheel)
    script = "import ultra_adaptive_kv_cache_engine, ultrakv; print(ultrakv.__file__)"
    imported = subprocess.check_output([sys.executable, "-c", script], env=os.environ | {"PYTHONPATH": str(site)}, text=True)
    assert imported.startswith(str(site))
    for name in ("ultrakv/py.typed", "ultrakv/vllm/__init__.py", "ultra_adaptive_kv_cache_engine/py.typed"):
        assert (site / name).exists()
