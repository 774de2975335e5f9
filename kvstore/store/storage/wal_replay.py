"""Replays WAL records to compute the final state of the log.

Later entries overwrite earlier ones. No entries are held in memory.
"""

from __future__ import annotations

from operator import itemgetter
from typing import Final

import msgpack

from kvstore.store.storage.limits import SIZE_MARK_BYTES
from kvstore.store.storage.wal_format import RECORD_OVERHEAD_BYTES, SegmentHeader
from kvstore.store.storage.wal_index import LogIndex, RecordMark
from kvstore.store.storage.wal_reader import decode_entries
from raft.terms import Terms
from raft.types import Entry, EntryKind, HardState

__all__ = ("Replay",)

_KIND_OF: Final = itemgetter(2)


class Replay:
    """The state of a log after the records replayed so far."""

    def __init__(self, header: SegmentHeader) -> None:
        self.hard_state = header.hard_state
        self.last_index = header.first_index - 1
        self.terms = Terms((self.last_index, header.previous_term))
        self.changes: list[int] = []
        """The indexes of membership changes."""
        self.index = LogIndex()
        self.batches = 0
        self.record_bytes = 0
        self.marks: list[tuple[int, int]] = []

    @property
    def last(self) -> tuple[int, int]:
        """The index and term of the last entry."""
        return self.last_index, self.terms.last

    def entries(self, mark: RecordMark, last: int, payload: bytes) -> str | None:
        """Replays an entries record. Returns an error message or None; may raise
        WalCorruptError."""
        first = mark.first
        if not 0 < first <= last:
            return f"a record has the invalid entry range {first} to {last}"
        if first > self.last_index + 1:
            return f"entries are missing: entry {first} follows entry {self.last_index}"
        entries = decode_entries(mark, last, payload)
        if first <= self.last_index:
            self._replace_from(first, entries)
        if entries[-1].term != self.terms.last:
            for entry in entries:
                self.terms.add(entry.index, entry.term)
        if any(map(_KIND_OF, entries)):
            self.changes += [e.index for e in entries if e.kind == EntryKind.CONF_CHANGE]
        self.last_index = last
        self.index.add(mark, last)
        if not self.marks or self.record_bytes - self.marks[-1][1] >= SIZE_MARK_BYTES:
            self.marks.append((first, self.record_bytes))
        self.record_bytes += len(payload) + RECORD_OVERHEAD_BYTES
        return None

    def skip(self, first: RecordMark, size_bytes: int, next_header: SegmentHeader) -> None:
        """Accounts for a whole segment without reading it. All its entries must have one term.

        `first` is its first record and `next_header` is the next segment's header.
        """
        last = next_header.first_index - 1
        self.hard_state = next_header.hard_state
        self.last_index = last
        self.index.add(first, last)
        mark_count = max(1, size_bytes // SIZE_MARK_BYTES)
        for number in range(mark_count):
            # Estimate the marks by assuming that all entries have the same size.
            entry = first.first + (last + 1 - first.first) * number // mark_count
            self.marks.append((entry, self.record_bytes + size_bytes * number // mark_count))
        self.record_bytes += size_bytes

    def _replace_from(self, first: int, entries: list[Entry]) -> None:
        while self.changes and self.changes[-1] >= first:
            self.changes.pop()
        self.terms.cut(first)
        floor = self.terms.floor[0]
        if first <= floor:
            # The record overwrites entries at or below the floor, whose segments have been
            # released.
            replaced = entries[min(floor - first, len(entries) - 1)]
            self.terms = Terms((replaced.index, replaced.term))

    def state(self, payload: bytes) -> str | None:
        """Replays a hard state record. Returns an error message or None."""
        try:
            state = HardState(*msgpack.unpackb(payload))
        except (ValueError, TypeError) as error:
            return f"cannot decode a hard state record: {error}"
        if any(type(number) is not int for number in state):
            return "a hard state record has a non-integer field"
        self.hard_state = state
        self.record_bytes += len(payload) + RECORD_OVERHEAD_BYTES
        return None
