"""Reads a WAL and classifies it as clean, torn (to truncate) or corrupt (to reject). Read-only.

The first invalid batch in a segment is classified as follows:

- It is *torn* if three conditions hold. It is in the last segment. It has an all-zero sector that
  was not written as zeros. And neither a later batch nor the witness records that this offset had
  been synced. Such a batch was being written during a crash and was never acknowledged.
  In place of a batch header, a sector with a single nonzero byte also passes for all-zero.
- Anything else is *corrupt*: a flipped bit, a misplaced record, a missing segment, or a segment of
  the wrong size. A log is also corrupt if it ends before a position known to have existed: that of
  its witness, the commit index in its own hard state, or the caller's last applied entry
  (`applied`).
- A log with none of these is *clean*. A segment is synced at its full size before it is used, so a
  crash never shortens it. A short last segment is accepted only if it has lost nothing but zeros.

The caller may already have applied most of a long log (`settled`). For segments that contain only
such entries, only the headers are read, and the rest is verified on demand. Startup time is thus
independent of the log's length. Corruption there cannot lose acknowledged writes, because the state
already includes them.

Corruption that looks exactly like a torn write is undetectable here if it affects only the batches
after the last recorded sync offset (see docs/internals/repair.md).
"""

from __future__ import annotations

import sys
from contextlib import closing
from dataclasses import dataclass, replace
from operator import itemgetter
from pathlib import Path
from typing import Final, NamedTuple

import google_crc32c
import msgpack

from kvstore.store.storage.disk import Disk
from kvstore.store.storage.errors import OTHER_VERSION, WalCorruptError
from kvstore.store.storage.limits import SECTOR_BYTES, SIZE_MARK_BYTES
from kvstore.store.storage.wal.format import (
    HEAD,
    HEADER_BYTES,
    RECORD,
    RECORD_OVERHEAD_BYTES,
    BatchHead,
    RecordKind,
    SegmentHeader,
    count_zero_sectors,
    padded,
    read_head,
)
from kvstore.store.storage.wal.index import LogIndex, RecordMark
from kvstore.store.storage.wal.reader import LogReader, decode_entries
from kvstore.store.storage.wal.segments import (
    SegmentInfo,
    first_record,
    headers_suffice,
    segments_of,
)
from kvstore.store.storage.wal.witness import Witness, read_witness
from raft.terms import Terms
from raft.types import Entry, EntryKind, HardState, UnloadedLog

_extend = google_crc32c.extend
_ZERO_CHUNK: Final = bytes(512 * 1024)


class WalIdentity(NamedTuple):
    """The cluster and member that own a log."""

    cluster_id: int
    member_id: int


@dataclass(frozen=True, slots=True)
class TornTail:
    """An incomplete write at the end of a log. It was never acknowledged and is to be truncated."""

    path: Path
    offset: int
    size_bytes: int
    reason: str


@dataclass(slots=True)
class Scan:
    """The result of scanning a log that is not corrupt."""

    identity: WalIdentity
    segments: list[SegmentInfo]
    hard_state: HardState
    base: tuple[int, int]
    """The index and term of the entry before `entries`."""
    last: tuple[int, int]
    """The index and term of the last entry or, in an empty log, of the entry that precedes it."""
    terms: Terms
    unloaded: UnloadedLog
    """The log's metadata for Raft."""
    index: LogIndex
    reader: LogReader
    chain: int
    end: int
    """The offset for the next batch in the last segment."""
    torn: TornTail | None
    missing_bytes: int
    """How much shorter the last segment is than its allocated size."""
    leftovers: list[Path]
    """Temporary or superseded files to remove, in this order."""
    bytes_read: int
    marks: list[tuple[int, int]]
    """(first index of a record, total size of the records before it), about every
    SIZE_MARK_BYTES."""
    record_bytes: int
    witness: Witness | None = None

    @property
    def entries(self) -> list[Entry]:
        """All entries with index > keep_after. Use only for logs known to be small."""
        return self.reader.read(self.base[0] + 1, self.last[0], sys.maxsize)


