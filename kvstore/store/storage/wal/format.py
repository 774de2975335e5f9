"""The on-disk format of the WAL: segment headers, batches and records.

A segment is a fixed-size file whose unwritten part is zeros:

    header   512 bytes: magic, length, CRC, msgpack array (see SegmentHeader), zeros
    batch    sector-aligned (512 bytes): head, records, zero padding to the next sector
    batch …

    head     magic, length of the records, zero sectors, own offset, offset known to be
             synced before this batch, CRC of the records, CRC of the head
    record   length, kind, index range (first and last entry), payload (msgpack), CRC

All CRCs are CRC-32C. Each record's CRC is chained to the previous record's, across batches and
segments, and the records CRC in a batch head equals that of its last record. The CRC of a head is
seeded with that of the segment header, so a batch from another segment or member is never accepted.

Sectors distinguish a torn write from corruption. A disk writes each sector atomically and a new
segment is all zeros, so a batch interrupted by a crash contains at least one all-zero sector.
Values can contain zeros too. `zero sectors` is the number of sectors that were written as zeros, so
that corruption in such a batch is not confused with a torn write.
"""

from __future__ import annotations

import re
import struct
from pathlib import Path
from typing import Any, Final, NamedTuple

import google_crc32c
import msgpack

from kvstore.store.storage.errors import OTHER_VERSION, WalCorruptError
from kvstore.store.storage.limits import RECORD_BYTES_MAX, SECTOR_BYTES, SEGMENT_BYTES
from raft.types import HardState

FORMAT: Final = 1
_REPAIR_FORMAT: Final = 2
"""The format of a header with a repair term. Version 1.0 rejects it, because it would vote."""
HEADER_BYTES: Final = SECTOR_BYTES
HEADER_MAGIC: Final = b"KVSWAL\r\n"
"""The magic number ends with CRLF to detect a copy made in text mode."""
_HEADER: Final = struct.Struct(">8sII")

BATCH_MAGIC: Final = b"KVSB"
HEAD: Final = struct.Struct(">4sIIQQII")
RECORD: Final = struct.Struct(">IBQQ")
RECORD_OVERHEAD_BYTES: Final = RECORD.size + 4
ZERO_SECTOR: Final = bytes(SECTOR_BYTES)
_SEGMENT_BYTES_MAX: Final = RECORD_BYTES_MAX + SEGMENT_BYTES
"""The maximum segment size: the default size plus one batch of maximum length."""

_NAME: Final = re.compile(r"([0-9a-f]{16})-([0-9a-f]{16})\.wal")
_extend: Final = google_crc32c.extend


class RecordKind:
    """The record types and their payloads."""

    HARD_STATE: Final = 1
    """[term, vote, commit]"""
    ENTRIES: Final = 2
    """[[index, term, kind, data], …] with consecutive indexes."""


class SegmentHeader(NamedTuple):
    """A segment's header: the member that owns it and the state of the log before it."""

    cluster_id: int
    member_id: int
    sequence: int
    """The previous segment's sequence number plus one."""
    size_bytes: int
    previous_crc: int
    """The chained CRC of the preceding record."""
    first_index: int
    """The index of the preceding entry plus one."""
    previous_term: int
    """The term of the preceding entry."""
    hard_state: HardState
    restart: bool
    """Whether the log restarts here. All earlier segments are superseded by a snapshot."""
    repair_term: int = 0
    """The log replaces a lost one, and is incomplete until it has an entry of this term."""


class BatchHead(NamedTuple):
    """A batch head whose own CRC has been verified."""

    length: int
    zero_sectors: int
    synced: int
    crc: int


def segment_name(sequence: int, first_index: int) -> str:
    """Returns a segment's file name. Names sort in log order."""
    return f"{sequence:016x}-{first_index:016x}.wal"


def parse_name(name: str) -> tuple[int, int] | None:
    """Returns (sequence, first index) for a segment file name, or None for any other name."""
    match = _NAME.fullmatch(name)
    return (int(match[1], 16), int(match[2], 16)) if match else None


