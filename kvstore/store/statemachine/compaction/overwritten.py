"""Tracks the revisions that modified existing keys, so that the sweep can skip the others.

A put of a new key supersedes nothing, so the sweep need not read history that contains only such
puts. A store that has only grown is compacted instantly, whatever its size. Writes from before this
process started are unknown and are assumed to have modified existing keys.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

from kvstore.store.statemachine.limits import OVERWRITTEN_GAP, OVERWRITTEN_RANGES

NEVER: Final = (1 << 63, 1 << 63)
"""A range after all revisions."""


class Overwritten:
    """Sorted revision ranges, outside of which no existing key was modified or deleted."""

    __slots__ = ("_firsts", "_lasts")

    def __init__(self, revision: int) -> None:
        self._firsts = [0]
        self._lasts = [revision]

    def add(self, first: int, last: int) -> None:
        """Records that the latest revisions, `first` to `last`, modified existing keys."""
        if first <= self._lasts[-1] + OVERWRITTEN_GAP:
            self._lasts[-1] = last
            return
        if len(self._firsts) >= OVERWRITTEN_RANGES:
            # Merge adjacent pairs of ranges, including the gap between them.
            self._firsts = self._firsts[::2]
            self._lasts = [*self._lasts[1::2], *self._lasts[len(self._lasts) & ~1 :]]
        self._firsts.append(first)
        self._lasts.append(last)

    def after(self, main: int) -> tuple[int, int]:
        """Returns the first and last revision of the next range, clipped to start at `main`.

        Returns NEVER if no existing key was modified since.
        """
        at = bisect_left(self._lasts, main)
        if at == len(self._lasts):
            return NEVER
        return max(self._firsts[at], main), self._lasts[at]

    def has(self, main: int) -> bool:
        """Returns whether a revision is in one of the ranges."""
        return self.after(main)[0] == main