def scan_log(
    disk: Disk,
    directory: Path,
    *,
    keep_after: int,
    applied: int = 0,
    settled: int = 0,
    settle: bool = True,
    earlier: Scan | None = None,
) -> Scan:
    """Reads and verifies a log, segment by segment. Raises WalMissingError or WalCorruptError.

    `applied` is the last entry that the log is known to have contained, so a log that ends earlier
    is corrupt. The caller needs nothing from the entries up to `settled`, so segments that contain
    only those entries are skipped.

    With `settle`, the scan syncs the directory and the last segment, and reads that segment from
    the device. A previous process may have been killed between a rename and its sync, or a failed
    sync may have left data in the cache that never reached the device.

    `earlier` is a scan of the same files that assumed all entries to be settled. It is reused
    unless it may have skipped a segment that the caller needs.
    """
    scan = earlier
    if scan is None or _skippable(scan.segments, settled) < len(scan.segments) - 1:
        scan = _scan(disk, directory, settled, settle=settle)

    # A valid log may still be missing entries at its end.
    path, last = scan.segments[-1].path, scan.last[0]
    if scan.hard_state.commit > max(last, keep_after):
        raise WalCorruptError(
            path,
            scan.end,
            f"the log ends at entry {last}, but entry {scan.hard_state.commit} was committed",
        )
    if applied > last:
        raise WalCorruptError(
            path,
            scan.end,
            f"the log ends at entry {last}, but this member has applied entry {applied}: "
            "acknowledged entries are lost",
        )
    base = min(max(keep_after, scan.terms.floor[0]), last)
    return replace(scan, base=(base, scan.terms.at(base) or 0))


def _scan(disk: Disk, directory: Path, settled: int, *, settle: bool) -> Scan:
    segments, leftovers = segments_of(disk, directory)
    if settle:
        disk.sync_dir(directory)
    identity = WalIdentity(segments[0].header.cluster_id, segments[0].header.member_id)
    witness = read_witness(disk, directory)
    if witness is not None and witness[:2] != identity:
        witness = None  # An older version has created this log next to the witness of another.
    replay = Replay(segments[0].header)
    chain = segments[0].header.previous_crc
    bytes_read = 0
    skippable = _skippable(segments, settled)
    for number, segment in enumerate(segments):
        is_last = number == len(segments) - 1

        # The headers suffice for a segment whose entries the caller does not need.
        if number < skippable and headers_suffice(segment, segments[number + 1]):
            mark = first_record(disk, segment)
            if mark is not None:
                _check_continuity(segment, replay, chain)
                next_header = segments[number + 1].header
                replay.skip(mark, segment.header.size_bytes, next_header)
                chain = next_header.previous_crc
                continue

        # Verify any other segment batch by batch. Only the last one may be torn.
        data, size = _read(disk, segment, is_last=is_last, settle=settle and is_last)
        bytes_read += size
        _check_continuity(segment, replay, chain)
        reader = SegmentReader(segment, data, size, replay, chain)
        reader.run()
        if not is_last and (reader.stop or reader.used_end() > reader.position):
            raise WalCorruptError(segment.path, reader.position, reader.stop or _LOST_HEAD)
        chain = reader.chain
        if not is_last:
            data = reader.data = b""  # Avoid holding two segments in memory.

    return Scan(
        identity=identity,
        segments=segments,
        hard_state=replay.hard_state,
        base=replay.terms.floor,
        last=replay.last,
        terms=replay.terms,
        unloaded=UnloadedLog(replay.terms.floor, replay.terms.later, replay.changes),
        index=replay.index,
        reader=LogReader(disk, replay.index),
        chain=chain,
        end=reader.position,
        torn=reader.torn_tail(witness),
        missing_bytes=segment.header.size_bytes - size,
        leftovers=leftovers,
        bytes_read=bytes_read,
        marks=replay.marks,
        record_bytes=replay.record_bytes,
        witness=witness,
    )


_LOST_HEAD: Final = "a batch header is missing, but the segment has data after it"


def _skippable(segments: list[SegmentInfo], settled: int) -> int:
    """Counts the leading segments with no entries after `settled`, excluding the last segment."""
    count = len(segments) - 1
    while count and segments[count].header.first_index > settled + 1:
        count -= 1
    return count


