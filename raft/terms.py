"""Tracks the terms of log entries that are not in memory.

Terms never decrease along the log and change only with an election. A short list of each term's
first index therefore describes gigabytes of entries, and allows comparing logs without reading
them.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence

__all__ = ("Terms",)


class Terms:
    """A non-empty list of (index, term): the floor, then the first entry of each later term.

    The floor is the last compacted entry.
    """

    __slots__ = ("_starts",)

    def __init__(self, floor: tuple[int, int], later: Sequence[tuple[int, int]] = ()) -> None:
        self._starts = [floor, *later]

    @property
    def floor(self) -> tuple[int, int]:
        """The index and term of the last compacted entry."""
        return self._starts[0]

    @property
    def last(self) -> int:
        """The latest term."""
        return self._starts[-1][1]

    @property
    def later(self) -> list[tuple[int, int]]:
        """The first entry of each term that starts after the floor."""
        return self._starts[1:]

    def at(self, index: int) -> int | None:
        """Returns the term of entry `index`, or None below the floor.

        `index` must not be beyond the tracked part of the log.
        """
        starts = self._starts
        if index < starts[0][0]:
            return None
        return starts[bisect_right(starts, index, key=_index_of) - 1][1]

    def meeting_point(self, index: int, term: int) -> tuple[int, int]:
        """Returns the highest (index, term) at or below `index` whose term is at most `term`.

        Returns the floor if there is none.
        """
        for first, its_term in reversed(self._starts):
            if first <= index:
                if its_term <= term:
                    return (index, its_term)
                index = first - 1
        return self._starts[0]

    def add(self, index: int, term: int) -> None:
        """Records the term of the next entry. Entries at or below the floor are ignored."""
        if term != self._starts[-1][1] and index > self._starts[0][0]:
            self._starts.append((index, term))

    def cut(self, index: int) -> None:
        """Discards the terms of entries from `index` onward, which are being overwritten."""
        starts = self._starts
        while len(starts) > 1 and starts[-1][0] >= index:
            starts.pop()

    def forget(self, index: int) -> None:
        """Raises the floor to entry `index`."""
        floor = self.at(index)
        assert floor is not None, f"the floor would go back to {index}"
        first_retained = bisect_right(self._starts, index, key=_index_of)
        self._starts[:first_retained] = [(index, floor)]


def _index_of(start: tuple[int, int]) -> int:
    return start[0]
