"""Tracks the WAL bytes written since a given entry, to decide when a snapshot is due."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from typing import Final

from kvstore.store.storage.limits import SIZE_MARK_BYTES

__all__ = ("SizeMarks",)

_RESOLUTION: Final = 2048
"""Marks are at least 1/this of the log's size apart, which bounds their number."""


class SizeMarks:
    """A sparse map from entry index to byte offset, with a mark about every SIZE_MARK_BYTES."""

    def __init__(self, marks: Sequence[tuple[int, int]] = (), total_bytes: int = 0) -> None:
        self._indexes = [index for index, _ in marks]
        self._offsets = [offset for _, offset in marks]
        self._total_bytes = total_bytes

    def add(self, first_index: int, size_bytes: int) -> None:
        """Accounts for a record that starts at entry `first_index` (0 if it has no entries)."""
        if first_index:
            offsets = self._offsets
            while self._indexes and self._indexes[-1] > first_index:
                self._indexes.pop()
                offsets.pop()
            if not offsets or self._total_bytes - offsets[-1] >= max(
                SIZE_MARK_BYTES, (self._total_bytes - offsets[0]) // _RESOLUTION
            ):
                self._indexes.append(first_index)
                offsets.append(self._total_bytes)
        self._total_bytes += size_bytes

    def since(self, index: int) -> int:
        """Returns the size of the records after entry `index`.

        The result may be too high by SIZE_MARK_BYTES or 0.1%. Later calls must not pass a lower
        index.
        """
        if not self._indexes:
            return 0
        before = max(bisect_right(self._indexes, index + 1) - 1, 0)
        del self._indexes[:before], self._offsets[:before]
        return self._total_bytes - self._offsets[0]
