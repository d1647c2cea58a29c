#!/usr/bin/env python3
"""The original system's command line, at its path. It passes its arguments to `ultrakv`: try `stats` or `monitor --dashboard`.

The program is taken from ULTRAKV_BIN, the PATH, or this checkout's build, in that order.
"""

import os
import pathlib
import shutil
import sys


def main() -> int:
    target = pathlib.Path(os.environ.get("CARGO_TARGET_DIR") or pathlib.Path(__file__).resolve().parents[2] / "target")
    named = os.environ.pop("ULTRAKV_BIN", None)
    candidates = [named] if named else ["ultrakv", str(target / "release/ultrakv"), str(target / "debug/ultrakv")]
    program = next(filter(None, map(shutil.which, candidates)), None)
    if program is None:
        print(f"error: cannot find the program {candidates[0]}", file=sys.stderr)
        print("  hint: run `cargo build --release`, or name the binary in ULTRAKV_BIN", file=sys.stderr)
        return 2
    os.execv(program, ["ultrakv", *sys.argv[1:]])


if __name__ == "__main__":
    sys.exit(main())
