"""A sparse index from log entries to file positions, with one mark every MARK_BYTES.

A segment that was skipped when the log was opened has a single mark at its start. Readers add the
others.

Entry records are contiguous between two marks. A record that overwrites earlier entries always gets
a mark and invalidates the marks of the overwritten entries. The entries after a mark are therefore
valid only up to the first entry of the next mark.
"""

from __future__ import annotations

from bisect import bisect_right
from pathlib import Path
from threading import Lock
from typing import Final, NamedTuple

MARK_BYTES: Final = 64 * 1024


class RecordMark(NamedTuple):
    """The position of an entries record, with the state needed to verify it in isolation."""

    first: int
    """The index of the record's first entry."""
    path: Path
    seed: int
    """The CRC of the segment header."""
    at: int
    """The offset of the record in the segment."""
    end: int
    """The offset at which the records of its batch end."""
    chain: int
    """The CRC of the preceding record."""


class LogIndex:
    """The index of a log. Written by the WAL thread and read by other threads."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._marks: list[RecordMark] = []
        self._last = 0

    def add(self, mark: RecordMark, last: int) -> None:
        """Registers a newly appended record whose last entry is `last`."""
        marks = self._marks
        with self._lock:
            replaces = mark.first <= self._last
            if replaces:
                while marks and marks[-1].first >= mark.first:
                    marks.pop()
            if (
                replaces
                or not marks
                or (marks[-1].path is not mark.path and marks[-1].path != mark.path)
                or mark.at - marks[-1].at >= MARK_BYTES
            ):
                marks.append(mark)
            self._last = last

    def find(self, index: int) -> tuple[RecordMark, int] | None:
        """Returns the mark to read `index` from, and the last index that is valid from there.

        Returns None if the entry has been released or not written yet.
        """
        with self._lock:
            marks = self._marks
            at = bisect_right(marks, index, key=_first_of) - 1
            if at < 0 or index > self._last:
                return None
            return marks[at], marks[at + 1].first - 1 if at + 1 < len(marks) else self._last

    def has(self, mark: RecordMark) -> bool:
        """Returns whether a mark is still valid, that is, neither released nor overwritten."""
        with self._lock:
            return mark in self._marks

    def refine(self, mark: RecordMark, found: list[RecordMark]) -> None:
        """Inserts marks that a reader found between `mark` and the next one."""
        with self._lock:
            marks = self._marks
            at = bisect_right(marks, mark.first, key=_first_of)
            if at and marks[at - 1] is mark:
                until = marks[at].first if at < len(marks) else self._last + 1
                marks[at:at] = [each for each in found if mark.first < each.first < until]

    def discard_before(self, path: Path) -> None:
        """Drops the marks of all segments before `path`. Segment names sort in log order."""
        with self._lock:
            self._marks = [mark for mark in self._marks if mark.path >= path]

    def clear(self) -> None:
        """Drops all marks when the log is reset."""
        with self._lock:
            self._marks = []
            self._last = 0


def _first_of(mark: RecordMark) -> int:
    return mark.first
