"""Tests of reading entries from a WAL while it is being written."""

from __future__ import annotations

import random
from pathlib import Path

import msgpack
import pytest

from kvstore.store.storage.disk import File, OsDisk
from kvstore.store.storage.errors import WalCorruptError
from kvstore.store.storage.wal.format import parse_name
from kvstore.store.storage.wal.index import RecordMark
from kvstore.store.storage.wal.log import Wal
from kvstore.store.storage.wal.reader import decode_entries
from raft.types import Entry
from tests.support.sizes import seeds
from tests.unit.store.storage.fake_disk import FakeDisk
from tests.unit.store.storage.wal.kit import DIRECTORY, IDENTITY, entries, write


@pytest.mark.parametrize("seed", seeds(2, 20))
def test_any_range_matches_model(seed: int) -> None:
    """Covers overwrites, segments and large and small records, before and after reopening."""
    rng = random.Random(seed)
    disk = FakeDisk()
    wal = Wal.create(disk, DIRECTORY, IDENTITY, segment_bytes=64 * 1024)
    model: list[Entry] = []
    for term in range(1, 40):
        first = max(1, len(model) + 1 - rng.choice((0, 0, 0, 3)))
        size = rng.choice((2, 200, 30_000))
        new = entries(first, first + rng.randrange(6), term, size_bytes=size)
        model[first - 1 :] = new
        write(wal, new)
        if rng.random() < 0.1:
            wal.close()
            wal, recovered = Wal.open(disk, DIRECTORY, keep_after=0, segment_bytes=64 * 1024)
            assert recovered.entries == model
            assert [recovered.term_at(e.index) for e in model] == [e.term for e in model]
        begin = rng.randint(1, len(model))
        end = rng.randint(begin, len(model))
        assert wal.reader.read(begin, end, 10**9) == model[begin - 1 : end]
        some = wal.reader.read(begin, end, 1)
        assert some
        assert some == model[begin - 1 : begin - 1 + len(some)]


def test_released_entries_are_unavailable_and_later_ones_remain() -> None:
    disk = FakeDisk()
    wal = Wal.create(disk, DIRECTORY, IDENTITY, segment_bytes=4096)
    for index in range(1, 31):
        write(wal, entries(index, index, size_bytes=900))
    wal.release(15)
    parsed = parse_name(disk.list(DIRECTORY)[0])
    assert parsed is not None
    first = parsed[1]
    assert 1 < first <= 16
    assert wal.reader.read(first - 1, 30, 10**9) == []
    assert wal.reader.read(first, 30, 10**9) == entries(first, 30, size_bytes=900)


def test_release_during_read_is_not_reported_as_corruption(tmp_path: Path) -> None:
    """A released file keeps its content while a reader has it open."""

    class Busy(OsDisk):
        wal: Wal | None = None

        def open(self, path: Path, *, writable: bool = False) -> File:
            file = super().open(path, writable=writable)
            if self.wal is not None:
                wal, self.wal = self.wal, None
                for free_space in wal.release(8):
                    free_space()
            return file

    disk, size = Busy(), 1024**2
    wal = Wal.create(disk, tmp_path, IDENTITY, segment_bytes=4 * size)
    model = entries(1, 12, size_bytes=size)
    for entry in model:
        write(wal, [entry])
    wal.close()
    # For segments skipped at startup, the index has only their first record.
    wal, _ = Wal.open(disk, tmp_path, keep_after=0, settled=12, segment_bytes=4 * size)
    disk.wal = wal
    assert wal.reader.read(6, 12, 10**9) == model[5:]
    assert wal.reader.read(9, 12, 10**9) == model[8:]


@pytest.mark.integration
def test_large_batch_is_read_back_in_chunks() -> None:
    disk = FakeDisk()
    wal = Wal.create(disk, DIRECTORY, IDENTITY)
    write(wal, entries(1, 60, size_bytes=100_000))
    some = wal.reader.read(25, 60, 1)
    assert some[0].index == 25
    assert len(some) <= 10


def test_record_with_wrong_or_huge_index_range_is_rejected() -> None:
    record = RecordMark(1, DIRECTORY, 0, 512, 600, 0)
    payload = msgpack.packb(entries(1, 3))
    assert decode_entries(record, 3, payload) == entries(1, 3)
    for last in (2, 4, 2**53):
        with pytest.raises(WalCorruptError, match="do not match its index range"):
            decode_entries(record, last, payload)


def test_corrupt_entries_are_never_returned() -> None:
    disk = FakeDisk()
    wal = Wal.create(disk, DIRECTORY, IDENTITY, segment_bytes=64 * 1024)
    for index in range(1, 9):
        write(wal, entries(index, index, size_bytes=900))
    content = disk.content(DIRECTORY / disk.list(DIRECTORY)[0])
    for at in range(512, 8 * 1024, 97):
        content[at] ^= 4
        try:
            found = wal.reader.read(1, 8, 10**9)
        except WalCorruptError:
            pass
        else:
            assert found == entries(1, 8, size_bytes=900), "padding"
        content[at] ^= 4
