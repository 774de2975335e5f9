"""Reads what is left of a corrupt WAL, and replaces the WAL with it.

The remains are complete if the end of the log is known (`find_end`), and the readable entries
(`intact_entries`) lead there from a verified state. An entry's index and term identify the whole
log before it, so it does not matter what the corrupt parts contained.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

import msgpack

from kvstore.store.storage.disk import Disk, File, replace_file
from kvstore.store.storage.errors import DiskError, WalCorruptError
from kvstore.store.storage.limits import SECTOR_BYTES
from kvstore.store.storage.wal.format import (
    BATCH_MAGIC,
    HEAD,
    HEADER_BYTES,
    RECORD,
    ZERO_SECTOR,
    RecordKind,
    SegmentHeader,
    build_batch,
    build_record,
    decode_header,
    encode_header,
    padded,
    parse_name,
    read_head,
    segment_name,
)
from kvstore.store.storage.wal.reader import decode_entries
from kvstore.store.storage.wal.scan import Replay, SegmentReader, batch_records
from kvstore.store.storage.wal.segments import SegmentInfo
from kvstore.store.storage.wal.witness import Witness
from raft.types import Entry, HardState

_PAGE_BYTES: Final = 4096


def segment_files(disk: Disk, directory: Path, suffix: str = "") -> list[Path]:
    """Returns the segments in log order, including those whose names have `suffix` appended."""
    names = disk.list(directory)
    return [directory / name for name in names if parse_name(name.removesuffix(suffix))]


def find_end(disk: Disk, directory: Path, witness: Witness) -> Witness | None:
    """Returns the witness advanced to the end of the log, or None if the end is unknown."""
    path = max(segment_files(disk, directory), default=None)
    sequence = _sequence_of(path)
    data = b""
    if path is not None and sequence >= witness.sequence:
        data = _read_file(disk, path)
        with suppress(WalCorruptError):
            return _read_to_end(path, data, witness)
    # The witness may have been restored from an older copy.
    is_last = sequence <= witness.sequence and data.find(BATCH_MAGIC, witness.offset) < 0
    return witness if witness.closed and is_last else None


def _read_to_end(path: Path, data: bytes, witness: Witness) -> Witness:
    header, seed = decode_header(path, data[:HEADER_BYTES])
    start, position = header, HEADER_BYTES
    if header.sequence == witness.sequence:
        position = witness.offset
        start = header._replace(
            previous_crc=witness.chain,
            first_index=witness.last_index + 1,
            previous_term=witness.last_term,
            hard_state=witness.hard_state,
        )
    replay = Replay(start)
    whole = data[: header.size_bytes].ljust(header.size_bytes, b"\0")
    segment = SegmentInfo(path, header, seed)
    reader = SegmentReader(segment, whole, len(data), replay, start.previous_crc, position)
    reader.run()
    reader.torn_tail(witness)
    last_sector = whole[reader.position - SECTOR_BYTES : reader.position]
    if last_sector == ZERO_SECTOR and not witness.closed:
        raise WalCorruptError(path, reader.position, "the same fault may have erased later batches")
    return witness._replace(
        last_index=replay.last[0],
        last_term=replay.last[1],
        repair_term=header.repair_term,
        **replay.hard_state._asdict(),
    )


def intact_entries(disk: Disk, paths: Sequence[Path], after: tuple[int, int]) -> list[Entry]:
    """Returns the readable entries that follow the one at (index, term) without a gap."""
    entries: list[Entry] = []
    start, follows = after[0] + 1, False
    for found in _entry_records(disk, paths):
        if not found:
            follows = False
            continue
        first = found[0]
        kept = first.index - start
        # A gap can hide entries that replaced the last ones, unless the leader is the same.
        same_leader = kept == len(entries) > 0 and entries[-1].term == first.term
        follows = kept <= 0 or same_leader or (follows and kept <= len(entries))
        if follows:
            entries[max(kept, 0) :] = found[max(-kept, 0) :]
    return entries if entries and entries[0].term >= after[1] else []


def committed_entries(disk: Disk, paths: Sequence[Path], entries: list[Entry]) -> list[Entry]:
    """Returns those of `intact_entries` that no entry in an unreadable part can have replaced."""
    terms: dict[int, int] = {}
    committed: set[tuple[int, int]] = set()
    for found in _entry_records(
        disk, paths, lambda index: committed.add((index, terms.get(index, 0)))
    ):
        if not found:
            terms.clear()
        terms.update((entry.index, entry.term) for entry in found)
    counts = (n for n, entry in enumerate(entries, 1) if (entry.index, entry.term) in committed)
    return entries[: max(counts, default=0)]


def readable_headers(disk: Disk, paths: Sequence[Path]) -> Iterator[SegmentHeader]:
    """Yields the intact headers of these segments."""
    for path in paths:
        with closing(disk.open(path)) as file, suppress(WalCorruptError):
            yield decode_header(path, _read_range(file, 0, HEADER_BYTES))[0]


def highest_term(disk: Disk, paths: Sequence[Path]) -> int:
    """Returns the highest term of any readable header or entry."""
    terms = {header.hard_state.term for header in readable_headers(disk, paths)}
    terms.update(found[-1].term for found in _entry_records(disk, paths) if found)
    return max(terms, default=0)


def _entry_records(
    disk: Disk, paths: Sequence[Path], on_commit: Callable[[int], None] = lambda _index: None
) -> Iterator[list[Entry]]:
    """Yields the entries of each intact record, and an empty list where records are missing.

    `on_commit` receives the commit index in a batch, after the batch's entries.
    """
    chain = 0
    for path in paths:
        data = _read_file(disk, path)
        try:
            header, seed = decode_header(path, data[:HEADER_BYTES])
        except WalCorruptError:
            continue
        if header.restart or header.previous_crc != chain:
            yield []
        chain, position = header.previous_crc, HEADER_BYTES
        while (position := data.find(BATCH_MAGIC, position)) >= 0:
            head = read_head(data, position, seed)
            if head is None:
                position += 1
                continue
            records = batch_records(SegmentInfo(path, header, seed), data, position, head, chain)
            if records is None:
                yield []
            commit = 0
            for kind, last, mark, end in records or ():
                payload = data[mark.at + RECORD.size : end]
                if kind == RecordKind.ENTRIES:
                    yield decode_entries(mark, last, payload)
                elif kind == RecordKind.HARD_STATE:
                    commit = HardState(*msgpack.unpackb(payload)).commit
            on_commit(commit)
            chain = head.crc
            position += padded(HEAD.size + head.length)


def _read_file(disk: Disk, path: Path) -> bytes:
    """Returns a file's contents, with invalid bytes in place of the pages that cannot be read."""
    with closing(disk.open(path)) as file:
        return _read_range(file, 0, file.size())


