"""Reads entries from the WAL concurrently with writes.

This serves lagging followers and a local backlog of unapplied entries. Checksums are verified on
every read, and the log is never loaded whole. Reads may run in any thread except the event loop's.
Callers must request only entries that are on disk.
"""

from __future__ import annotations

from contextlib import closing
from typing import Final

import google_crc32c
import msgpack

from kvstore.store.storage.disk import Disk, File
from kvstore.store.storage.errors import WalCorruptError
from kvstore.store.storage.wal.format import HEAD, RECORD, RecordKind, padded, read_head
from kvstore.store.storage.wal.index import MARK_BYTES, LogIndex, RecordMark
from raft.types import Entry

_extend = google_crc32c.extend
_READ_BYTES: Final = 256 * 1024
_CRC_BYTES: Final = 4


class LogReader:
    """Reads entries from the segments that the index points to."""

    def __init__(self, disk: Disk, index: LogIndex) -> None:
        self._disk = disk
        self._index = index

    def read(self, first: int, last: int, max_bytes: int) -> list[Entry]:
        """Returns entries `first` to `last`, stopping after the record that reaches `max_bytes`.

        Returns no entries if `first` has been released. Raises WalCorruptError or DiskError.
        """
        entries: list[Entry] = []
        while first <= last and max_bytes > 0:
            found = self._index.find(first)
            if found is None:
                break
            mark, until = found
            try:
                with closing(self._disk.open(mark.path)) as file:
                    cursor = _RecordCursor(file, mark)
                    while first <= min(last, until) and max_bytes > 0:
                        record, record_last, payload = cursor.record_with(first)
                        # A record may start before `first`. Entries after `until` were overwritten.
                        begin, end = first - record.first, min(last, until) - record.first + 1
                        entries += decode_entries(record, record_last, payload)[begin:end]
                        max_bytes -= len(payload)
                        first = entries[-1].index + 1
            except FileNotFoundError:
                break  # The segment has just been released.
            except WalCorruptError:
                if self._index.has(mark):
                    raise
                break  # The segment was released during the read and is being truncated.
            if cursor.passed:
                self._index.refine(mark, cursor.passed)
        return entries


class _RecordCursor:
    """A cursor over the records of one segment."""

    def __init__(self, file: File, mark: RecordMark) -> None:
        self.at = mark.at
        self.passed: list[RecordMark] = []
        """Marks for the records passed so far, about one every MARK_BYTES."""
        self._passed_at = mark.at
        self._file = file
        self._seed = mark.seed
        self._end = mark.end
        self._chain = mark.chain
        self._data = b""
        self._data_at = 0

    def record_with(self, index: int) -> tuple[RecordMark, int, bytes]:
        """Advances to the record that contains `index`. Returns its mark, last index and
        payload."""
        while True:
            if self.at >= self._end:
                self._next_batch()
                continue
            head = self._read(self.at, RECORD.size)
            length, kind, first, last = RECORD.unpack(head)
            if self.at + RECORD.size + length + _CRC_BYTES > self._end:
                raise self._corrupt("a record is longer than its batch")
            record = self._read(self.at, RECORD.size + length + _CRC_BYTES)
            position = RecordMark(
                first, self._file.path, self._seed, self.at, self._end, self._chain
            )
            self._chain = _extend(self._chain, record[:-_CRC_BYTES])
            if record[-_CRC_BYTES:] != self._chain.to_bytes(_CRC_BYTES, "big"):
                raise self._corrupt("record checksum mismatch")
            self.at += len(record)
            if kind != RecordKind.ENTRIES:
                continue
            if position.at - self._passed_at >= MARK_BYTES:
                self.passed.append(position)
                self._passed_at = position.at
            if last >= index:
                if first > index:
                    raise self._corrupt(f"entry {index} is not at its indexed position")
                return position, last, record[RECORD.size : -_CRC_BYTES]

    def _next_batch(self) -> None:
        position = padded(self._end)
        head = read_head(self._read(position, HEAD.size), position, self._seed, at=0)
        if head is None:
            self.at = position
            raise self._corrupt("invalid batch header")
        self.at = position + HEAD.size
        self._end = self.at + head.length

    def _read(self, at: int, size_bytes: int) -> bytes:
        begin = at - self._data_at
        if begin < 0 or begin + size_bytes > len(self._data):
            self._data = self._file.read_at(at, max(size_bytes, _READ_BYTES))
            self._data_at, begin = at, 0
        chunk = self._data[begin : begin + size_bytes]
        if len(chunk) < size_bytes:
            raise self._corrupt("the file ends before the requested entries")
        return chunk

    def _corrupt(self, problem: str) -> WalCorruptError:
        return WalCorruptError(self._file.path, self.at, problem)


def decode_entries(record: RecordMark, last: int, payload: bytes) -> list[Entry]:
    """Decodes the entries of a record whose last index is `last`. Raises WalCorruptError."""
    try:
        entries = [Entry._make(row) for row in msgpack.unpackb(payload, use_list=False)]
    except (ValueError, TypeError) as error:
        problem = f"cannot decode an entries record: {error}"
        raise WalCorruptError(record.path, record.at, problem) from None
    claimed = range(record.first, last + 1)
    # Compare the count first: a corrupt record may claim a range too large for memory.
    if len(entries) != last + 1 - record.first or [each.index for each in entries] != list(claimed):
        raise WalCorruptError(
            record.path, record.at, "a record's entries do not match its index range"
        )
    return entries
