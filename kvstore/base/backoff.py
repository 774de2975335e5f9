"""Exponential backoff."""

from __future__ import annotations

from typing import Final

_DOUBLINGS_MAX: Final = 64
"""Keeps a long outage from overflowing a float."""


def exponential_s(failures: int, first_s: float, max_s: float) -> float:
    """Returns the delay after consecutive failures (at least 1). Callers add their own jitter."""
    return min(first_s * 2.0 ** min(failures - 1, _DOUBLINGS_MAX), max_s)


class Backoff:
    """The delays of one retry loop, which double up to a limit. Callers add their own jitter."""

    def __init__(self, first_s: float, max_s: float) -> None:
        self._first_s = first_s
        self._max_s = max_s
        self.delay_s = first_s
        """The delay that `next_s` returns next. A caller can set it for a particular failure."""

    @property
    def is_first(self) -> bool:
        """Whether the delay is still the first one."""
        return self.delay_s == self._first_s

    def next_s(self) -> float:
        """Returns the current delay, and doubles the following one."""
        delay_s = self.delay_s
        self.delay_s = min(2 * delay_s, self._max_s)
        return delay_s

    def reset(self) -> None:
        """Returns to the first delay."""
        self.delay_s = self._first_s
