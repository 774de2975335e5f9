"""Bounds on time: strict on a quiet machine; beside other tests only a fault breaks them."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable
from typing import TypeVar

__all__ = ("QUIET", "failure", "until", "within_s")

E = TypeVar("E", bound=Exception)

QUIET = "KVSTORE_QUIET_MACHINE"
"""Set by `make nightly`, which runs one test at a time."""
PATIENCE = 10


def within_s(seconds: float) -> float:
    """What may take so long on a machine that does nothing else."""
    return seconds if os.environ.get(QUIET) else seconds * PATIENCE


def until(holds: Callable[[], object], what: str = "condition", timeout_s: float = 15.0) -> None:
    """Returns once something is so; fails with what was waited for."""
    deadline = time.monotonic() + within_s(timeout_s)
    pause_s = 0.005
    while not holds():
        assert time.monotonic() < deadline, f"waited {within_s(timeout_s):g} s in vain: {what}"
        time.sleep(pause_s)  # to ask costs time, too, and often a server's
        pause_s = min(1.5 * pause_s, 0.05)


def failure(work: Callable[[float], object], wanted: type[E], match: str = "") -> E:
    """What `work(timeout_s)` fails with.

    It gets more time while it had too little to find out why, which it may say instead.
    """
    for timeout_s in (0.3, 1.0, 3.0, 10.0):
        try:
            work(timeout_s)
        except Exception as error:
            if isinstance(error, wanted) and re.search(match, str(error)):
                return error
            last = error
        else:
            raise AssertionError("it has not failed")
    raise last
