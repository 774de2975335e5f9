"""Extracts the sources of earlier commits, to run old servers alongside current ones."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.builds import ROOT
from tests.support.preloading.fork_server import fork_server

__all__ = ("PREVIOUS_RELEASE", "in_history", "preloaded", "require", "sources")

PREVIOUS_RELEASE = "ee2d8c3c"
"""Version 1.1.0, from which a rolling upgrade and the changelog's upgrade steps start."""


def require(commit: str, target: Path, *, to_run: bool = True) -> Path:
    """Like `sources`, but skips the test if the Git history lacks the commit.

    That happens in a source archive or a shallow clone. With KVSTORE_REQUIRE_ALL=1 the test fails
    instead.
    """
    with in_history(commit):
        return sources(commit, target, to_run=to_run)


@contextmanager
def in_history(commit: str) -> Iterator[None]:
    """Skips or fails the test as `require` does, if a Git command in the block fails."""
    try:
        yield
    except (OSError, subprocess.CalledProcessError) as error:
        reason = f"commit {commit[:7]} is not in the Git history ({error})"
        if os.environ.get("KVSTORE_REQUIRE_ALL") == "1":
            pytest.fail(f"{reason}, and KVSTORE_REQUIRE_ALL=1 requires it")
        pytest.skip(reason)


@contextmanager
def preloaded(commit: str, target: Path) -> Iterator[dict[str, str]]:
    """Yields the variables with which a server runs the commit, and imports its code only once."""
    variables = {"PYTHONPATH": str(require(commit, target, to_run=False))}
    with fork_server("kvstore.cli.main", "kvstore.cli.main", "kvstore.server.daemon", **variables):
        yield variables


def sources(commit: str, target: Path, *, to_run: bool = True) -> Path:
    """Extracts the commit's packages into `target`, for use in PYTHONPATH."""
    command = ["git", "archive", commit, "kvstore", "raft"]
    archive = subprocess.run(command, cwd=ROOT, check=True, capture_output=True).stdout
    target.mkdir()
    subprocess.run(["tar", "-x"], cwd=target, input=archive, check=True)
    if not to_run:
        return target
    # Compile the bytecode once instead of in every server that starts concurrently.
    importing = [sys.executable, "-c", "import kvstore.cli.main, kvstore.server.daemon"]
    subprocess.run(importing, env={**os.environ, "PYTHONPATH": str(target)}, check=True, cwd=target)
    return target
