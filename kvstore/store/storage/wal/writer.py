"""Writes WAL segments, tracking the open segment, its synced offset and older segments.

This runs in the WAL thread. A new segment is fully allocated, given its header and synced before it
is renamed, and the directory is synced before its first batch is written. A crash therefore leaves
either an ignored `.tmp` file or a complete segment. If a segment is nevertheless found to be short,
its size is restored before anything is appended. `scan` defines when that is allowed.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import takewhile
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.store.storage.disk import Disk, File
from kvstore.store.storage.fault_points import disk_point
from kvstore.store.storage.limits import SECTOR_BYTES, ZERO_AHEAD_BYTES
from kvstore.store.storage.wal.format import (
    HEAD,
    HEADER_BYTES,
    SegmentHeader,
    build_batch,
    decode_header,
    encode_header,
    padded,
    segment_name,
)
from kvstore.store.storage.wal.index import RecordMark
from kvstore.store.storage.wal.segments import SegmentInfo
from kvstore.store.storage.wal.witness import (
    SLOT_OFFSETS,
    WITNESS_NAME,
    Witness,
    encode_witness,
    read_witness,
)
from raft.types import new_tuple

_ZERO_CHUNK: Final = bytes(1024**2)


class _Segment(NamedTuple):
    path: Path
    first_index: int


class SegmentWriter:
    """Appends batches to the newest segment and removes the oldest ones."""

    def __init__(self, disk: Disk, directory: Path) -> None:
        self._disk = disk
        self.directory = directory
        self._segments: list[_Segment] = []
        self._file: File | None = None
        self._seed = 0
        self._size = 0
        self.position = 0
        """The offset of the next batch in the open segment."""
        self._synced = 0
        self._marked = 0
        """The synced offset recorded in the latest batch head."""
        self._witness_file: File | None = None
        self._witness_serial = 0
        self._in_both_slots: tuple[int, ...] = ()
        self.sequence = 0
        """The sequence number of the open segment; 0 if there is none yet."""

    def resume(self, segments: list[SegmentInfo], position: int) -> None:
        """Resumes writing the last segment at `position`. Everything before it must be synced."""
        self._segments = [_Segment(item.path, item.header.first_index) for item in segments]
        newest = segments[-1]
        self._file = self._disk.open(newest.path, writable=True)
        self._seed = newest.header_crc
        self._size = newest.header.size_bytes
        self.position = self._synced = position
        self._marked = HEADER_BYTES
        self.sequence = newest.header.sequence

    def begin(self, header: SegmentHeader) -> None:
        """Syncs and closes the current segment, and durably creates a new one."""
        self.sync()
        path = self.directory / segment_name(header.sequence, header.first_index)
        temp_path = path.with_name(path.name + ".tmp")
        disk_point("wal.before_segment", path)
        self._disk.unlink(temp_path)
        sector = encode_header(header)
        file = self._disk.create(temp_path, header.size_bytes)
        file.write_at(0, sector)
        file.datasync()
        disk_point("wal.segment_written", temp_path)
        self._disk.rename(temp_path, path)
        disk_point("wal.segment_named", path)
        self._disk.sync_dir(self.directory)
        disk_point("wal.after_segment", path)
        if self._file is not None:
            self._file.close()
        file.path = path
        self._file = file
        self._seed = decode_header(path, sector)[1]
        self._size = header.size_bytes
        self.position = self._synced = self._marked = HEADER_BYTES
        self._segments.append(_Segment(path, header.first_index))
        self.sequence = header.sequence

    def has_space(self, record_bytes: int) -> bool:
        """Returns whether the segment has space for a batch with `record_bytes` of records."""
        return self.position + padded(HEAD.size + record_bytes) <= self._size

    def append(self, records: bytes, crc: int) -> None:
        """Writes a batch, which is durable after the next `sync`."""
        assert self._file is not None
        data = build_batch(
            records, crc=crc, seed=self._seed, position=self.position, synced=self._synced
        )
        disk_point("wal.before_write", self._file.path)
        self._file.write_at(self.position, data)
        self._marked = self._synced
        self.position += len(data)
        used = self.position % ZERO_AHEAD_BYTES
        if used < len(data) < ZERO_AHEAD_BYTES // 4:
            # The first write to an allocated block also changes file system metadata, which doubles
            # the cost of its sync. Pay that once for the rest of the unit that this batch reached.
            ahead = min(ZERO_AHEAD_BYTES - used, self._size - self.position)
            if ahead > 0:
                self._file.write_at(self.position, _ZERO_CHUNK[:ahead])
        disk_point("wal.after_write", self._file.path)

    def mark(self, first: int, at: int, records_bytes: int, chain: int) -> RecordMark:
        """Returns the mark for the record at offset `at` within the last batch's records."""
        assert self._file is not None
        end = self.position - padded(HEAD.size + records_bytes) + HEAD.size + records_bytes
        fields = first, self._file.path, self._seed, end - records_bytes + at, end, chain
        mark: RecordMark = new_tuple(RecordMark, fields)
        return mark

    @property
    def oldest(self) -> Path:
        """The path of the oldest segment."""
        return self._segments[0].path

    @property
    def paths(self) -> list[Path]:
        """The paths of all segments, in order."""
        return [segment.path for segment in self._segments]

    def open_witness(self) -> None:
        """Opens the witness, or durably creates an empty one if it is missing or corrupt."""
        path = self.directory / WITNESS_NAME
        if self._witness_file is not None:
            self._witness_file.close()
        found = read_witness(self._disk, self.directory)
        self._witness_serial, self._in_both_slots = 0 if found is None else found.serial, ()
        if found is None:
            self._disk.unlink(path)
            self._disk.create(path, SLOT_OFFSETS[-1] + SECTOR_BYTES).close()
        self._witness_file = self._disk.open(path, writable=True)
        self._disk.sync_dir(self.directory)

    def write_witness(self, witness: Witness, sync: bool) -> None:
        """Overwrites the older slot, and then the other if falling back to it would be unsafe."""
        assert self._witness_file is not None
        essential = witness.sequence, witness.term_limit, witness.closed
        to_both = essential != self._in_both_slots
        for _ in range(1 + to_both):
            self._witness_serial = serial = self._witness_serial + 1
            sector = encode_witness(witness._replace(serial=serial))
            self._witness_file.write_at(SLOT_OFFSETS[serial % 2], sector)
            if sync or to_both:
                self._witness_file.datasync()
        self._in_both_slots = essential

    def sync(self) -> None:
        """Makes everything written so far durable."""
        if self._synced < self.position and self._file is not None:
            disk_point("wal.before_sync", self._file.path)
            self._file.datasync()
            self._synced = self.position
            disk_point("wal.after_sync", self._file.path)

    def erase(self, offset: int, size_bytes: int) -> None:
        """Durably overwrites the torn tail of the segment with zeros.

        The file must not grow here. Otherwise, after a crash with the tail only partly erased, the
        file would no longer be recognizable as truncated.
        """
        assert self._file is not None
        assert offset >= self.position
        assert offset % SECTOR_BYTES == 0
        self._file.write_at(offset, bytes(min(padded(size_bytes), self._file.size() - offset)))
        self._file.datasync()
        disk_point("wal.tail_erased", self._file.path)

    def refill(self) -> None:
        """Durably extends a short file to its allocated size with zeros.

        A crash may leave any intermediate size, all of which are equivalent.
        """
        assert self._file is not None
        for at in range(self._file.size(), self._size, len(_ZERO_CHUNK)):
            self._file.write_at(at, _ZERO_CHUNK[: self._size - at])
        self._file.datasync()
        disk_point("wal.refilled", self._file.path)

    def count_older(self, index: int) -> int:
        """Returns the number of oldest segments that have no entries after `index`."""
        return len(self._ends_through(index))

    def last_of_older(self, index: int) -> int:
        """Returns the index at which the last of those segments ends, or 0."""
        return max(self._ends_through(index), default=0)

    def _ends_through(self, index: int) -> list[int]:
        ends = (each.first_index - 1 for each in self._segments[1:])
        return list(takewhile(lambda end: end <= index, ends))

    def remove_older(self, index: int) -> list[Callable[[], None]]:
        """Removes the segments that have no entries after `index`, oldest first.

        Returns functions that free their space (see `Disk.detach`).
        """
        free_space = []
        disk_point("wal.before_release", self.directory)
        for _ in range(self.count_older(index)):
            # Remove one at a time, so that a crash cannot leave a gap between segments.
            free_space.append(self._disk.detach(self._segments[0].path))
            disk_point("wal.segment_removed", self._segments[0].path)
            del self._segments[0]
        disk_point("wal.after_release", self.directory)
        return free_space

    def remove_all_older(self) -> None:
        """Removes all segments except the newest, which must have the restart flag."""
        for segment in self._segments[:-1]:
            self._disk.unlink(segment.path)
        self._disk.sync_dir(self.directory)
        del self._segments[:-1]

    def finish(self, crc: int) -> None:
        """Syncs, and records the synced offset in an empty batch with chained CRC `crc`."""
        self.sync()
        if self._marked < self.position and self.has_space(0):
            self.append(b"", crc)
            self.sync()

    def abandon(self) -> None:
        """Closes the files without syncing them."""
        for file in (self._file, self._witness_file):
            if file is not None:
                file.close()
        self._file = self._witness_file = None
