"""The write-ahead log (WAL), in a format that distinguishes corruption from torn writes.

- `encode` runs on the event loop and does no I/O.
- The methods that use the disk run in one thread at a time. Batches are written in the order in
  which they were encoded.
- After any failure, every operation fails. Only `open` can determine what is then on disk.
- `reader` reads entries from any thread, concurrently with writes.

The caller decides which entries are still needed (`release`), takes snapshots, and exits after a
failure. `format` defines the format, `scan` reads and validates a log, `writer`
manages the files, and `witness` records where the log ends.
"""

from __future__ import annotations

import sys
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

import msgpack

from kvstore.store.storage.disk import Disk, make_directory
from kvstore.store.storage.errors import DiskError, WalCorruptError, WalExistsError
from kvstore.store.storage.fault_points import disk_point
from kvstore.store.storage.limits import ENTRIES_RECORD_BYTES, SEGMENT_BYTES, SIZE_MARK_BYTES
from kvstore.store.storage.wal.format import (
    HEAD,
    HEADER_BYTES,
    RecordKind,
    SegmentHeader,
    build_record,
    padded,
    parse_name,
)
from kvstore.store.storage.wal.index import LogIndex
from kvstore.store.storage.wal.reader import LogReader
from kvstore.store.storage.wal.scan import Scan, TornTail, WalIdentity, scan_log
from kvstore.store.storage.wal.segments import segments_of
from kvstore.store.storage.wal.witness import TERMS_RESERVED, Witness, read_witness
from kvstore.store.storage.wal.writer import SegmentWriter
from raft.terms import Terms
from raft.types import EMPTY_HARD_STATE, Entry, HardState, UnloadedLog, new_tuple

__all__ = ("RecoveredLog", "SizeMarks", "Wal", "WalBatch", "WalIdentity", "log_exists")

_INTERRUPTED: Final = "an earlier operation was interrupted"
_FAILED: Final = "an earlier operation failed: {}"


class WalBatch(NamedTuple):
    """Encoded records and the state of the log after them."""

    records: bytes
    previous_crc: int
    crc: int
    positions: Sequence[tuple[int, int, int, int]] = ()
    """For each entries record: first index, last index, offset in `records` and preceding CRC."""
    last: tuple[int, int] = (0, 0)
    hard_state: HardState = EMPTY_HARD_STATE
    """The state of the log after the batch."""


@dataclass(frozen=True, slots=True)
class RecoveredLog:
    """The state recovered from a log when it was opened."""

    identity: WalIdentity
    hard_state: HardState
    base: tuple[int, int]
    """The index and term of the entry before `entries`. This is `keep_after` if the log covers it,
    a later entry if the log starts later, and the last entry if the log ends earlier."""
    last: tuple[int, int]
    """The index and term of the last entry."""
    unloaded: UnloadedLog
    """The log's metadata for Raft. Entries are read on demand."""
    reader: LogReader
    torn: TornTail | None
    """The torn write that was truncated, if any. The server should log it."""
    refilled_bytes: int
    """The number of bytes by which the last segment was extended to restore its original size."""
    bytes_read: int

    @property
    def entries(self) -> list[Entry]:
        """All entries after `base`. Use only for logs known to be small."""
        return self.reader.read(self.base[0] + 1, self.last[0], sys.maxsize)

    def term_at(self, index: int) -> int | None:
        """Returns the term of an entry in the log or directly before it; None for any other."""
        terms = Terms(self.unloaded.floor, self.unloaded.terms)
        return terms.at(index) if index <= self.last[0] else None


def log_exists(disk: Disk, directory: Path) -> bool:
    """Returns whether a log exists. A creation interrupted by a crash is ignored."""
    return any(parse_name(name) is not None for name in disk.list(directory))


