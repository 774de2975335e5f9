"""External tools. A test is skipped if its tool is missing, unless all tools are required."""

from __future__ import annotations

import os
import shutil

import pytest


def require(tool: str) -> str:
    """Returns the path of `tool`. Skips the test if it is missing, or fails with
    KVSTORE_REQUIRE_ALL=1."""
    path = shutil.which(tool)
    if path is None:
        if os.environ.get("KVSTORE_REQUIRE_ALL") == "1":
            pytest.fail(f"{tool} is required (KVSTORE_REQUIRE_ALL=1) and is not installed")
        pytest.skip(f"{tool} is not installed")
    return path