def _read(disk: Disk, segment: SegmentInfo, *, is_last: bool, settle: bool) -> tuple[bytes, int]:
    """Returns a segment's contents and its actual size.

    Most of the trailing zeros are omitted, and those that a short file lacks are added.
    """
    with closing(disk.open(segment.path)) as file:
        if settle:
            file.datasync()
            file.drop_cache()
        size, allocated = file.size(), segment.header.size_bytes
        if size > allocated or (size < allocated and not is_last):
            raise WalCorruptError(
                segment.path,
                min(size, allocated),
                f"the file has {size} bytes, but was created with {allocated}",
            )
        used, chunk = size, len(_ZERO_CHUNK)
        while used > chunk and file.read_at(used - chunk, chunk) == _ZERO_CHUNK:
            used -= chunk
        return file.read_at(0, used).ljust(min(padded(used) + chunk, allocated), b"\0"), size


def _check_continuity(segment: SegmentInfo, replay: Replay, chain: int) -> None:
    """Raises WalCorruptError unless the segment continues exactly where the previous one ends."""
    header = segment.header
    if header.previous_crc != chain or header.first_index != replay.last_index + 1:
        raise WalCorruptError(
            segment.path,
            0,
            f"records are missing: the segment starts after entry {header.first_index - 1}, but "
            f"the previous one ends with entry {replay.last_index} or a different checksum",
        )


def batch_records(
    segment: SegmentInfo, data: bytes, position: int, head: BatchHead, chain: int
) -> list[tuple[int, int, RecordMark, int]] | None:
    """Returns (kind, last index, mark, end of payload) for each record of the batch at `position`.

    Returns None unless the records exactly fill the batch and continue the CRC `chain`.
    """
    path, _, seed = segment
    at = position + HEAD.size
    end = at + head.length
    records = []
    while at < end:
        if min(end, len(data)) - at < RECORD_OVERHEAD_BYTES:
            return None
        length, kind, first, last = RECORD.unpack_from(data, at)
        crc_at = at + RECORD.size + length
        records.append((kind, last, RecordMark(first, path, seed, at, end, chain), crc_at))
        chain = _extend(chain, data[at:crc_at])
        at = crc_at + 4
        if at > end or data[crc_at:at] != chain.to_bytes(4, "big"):
            return None
    return records if chain == head.crc else None