class Wal:
    """An open WAL. Use `create` or `open` to obtain one."""

    def __init__(
        self,
        identity: WalIdentity,
        writer: SegmentWriter,
        *,
        segment_bytes: int,
        chain: int,
        last: tuple[int, int],
        hard_state: HardState,
        marks: SizeMarks,
        index: LogIndex,
        reader: LogReader,
    ) -> None:
        self.identity = identity
        self._segment_bytes = segment_bytes
        self._pack = msgpack.Packer().pack
        # Event loop state: everything encoded so far.
        self._chain = chain
        self._last = last
        self._hard_state = hard_state
        self._marks = marks
        # Writer thread state: everything written so far.
        self._released = 0
        """The index of the last `release`."""
        self._writer = writer
        self._written_crc = chain
        self._written_last = last
        self._written_state = hard_state
        self._term_limit = 0
        self._witnessed: tuple[int, bool] = (chain, False)
        """The CRC and `only_voter` in the witness."""
        self.only_voter = False
        """Whether this member is the only voter. The caller sets it, and the witness records it."""
        self.repair_term = 0
        """See `SegmentHeader`."""
        self.has_repair_segments = False
        """Whether the log had segments with a repair term when it was opened."""
        self._unusable_reason: str | None = None
        self._index = index
        self.reader = reader
        """Reads entries from disk. Usable from any thread except the event loop's."""

    @classmethod
    def create(
        cls,
        disk: Disk,
        directory: Path,
        identity: WalIdentity,
        *,
        base: tuple[int, int] = (0, 0),
        hard_state: HardState = EMPTY_HARD_STATE,
        segment_bytes: int = SEGMENT_BYTES,
    ) -> Wal:
        """Durably creates a log. Raises WalExistsError or DiskError.

        `base` is the index and term that precede its first entry, such as those of a restored
        snapshot.
        """
        assert hard_state.commit >= base[0], (hard_state, base)
        if log_exists(disk, directory):
            raise WalExistsError(directory)
        make_directory(disk, directory)
        writer = SegmentWriter(disk, directory)
        index = LogIndex()
        wal = cls(
            identity,
            writer,
            segment_bytes=segment_bytes,
            chain=0,
            last=base,
            hard_state=hard_state,
            marks=SizeMarks(),
            index=index,
            reader=LogReader(disk, index),
        )
        # Makes the first segment durable. If a crash interrupts this, the file is ignored.
        writer.begin(wal._header(0, base, hard_state, restart=True))
        writer.open_witness()
        wal.update_witness(sync=True)
        return wal

    @classmethod
    def open(
        cls,
        disk: Disk,
        directory: Path,
        *,
        keep_after: int,
        applied: int = 0,
        settled: int = 0,
        segment_bytes: int = SEGMENT_BYTES,
        earlier: Scan | None = None,
    ) -> tuple[Wal, RecoveredLog]:
        """Reads and verifies the log, truncates a torn tail, and opens it for appending.

        All records are verified, except in segments of a long log that have no entries after
        `settled`. No entries are held in memory; the result can read those with index >
        `keep_after`. A log that ends before entry `applied` has lost entries and is corrupt. Raises
        WalMissingError, WalCorruptError (without modifying anything) or DiskError.
        """
        scan = scan_log(
            disk,
            directory,
            keep_after=keep_after,
            applied=applied,
            settled=settled,
            earlier=earlier,
        )
        writer = SegmentWriter(disk, directory)
        writer.resume(scan.segments, scan.end)
        if scan.torn is not None:
            writer.erase(scan.torn.offset, scan.torn.size_bytes)
        if scan.missing_bytes:
            writer.refill()
        for path in scan.leftovers:
            disk.unlink(path)
        # This also syncs the directory. The previous process may have crashed between renaming a
        # segment and doing so. If that rename were lost later, everything appended from now on
        # would be lost too.
        writer.open_witness()
        wal = cls(
            scan.identity,
            writer,
            segment_bytes=segment_bytes,
            chain=scan.chain,
            last=scan.last,
            hard_state=scan.hard_state,
            marks=SizeMarks(scan.marks, scan.record_bytes),
            index=scan.index,
            reader=scan.reader,
        )
        wal.repair_term = scan.segments[-1].header.repair_term
        wal.has_repair_segments = any(each.header.repair_term for each in scan.segments)
        if scan.witness is not None:
            wal._term_limit, wal.only_voter = scan.witness.term_limit, bool(scan.witness.only_voter)
        wal.update_witness(sync=True)
        recovered = RecoveredLog(
            scan.identity,
            scan.hard_state,
            scan.base,
            scan.last,
            scan.unloaded,
            scan.reader,
            scan.torn,
            scan.missing_bytes,
            scan.bytes_read,
        )
        return wal, recovered

    def encode(self, hard_state: HardState | None, entries: Sequence[Entry]) -> WalBatch:
        """Encodes a batch. Every batch must then be written, in the order of encoding.

        The entries replace any existing ones from their first index onward. The hard state is
        encoded first, because an entry of a new term must never be on disk without that term. This
        method does no I/O, so it can run on the event loop.
        """
        chain = previous = self._chain
        records: list[bytes] = []
        size_bytes = 0
        positions: list[tuple[int, int, int, int]] = []
        if hard_state is not None:
            payload = self._pack(hard_state)
            commit = hard_state.commit
            record, chain = build_record(chain, RecordKind.HARD_STATE, commit, commit, payload)
            records, size_bytes = [record], len(record)
            self._hard_state = hard_state
            self._marks.add(0, size_bytes)
        if entries:
            first, last = entries[0].index, entries[-1].index
            assert last - first + 1 == len(entries), (first, last, len(entries))
            assert 0 < first <= self._last[0] + 1, (first, self._last)
            for group, payload in self._split(entries):
                first, last = group[0].index, group[-1].index
                positions.append((first, last, size_bytes, chain))
                record, chain = build_record(chain, RecordKind.ENTRIES, first, last, payload)
                records.append(record)
                size_bytes += len(record)
                self._marks.add(first, len(record))
            self._last = (last, entries[-1].term)
        self._chain = chain
        fields = b"".join(records), previous, chain, positions, self._last, self._hard_state
        batch: WalBatch = new_tuple(WalBatch, fields)
        return batch

    def _split(self, entries: Sequence[Entry]) -> list[tuple[Sequence[Entry], bytes]]:
        """Splits entries into groups of one record each, and serializes them.

        Records are read back whole, so they should be small.
        """
        if len(entries) == 1 or sum([len(each.data) for each in entries]) <= ENTRIES_RECORD_BYTES:
            payload = self._pack(entries)
            if len(payload) <= ENTRIES_RECORD_BYTES or len(entries) == 1:
                return [(entries, payload)]
        half = len(entries) // 2
        return [*self._split(entries[:half]), *self._split(entries[half:])]

    def new_segment_bytes(self, batch: WalBatch) -> int:
        """Returns the size of the segment that the next batch starts, or 0 if it starts none."""
        if self._writer.has_space(len(batch.records)):
            return 0
        return max(self._segment_bytes, HEADER_BYTES + padded(HEAD.size + len(batch.records)))

    def write(self, batch: WalBatch, sync: bool) -> None:
        """Appends a batch. With `sync`, it and all earlier batches are durable on return.

        Raises DiskError, after which the process must exit.
        """
        self._check_usable()
        assert batch.previous_crc == self._written_crc, "batches must be written in encoding order"
        # This is `_fail_permanently` without the overhead of a context manager.
        self._unusable_reason = _INTERRUPTED
        try:
            if batch.records:
                if segment_bytes := self.new_segment_bytes(batch):
                    self._begin_segment(segment_bytes)
                self._writer.append(batch.records, batch.crc)
                for first, last, at, chain in batch.positions:
                    self._index.add(self._writer.mark(first, at, len(batch.records), chain), last)
            self._written_crc = batch.crc
            self._written_last, self._written_state = batch.last, batch.hard_state
            if sync:
                self._writer.sync()
                if batch.hard_state.term > self._term_limit:
                    self._write_witness(True)
        except DiskError as error:
            self._unusable_reason = _FAILED.format(error)
            raise
        self._unusable_reason = None

    @property
    def is_witness_stale(self) -> bool:
        """Whether `update_witness` has anything to record. Usable from any thread."""
        return self._witnessed != (self._written_crc, self.only_voter)

    def update_witness(self, *, sync: bool = False) -> None:
        """Records the end of the log in the witness."""
        with self._fail_permanently():
            self._write_witness(sync)

    def mark_incomplete(self, term: int) -> None:
        """Makes the next start repair the log, which lacks entries that it acknowledged in `term`.

        The witness then refers to a segment that does not exist. The log becomes unusable.
        """
        self._check_usable()
        self._unusable_reason = "the log has lost entries"
        self._term_limit = max(self._term_limit, term)
        self._writer.sequence += 1
        self._write_witness(True)

    def check_files(self, disk: Disk) -> None:
        """Restores the witness, and verifies the segments' headers and sizes.

        Raises WalCorruptError or WalMissingError, which leave the log usable, or DiskError.
        """
        self._check_usable()
        if read_witness(disk, self._writer.directory) is None:
            with self._fail_permanently():
                self._writer.open_witness()
                self._write_witness(True)
        found = {each.path: each.header for each in segments_of(disk, self._writer.directory)[0]}
        for path in self._writer.paths:
            if path not in found:
                raise WalCorruptError(path, 0, "the file is missing")
            with closing(disk.open(path)) as file:
                size = file.size()
            if size != found[path].size_bytes:
                raise WalCorruptError(path, size, "the size of the file has changed")

    def start_segment(self) -> int:
        """Starts a new segment, so that all others can be released. Returns their last index."""
        with self._fail_permanently():
            self._begin_segment(0)
        return self._written_last[0]

    def release(self, index: int) -> list[Callable[[], None]]:
        """Removes the oldest segments that contain only entries <= `index`.

        Returns functions that gradually free their space, which may run in any thread.
        """
        with self._fail_permanently():
            free_space = self._writer.remove_older(index)
        self._index.discard_before(self._writer.oldest)
        self._released = index
        return free_space

    def segments_through(self, index: int) -> int:
        """Returns the number of segments that `release` would remove. Usable from any thread."""
        return self._writer.count_older(index)

    def segment_end(self, index: int) -> int:
        """Returns the last index that `release` would remove, or 0. Usable from any thread."""
        return self._writer.last_of_older(index)

    def reset(self, index: int, term: int, hard_state: HardState) -> None:
        """Restarts the log after an installed snapshot. All batches must have been written.

        A crash at any point leaves either the old log or the new, empty one.
        """
        self._check_usable()
        assert self._written_crc == self._chain, "an encoded batch has not been written"
        assert hard_state.commit >= index, (hard_state, index)
        directory = self._writer.directory
        with self._fail_permanently():
            disk_point("wal.before_reset", directory)
            self._writer.begin(self._header(0, (index, term), hard_state, restart=True))
            disk_point("wal.reset_begun", directory)
            self._chain = self._written_crc = 0
            self._last = self._written_last = (index, term)
            self._hard_state = self._written_state = hard_state
            self._write_witness(True)
            self._writer.remove_all_older()
            disk_point("wal.after_reset", directory)
        self._marks = SizeMarks()
        self._index.clear()

    def size_bytes_since(self, index: int) -> int:
        """Returns the size of the records after entry `index`, accurate to 256 KiB."""
        self._marks.discard_through(self._released)
        return self._marks.since(index)

    def close(self) -> None:
        """Syncs the log, records the synced offset in the file, and closes it. Idempotent."""
        if self._unusable_reason is None:
            self._unusable_reason = "the log is closed"
            self._writer.finish(self._written_crc)
            self._write_witness(True, closed=True)
            self._writer.abandon()
            disk_point("wal.closed", self._writer.directory)
        self._writer.abandon()

    def _check_usable(self) -> None:
        if self._unusable_reason is not None:
            raise DiskError("using the log", self._writer.directory, self._unusable_reason)

    @contextmanager
    def _fail_permanently(self) -> Iterator[None]:
        """Requires a usable log, and makes all later operations fail if the block raises."""
        self._check_usable()
        self._unusable_reason = _INTERRUPTED
        try:
            yield
        except DiskError as error:
            self._unusable_reason = _FAILED.format(error)
            raise
        self._unusable_reason = None

    def _begin_segment(self, size_bytes: int) -> None:
        last, hard_state = self._written_last, self._written_state
        self._writer.begin(self._header(self._written_crc, last, hard_state, size_bytes=size_bytes))
        self._write_witness(True)

    def _write_witness(self, sync: bool, closed: bool = False) -> None:
        writer, last, state = self._writer, self._written_last, self._written_state
        writer.sync()
        if sync:
            self._term_limit = max(self._term_limit, state.term + TERMS_RESERVED)
        self._witnessed = chain, only_voter = self._written_crc, self.only_voter
        witness = Witness(
            cluster_id=self.identity.cluster_id,
            member_id=self.identity.member_id,
            sequence=writer.sequence,
            offset=writer.position,
            chain=chain,
            last_index=last[0],
            last_term=last[1],
            term=state.term,
            vote=state.vote,
            commit=state.commit,
            term_limit=self._term_limit,
            repair_term=self.repair_term,
            only_voter=int(only_voter),
            closed=int(closed),
        )
        writer.write_witness(witness, sync)

    def _header(
        self,
        previous_crc: int,
        last: tuple[int, int],
        hard_state: HardState,
        *,
        size_bytes: int = 0,
        restart: bool = False,
    ) -> SegmentHeader:
        if last[1] >= self.repair_term:
            self.repair_term = 0
        return SegmentHeader(
            cluster_id=self.identity.cluster_id,
            member_id=self.identity.member_id,
            sequence=self._writer.sequence + 1,
            size_bytes=max(self._segment_bytes, size_bytes),
            previous_crc=previous_crc,
            first_index=last[0] + 1,
            previous_term=last[1],
            hard_state=hard_state,
            restart=restart,
            repair_term=self.repair_term,
        )


# ---- wal growth ---------------------------------------------------------------------------------
# Tracks the WAL bytes written since a given entry, to decide when a snapshot is due.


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

        The result may be too high by SIZE_MARK_BYTES or 0.1% of the marked records.
        """
        if not self._indexes:
            return 0
        return self._total_bytes - self._offsets[self._mark_after(index)]

    def discard_through(self, index: int) -> None:
        """Drops the marks that only entries up to `index` need."""
        first = self._mark_after(index)
        del self._indexes[:first], self._offsets[:first]

    def _mark_after(self, index: int) -> int:
        """Returns the position of the mark that covers the entry after `index`."""
        return max(bisect_right(self._indexes, index + 1) - 1, 0)
