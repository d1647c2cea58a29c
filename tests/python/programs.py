"""Programs that some tests need. Without one, such a test is skipped, or fails if `CI` is set."""

import os
import shutil

import pytest


def missing(name):
    (pytest.fail if os.environ.get("CI") else pytest.skip)(f"{name} is not installed")


def required(name):
    return shutil.which(name) or missing(name)