class SegmentReader:
    """Reads the batches of a segment, up to its end or the first invalid batch."""

    def __init__(
        self,
        segment: SegmentInfo,
        data: bytes,
        file_bytes: int,
        replay: Replay,
        chain: int,
        position: int = HEADER_BYTES,
    ) -> None:
        self.segment = segment
        self.path = segment.path
        self.seed = segment.header_crc
        self.data = data
        self.allocated_bytes = segment.header.size_bytes
        self.file_bytes = file_bytes
        """The size of the file, which may be less than its allocated size."""
        self.replay = replay
        self.chain = chain
        self.position = position
        self.stop: str | None = None
        """Why reading stopped before the end of the written data; None if it stopped at a zero
        sector."""
        self.head: BatchHead | None = None
        """The head of the batch at which reading stopped, if the head was valid."""

    def run(self) -> None:
        """Replays every record before the first invalid batch."""
        data, seed, size = self.data, self.seed, len(self.data)
        position = self.position
        while position < size:
            head = read_head(data, position, seed)
            if head is None:
                # One altered byte does not make an unwritten sector a batch.
                if data.count(0, position, position + SECTOR_BYTES) < SECTOR_BYTES - 1:
                    self.stop = "invalid batch header"
                break
            end = position + HEAD.size + head.length
            after = position + padded(HEAD.size + head.length)
            records = batch_records(self.segment, data, position, head, self.chain)
            if records is None or after > size or data[end:after].strip(b"\0"):
                self.stop = "batch checksum mismatch"
                self.head = head
                break
            for record in records:
                self._replay_record(*record)
            self.chain = head.crc
            position = after
        self.position = position

    def _replay_record(self, kind: int, last: int, mark: RecordMark, end: int) -> None:
        problem: str | None
        start = mark.at + RECORD.size
        if kind == RecordKind.ENTRIES:
            problem = self.replay.entries(mark, last, self.data[start:end])
        elif kind == RecordKind.HARD_STATE:
            problem = self.replay.state(self.data[start:end])
        else:
            raise WalCorruptError(self.path, start, f"unknown record kind {kind}", OTHER_VERSION)
        if problem is not None:
            raise WalCorruptError(self.path, start, problem)

    def used_end(self) -> int:
        """Returns the offset of the file's trailing zeros, but at least `position`."""
        data = self.data
        used = self.position
        for at in range(self.position, len(data), len(_ZERO_CHUNK)):
            chunk = data[at : at + len(_ZERO_CHUNK)]
            if chunk != _ZERO_CHUNK[: len(chunk)]:
                used = at + len(chunk.rstrip(b"\0"))
        return used

    def torn_tail(self, witness: Witness | None) -> TornTail | None:
        """Classifies the last segment. Returns the torn tail, or None if the segment is clean.

        Raises WalCorruptError otherwise.
        """
        used_end = self.used_end()
        self._check_end(witness, is_clean=used_end == self.position)
        if used_end == self.position:
            return None
        reason, search_from = self._diagnose_torn_write()
        for at in range(search_from, used_end, SECTOR_BYTES):
            later = read_head(self.data, at, self.seed)
            if later is not None and later.synced > self.position:
                raise WalCorruptError(
                    self.path,
                    self.position,
                    f"{reason}, but the batch at byte {at} shows that the log had been synced up "
                    f"to byte {later.synced}",
                )
        return TornTail(self.path, self.position, used_end - self.position, reason)

    def _check_end(self, witness: Witness | None, *, is_clean: bool) -> None:
        """Raises WalCorruptError if the witness or the file's size shows that data is missing."""
        end = self.segment.header.sequence, self.position
        if witness is not None and end < (witness.sequence, witness.offset):
            raise WalCorruptError(
                self.path,
                self.position,
                f"{self.stop or 'the log ends here'}, but it had been synced up to byte "
                f"{witness.offset} of segment {witness.sequence}",
            )
        is_last_batch = witness and witness.closed and end == (witness.sequence, witness.offset)
        lost_zeros = is_clean and (is_last_batch or self.file_bytes >= self.position + HEAD.size)
        if self.file_bytes < self.allocated_bytes and not lost_zeros:
            raise WalCorruptError(
                self.path,
                self.file_bytes,
                f"the file has {self.file_bytes} of its {self.allocated_bytes} bytes",
            )

    def _diagnose_torn_write(self) -> tuple[str, int]:
        """Returns which part of the batch is unwritten, and where the next batch could start.

        Raises WalCorruptError if there is no evidence of a torn write.
        """
        head, position = self.head, self.position
        if head is not None:
            after = position + padded(HEAD.size + head.length)
            if after > self.allocated_bytes:
                raise WalCorruptError(self.path, position, str(self.stop))
            self.data = self.data.ljust(after, b"\0")
            self._check_missing_sector(head, after)
            return f"{self.stop}, and one of its sectors was never written", after
        if self.stop is None:
            return _LOST_HEAD, position + SECTOR_BYTES
        raise WalCorruptError(self.path, position, self.stop)

    def _check_missing_sector(self, head: BatchHead, after: int) -> None:
        """Raises WalCorruptError unless the batch, which ends at `after`, has an unwritten
        sector."""
        if count_zero_sectors(self.data[self.position : after]) <= head.zero_sectors:
            raise WalCorruptError(self.path, self.position, str(self.stop))
        following = self.data[after : after + SECTOR_BYTES]
        if following.strip(b"\0") and read_head(self.data, after, self.seed) is None:
            raise WalCorruptError(self.path, after, "invalid batch header")


# ---- wal replay ---------------------------------------------------------------------------------
# Replays WAL records to compute the final state of the log.
#
# Later entries overwrite earlier ones. No entries are held in memory.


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
