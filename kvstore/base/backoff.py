"""Exponential backoff."""

from __future__ import annotations

from typing import Final

_DOUBLINGS_MAX: Final = 64
"""Keeps a long outage from overflowing a float."""


def exponential_s(failures: int, first_s: float, max_s: float) -> float:
    """Returns the delay after consecutive failures (at least 1). Callers add their own jitter."""
    return min(first_s * 2.0 ** min(failures - 1, _DOUBLINGS_MAX), max_s)
