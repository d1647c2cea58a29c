"""`.ci/scripts` runs every script of tests/show."""

import os

from harness import common


def test_every_script_has_a_brief_run():
    scripts = {path.name for path in (common.ROOT / "tests/show").iterdir() if path.is_file() and os.access(path, os.X_OK)}
    runs = common.brief_runs()
    assert runs.keys() == scripts, "tests/show/brief.txt needs one line for each script"
    assert {kind for kind, *_ in runs.values()} <= {"check", "measure", "engine"}
