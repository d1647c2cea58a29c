"""What the scripts tests/show/*/pace-* share."""

import os
import sys

from harness import common, testbed

NO_GPU = "no GPU ran"


def parse_arguments(parser):
    """Checks the arguments, and starts the script again under tests/pace/run unless it runs there."""
    arguments = parser.parse_args()
    if "pace" not in sys._xoptions:
        environment = dict(os.environ)
        environment["ULTRAKV_BIN"] = os.path.abspath(testbed.binary())
        runner = common.ROOT / "tests/pace/run"
        os.execve(runner, [runner, os.path.abspath(sys.argv[0]), *sys.argv[1:]], environment)
    sys.stdout.reconfigure(line_buffering=True)
    return arguments


def setbacks(counts):
    """The connector's counts of what it skipped or failed to do, as text."""
    names = [name for name in sorted(+counts) if any(word in name for word in ("skipped", "failures", "given_up"))]
    return ", ".join(f"{name} {counts[name]:.0f}" for name in names)