def padded(size_bytes: int) -> int:
    """Rounds `size_bytes` up to whole sectors."""
    return -(-size_bytes // SECTOR_BYTES) * SECTOR_BYTES


def encode_header(header: SegmentHeader) -> bytes:
    """Encodes the first sector of a segment."""
    fields = [_REPAIR_FORMAT, *header] if header.repair_term else [FORMAT, *header][:-1]
    body: bytes = msgpack.packb(fields)
    start = HEADER_MAGIC + len(body).to_bytes(4, "big")
    sector = _HEADER.pack(HEADER_MAGIC, len(body), google_crc32c.value(start + body)) + body
    assert len(sector) <= HEADER_BYTES
    return sector.ljust(HEADER_BYTES, b"\0")


def decode_header(path: Path, sector: bytes) -> tuple[SegmentHeader, int]:
    """Decodes a segment's first sector. Returns the header and its CRC, which seeds batch heads.

    Raises WalCorruptError for anything that `encode_header` could not have produced.
    """
    if len(sector) < HEADER_BYTES:
        raise WalCorruptError(path, len(sector), "the file ends inside the segment header")
    magic, length, crc = _HEADER.unpack_from(sector)
    end = _HEADER.size + length
    if magic != HEADER_MAGIC or end > HEADER_BYTES:
        raise WalCorruptError(path, 0, "not a WAL segment header")
    body = sector[_HEADER.size : end]
    if google_crc32c.value(sector[:12] + body) != crc or sector[end:].strip(b"\0"):
        raise WalCorruptError(path, 0, "segment header checksum mismatch")
    try:
        version, *fields = msgpack.unpackb(body)
        if version in (FORMAT, _REPAIR_FORMAT):
            return _header_of([*fields, 0] if version == FORMAT else fields), crc
    except (ValueError, TypeError) as error:
        raise WalCorruptError(path, 0, f"cannot decode the segment header: {error}") from None
    found_version = version if type(version) is int else "?"
    raise WalCorruptError(
        path,
        0,
        f"the segment has format {found_version}, but this version reads formats 1 and 2",
        OTHER_VERSION,
    )


def _header_of(fields: list[Any]) -> SegmentHeader:
    """Builds a header from decoded fields. Raises ValueError or TypeError if they are invalid."""
    *numbers, hard_state, restart, repair_term = fields
    header = SegmentHeader._make((*numbers, HardState(*hard_state), restart, repair_term))
    if any(type(each) is not int or each < 0 for each in (*numbers, *hard_state, repair_term)):
        raise ValueError("a field is not a non-negative integer")
    if type(restart) is not bool or not HEADER_BYTES <= header.size_bytes <= _SEGMENT_BYTES_MAX:
        raise ValueError(
            f"invalid segment size of {header.size_bytes} bytes, or invalid restart flag"
        )
    return header


def build_record(chain: int, kind: int, first: int, last: int, payload: bytes) -> tuple[bytes, int]:
    """Encodes a record. Returns it and the new chained CRC."""
    head = RECORD.pack(len(payload), kind, first, last)
    chain = _extend(_extend(chain, head), payload)
    return b"".join((head, payload, chain.to_bytes(4, "big"))), chain


def build_batch(records: bytes, *, crc: int, seed: int, position: int, synced: int) -> bytes:
    """Encodes the batch to write at `position`: head, records and padding."""
    length = len(records)
    assert length <= RECORD_BYTES_MAX
    zero_sectors = count_zero_sectors(records, HEAD.size)
    head = HEAD.pack(BATCH_MAGIC, length, zero_sectors, position, synced, crc, 0)[:-4]
    head += _extend(seed, head).to_bytes(4, "big")
    return b"".join((head, records, bytes(padded(HEAD.size + length) - HEAD.size - length)))


def count_zero_sectors(data: bytes, offset: int = 0) -> int:
    """Counts the all-zero sectors in `data`, which starts `offset` bytes into a sector.

    A leading partial sector is skipped, and a trailing one is treated as zero-padded.
    """
    start = -offset % SECTOR_BYTES
    # Only the sectors that begin with a zero need a closer look.
    first_bytes = data[start::SECTOR_BYTES]
    count = 0
    sector = first_bytes.find(0)
    while sector >= 0:
        at = start + sector * SECTOR_BYTES
        if ZERO_SECTOR.startswith(data[at : at + SECTOR_BYTES]):
            count += 1
        sector = first_bytes.find(0, sector + 1)
    return count


def read_head(data: bytes, position: int, seed: int, at: int = -1) -> BatchHead | None:
    """Returns the batch head at `position`, or None if it is invalid or belongs elsewhere.

    `data` is the whole segment, or a slice of it that has the head at offset `at`.
    """
    begin = position if at < 0 else at
    head = data[begin : begin + HEAD.size]
    if len(head) < HEAD.size:
        return None
    magic, length, zero_sectors, own_offset, synced, crc, head_crc = HEAD.unpack(head)
    if magic != BATCH_MAGIC or own_offset != position or head_crc != _extend(seed, head[:-4]):
        return None
    return BatchHead(length, zero_sectors, synced, crc)
