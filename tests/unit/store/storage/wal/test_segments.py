"""Tests that opening a long WAL skips applied segments without changing the result."""

from __future__ import annotations

import random
import sys

import pytest

from kvstore.store.storage.errors import WalCorruptError
from kvstore.store.storage.wal.format import parse_name
from kvstore.store.storage.wal.log import SizeMarks, Wal
from kvstore.store.storage.wal.scan import scan_log
from raft.types import Entry, HardState
from tests.support.sizes import seeds
from tests.unit.store.storage.fake_disk import FakeDisk
from tests.unit.store.storage.wal.kit import DIRECTORY, IDENTITY, entries, segment_names, write

SEGMENT = 4096


def long_log(disk: FakeDisk, last: int) -> None:
    """Writes a single-term log with about four entries per segment."""
    wal = Wal.create(disk, DIRECTORY, IDENTITY, segment_bytes=SEGMENT)
    for index in range(1, last + 1):
        write(wal, entries(index, index, size_bytes=900), HardState(1, 1, index - 1))
    wal.close()


@pytest.mark.parametrize("seed", seeds(4, 12))
def test_recovered_log_is_same_for_any_settled_index(seed: int) -> None:
    """Covers term changes, overwritten entries and released segments."""
    rng = random.Random(seed)
    disk = FakeDisk()
    wal = Wal.create(disk, DIRECTORY, IDENTITY, segment_bytes=SEGMENT)
    model: list[Entry] = []
    committed, term = 0, 2
    for _ in range(150):
        if rng.random() < 0.05:
            # A new leader: its term is persisted first, and its replacement entries come later.
            # Their term may be older than our last entry's, but is never one that we have seen.
            before, term = term, term + 2
            write(wal, [], HardState(term, 1, committed))
            if len(model) > committed and rng.random() < 0.7:
                first = rng.randint(committed + 1, len(model))
                fits_behind = first == 1 or model[first - 2].term < before
                theirs = before - 1 if fits_behind and rng.random() < 0.7 else term
                model[first - 1 :] = entries(first, first + rng.randrange(3), theirs)
                write(wal, model[first - 1 :])
        first = len(model) + 1
        new = entries(first, first + rng.randrange(4), term, size_bytes=rng.choice((2, 700)))
        model += new
        write(wal, new, HardState(term, 1, committed))
        committed = rng.randint(committed, len(model))
    wal.close()
    settled = rng.randint(0, committed)
    wal, recovered = Wal.open(disk, DIRECTORY, keep_after=0, settled=settled, segment_bytes=SEGMENT)
    assert recovered.last == (len(model), model[-1].term)
    assert recovered.hard_state.term == term
    assert [recovered.term_at(each.index) for each in model] == [each.term for each in model]
    for _ in range(20):
        begin = rng.randint(1, len(model))
        end = rng.randint(begin, len(model))
        assert wal.reader.read(begin, end, 10**9) == model[begin - 1 : end]
    more = entries(len(model) + 1, len(model) + 9, term, size_bytes=900)
    write(wal, more)
    wal.close()
    wal, recovered = Wal.open(disk, DIRECTORY, keep_after=0, segment_bytes=SEGMENT)
    assert recovered.entries == model + more


def test_segment_with_entry_overwritten_by_older_term_is_not_skipped() -> None:
    """The leader of term 4 appends an entry, and its successor replaces it with term 2 entries."""
    disk = FakeDisk()
    wal = Wal.create(disk, DIRECTORY, IDENTITY, segment_bytes=SEGMENT)
    model = entries(1, 60, term=2, size_bytes=300)
    for index in range(30):
        write(wal, model[index : index + 1], HardState(2, 1, index))
    write(wal, entries(31, 31, term=4), HardState(4, 1, 30))
    for index in range(30, 60):
        write(wal, model[index : index + 1], HardState(6, 1, index))
    wal.close()
    wal, recovered = Wal.open(disk, DIRECTORY, keep_after=0, settled=59, segment_bytes=SEGMENT)
    assert recovered.bytes_read < len(segment_names(disk)) * SEGMENT
    assert wal.reader.read(31, 60, 10**9) == model[30:]
    assert recovered.entries == model


