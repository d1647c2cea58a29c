"""The version and the commit, read from the checkout. In a wheel, two constants replace this file."""

import re
import subprocess
from pathlib import Path

# For a copy of the Python folder alone, as in an engine's Dockerfile. A test compares it with Cargo.toml.
_VERSION_WITHOUT_CHECKOUT = "0.3.0"


def _checkout() -> Path | None:
    """Returns `None` if the Python folder was copied out of its checkout."""
    return next((folder for folder in Path(__file__).resolve().parents[:3] if (folder / "node/Cargo.toml").exists()), None)


def _read_version() -> str:
    checkout = _checkout()
    if checkout is None:
        return _VERSION_WITHOUT_CHECKOUT
    versions: list[str] = re.findall(r'(?m)^version = "(.+)"', (checkout / "Cargo.toml").read_text(encoding="utf-8"))
    return versions[0]


def _git(*arguments: str) -> str:
    """Returns git's output, or nothing without git or a repository."""
    checkout = _checkout()
    if checkout is None:
        return ""
    command = ["git", "--git-dir", str(checkout / ".git"), *arguments]
    try:
        return subprocess.check_output(command, stderr=subprocess.DEVNULL, text=True, timeout=10)
    except (OSError, subprocess.SubprocessError):
        return ""


__version__ = _read_version()
__commit__ = _git("rev-parse", "HEAD")[:8] or "unknown"


def distribution_version() -> str:
    """Between releases this includes the commit, because pip keeps an installed package whose version is the same."""
    is_release = f"v{__version__}" in _git("tag", "--points-at", "HEAD").split()
    if is_release or __commit__ == "unknown":
        return __version__
    return f"{__version__}+g{__commit__}"