def _read_range(file: File, start: int, stop: int) -> bytes:
    try:
        return file.read_at(start, stop - start)
    except DiskError as error:
        if not error.is_unreadable:
            raise
        if stop - start <= _PAGE_BYTES:
            return b"\xff" * (stop - start)
    middle = start + max((stop - start) // _PAGE_BYTES // 2, 1) * _PAGE_BYTES
    return _read_range(file, start, middle) + _read_range(file, middle, stop)


def write_replacement(
    disk: Disk,
    directory: Path,
    witness: Witness,
    *,
    base: tuple[int, int],
    entries: Sequence[Entry],
    hard_state: HardState,
    repair_term: int,
    segment_bytes: int,
) -> None:
    """Atomically creates a segment that has `entries` and supersedes all others."""
    records, chain = [], 0
    for entry in entries:
        payload = msgpack.packb([entry])
        record, chain = build_record(chain, RecordKind.ENTRIES, entry.index, entry.index, payload)
        records.append(record)
    content = b"".join(records)
    newest = _sequence_of(max(segment_files(disk, directory), default=None))
    header = SegmentHeader(
        cluster_id=witness.cluster_id,
        member_id=witness.member_id,
        sequence=max(witness.sequence, newest) + 1,
        size_bytes=max(segment_bytes, HEADER_BYTES + padded(HEAD.size + len(content))),
        previous_crc=0,
        first_index=base[0] + 1,
        previous_term=base[1],
        hard_state=hard_state,
        restart=True,
        repair_term=repair_term,
    )
    path = directory / segment_name(header.sequence, header.first_index)
    sector = encode_header(header)
    seed = decode_header(path, sector)[1]
    batch = build_batch(content, crc=chain, seed=seed, position=HEADER_BYTES, synced=HEADER_BYTES)
    replace_file(disk, path, sector + batch, header.size_bytes)
    disk.sync_dir(directory)


def _sequence_of(path: Path | None) -> int:
    parsed = parse_name(path.name) if path else None
    return parsed[0] if parsed else 0
