"""Runs the `kvstore` command in a subprocess."""

from __future__ import annotations

import subprocess
import sys

from tests.support.builds import ROOT
from tests.support.time_limits import within_s

__all__ = ("kvstore",)


def kvstore(*argv: str, code: int = 0) -> str:
    """Asserts the exit code and returns stdout, or stderr if `code` is nonzero."""
    done = subprocess.run(
        [sys.executable, "-m", "kvstore.cli.main", *argv],
        capture_output=True,
        text=True,
        cwd=ROOT,
        timeout=within_s(60),
        check=False,
    )
    assert done.returncode == code, done
    return done.stdout if code == 0 else done.stderr
