"""Lists the live segments of a WAL and determines which can be skipped during a scan."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from kvstore.store.storage.disk import Disk
from kvstore.store.storage.errors import WalCorruptError, WalMissingError
from kvstore.store.storage.wal.format import (
    HEAD,
    HEADER_BYTES,
    SegmentHeader,
    decode_header,
    parse_name,
    read_head,
)
from kvstore.store.storage.wal.index import RecordMark
from kvstore.store.storage.wal.witness import WITNESS_NAME


class SegmentInfo(NamedTuple):
    """A live segment."""

    path: Path
    header: SegmentHeader
    header_crc: int


def segments_of(disk: Disk, directory: Path) -> tuple[list[SegmentInfo], list[Path]]:
    """Returns the live segments in order, and the obsolete files."""
    names = disk.list(directory)
    found = sorted((*parsed, name) for name in names if (parsed := parse_name(name)) is not None)
    unfinished = (name for name in names if name.endswith(".wal.tmp") and name != WITNESS_NAME)
    leftovers = [directory / name for name in unfinished]
    if not found:
        raise WalMissingError(directory)
    segments: list[SegmentInfo] = []
    for sequence, first_index, name in reversed(found):
        path = directory / name
        if segments and segments[0].header.restart:
            leftovers.append(path)
            continue
        if segments and segments[0].header.sequence != sequence + 1:
            raise WalCorruptError(path, 0, f"the next log segment, {sequence + 1}, is missing")
        with closing(disk.open(path)) as file:
            header, crc = decode_header(path, file.read_at(0, HEADER_BYTES))
        if (header.sequence, header.first_index) != (sequence, first_index):
            raise WalCorruptError(path, 0, "the segment header does not match the file name")
        segments.insert(0, SegmentInfo(path, header, crc))
    first = segments[0].header
    for path, header, _ in segments:
        if (header.cluster_id, header.member_id) != (first.cluster_id, first.member_id):
            raise WalCorruptError(path, 0, "the segment belongs to another member or cluster")
    return segments, leftovers


def headers_suffice(segment: SegmentInfo, next_segment: SegmentInfo) -> bool:
    """Returns whether the headers alone give a segment's entry range and a single term for it.

    They do if neither the member's term nor the term of its last entry changed during the segment.
    One leader then appended all of it without overwriting anything. Records without entries are
    irrelevant.
    """
    before, after = segment.header, next_segment.header
    return (
        before.first_index < after.first_index
        and before.previous_term == after.previous_term
        and before.hard_state.term == after.hard_state.term
    )


def first_record(disk: Disk, segment: SegmentInfo) -> RecordMark | None:
    """Returns the mark of a segment's first record, for later reads.

    Returns None if the file does not have its allocated size or does not start with a valid batch.
    """
    path, header, seed = segment
    with closing(disk.open(path)) as file:
        if file.size() != header.size_bytes:
            return None
        head = read_head(file.read_at(HEADER_BYTES, HEAD.size), HEADER_BYTES, seed, at=0)
    if head is None:
        return None
    start = HEADER_BYTES + HEAD.size
    return RecordMark(
        header.first_index, path, seed, start, start + head.length, header.previous_crc
    )
