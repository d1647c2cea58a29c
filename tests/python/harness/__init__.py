"""Helpers for the Python tests and the scripts of tests/show. The scripts import it through a link in their folder."""

import pathlib
import sys

# They all use the client in this tree.
sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[3] / "python"))