def test_bytes_read_at_startup_do_not_grow_with_log() -> None:
    read = []
    for last in (40, 400):
        disk = FakeDisk()
        long_log(disk, last)
        wal, recovered = Wal.open(
            disk, DIRECTORY, keep_after=0, settled=last - 1, segment_bytes=SEGMENT
        )
        wal.close()
        read.append(recovered.bytes_read)
    assert read[1] <= 2 * SEGMENT
    assert read[1] <= read[0]


@pytest.mark.parametrize("settled", [0, 10, 36, 39, 40])
def test_earlier_scan_is_reused_only_if_it_skipped_nothing_needed(settled: int) -> None:
    disk = FakeDisk()
    long_log(disk, 40)
    earlier = scan_log(disk, DIRECTORY, keep_after=0, settled=sys.maxsize)
    options = {"keep_after": 5, "applied": settled, "settled": settled}
    scan, new = (scan_log(disk, DIRECTORY, **options, earlier=each) for each in (earlier, None))
    assert (scan.base, scan.entries, scan.bytes_read) == (new.base, new.entries, new.bytes_read)
    assert (scan.reader is earlier.reader) == (settled >= 39)
    with pytest.raises(WalCorruptError, match="has applied entry 41"):
        scan_log(disk, DIRECTORY, keep_after=0, applied=41, settled=41, earlier=earlier)


def test_corruption_in_skipped_segment_is_detected_on_read() -> None:
    disk = FakeDisk()
    long_log(disk, 40)
    name = segment_names(disk)[3]
    parsed = parse_name(name)
    assert parsed is not None
    disk.content(DIRECTORY / name)[700] ^= 4
    with pytest.raises(WalCorruptError):
        Wal.open(disk, DIRECTORY, keep_after=0, segment_bytes=SEGMENT)
    wal, recovered = Wal.open(disk, DIRECTORY, keep_after=0, settled=39, segment_bytes=SEGMENT)
    assert recovered.last == (40, 1)
    with pytest.raises(WalCorruptError):
        wal.reader.read(parsed[1], 40, 10**9)


def test_missing_or_truncated_segment_is_detected_at_open() -> None:
    disk = FakeDisk()
    long_log(disk, 40)
    content = disk.content(DIRECTORY / segment_names(disk)[3])
    del content[1000:]
    with pytest.raises(WalCorruptError):
        Wal.open(disk, DIRECTORY, keep_after=0, settled=39, segment_bytes=SEGMENT)
    disk.unlink(DIRECTORY / segment_names(disk)[3])
    with pytest.raises(WalCorruptError):
        Wal.open(disk, DIRECTORY, keep_after=0, settled=39, segment_bytes=SEGMENT)


def test_size_since_entry_is_accurate_for_very_long_logs() -> None:
    """Half of a store over 2 GB corresponds to more than a gigabyte of log."""
    marks = SizeMarks()
    for index in range(1, 200_001):
        marks.add(index, 100_000)
    assert marks.since(100_000) == pytest.approx(100_000 * 100_000, rel=0.002)
    assert marks.since(199_000) == pytest.approx(1_000 * 100_000, rel=0.2)


def test_size_since_entry_includes_skipped_segments() -> None:
    disk = FakeDisk()
    long_log(disk, 400)
    sizes = []
    for settled in (0, 399):
        wal, _ = Wal.open(disk, DIRECTORY, keep_after=0, settled=settled, segment_bytes=SEGMENT)
        sizes.append(wal.size_bytes_since(100))
        wal.close()
    assert sizes[0] <= sizes[1] <= 2 * sizes[0]
