"""Tests of snapshot files: round trips, corruption in any byte and crashes at any point."""

from __future__ import annotations

import random
import weakref
from pathlib import Path

import pytest

from kvstore.base import faults
from kvstore.store.storage.disk import File, OsDisk
from kvstore.store.storage.errors import CopyCanceledError, DiskError, SnapshotCorruptError
from kvstore.store.storage.limits import THROTTLED_WRITE_BYTES
from kvstore.store.storage.lmdb.store import LmdbStore
from kvstore.store.storage.snapshot import (
    FrameDecoder,
    SnapshotHeader,
    SnapshotWriter,
    extract_to,
    image,
    image_reader,
    prune,
    quick_check,
    raw_chunks,
    remove_unfinished,
    snapshots,
    verify,
    write_snapshot,
)
from kvstore.store.storage.snapshot_receiver import SnapshotReceiver
from kvstore.store.storage.store import EngineInfo, ReadTxn, TableSpec
from raft.types import ConfState
from tests.support.memory_store import MemoryStore
from tests.unit.store.storage.fake_disk import Crashed, FakeDisk

DIRECTORY = Path("/snap")
TABLES = (TableSpec("meta"), TableSpec("keys", long_keys=True))
ENGINE = EngineInfo("memory", "1", 0)


def header(index: int, term: int = 3) -> SnapshotHeader:
    return SnapshotHeader(index, term, ConfState((1, 2, 3), (4,)), 0xC1, ENGINE)


def make(disk: FakeDisk, index: int, body: bytes = b"body") -> Path:
    with SnapshotWriter(disk, DIRECTORY, header(index)) as writer:
        writer.write(body)
        return writer.finish()


@pytest.fixture
def disk() -> FakeDisk:
    return FakeDisk()


def test_snapshot_round_trips(disk: FakeDisk) -> None:
    chunks = [random.Random(7).randbytes(size) for size in (0, 1, 3_000_000, 5, 1024**2)]
    with SnapshotWriter(disk, DIRECTORY, header(9)) as writer:
        for chunk in chunks:
            writer.write(chunk)
        path = writer.finish()
    assert path.name == "snap-0000000000000009-0000000000000003.kvs"
    assert verify(disk, path) == header(9)
    assert b"".join(image(disk, path)) == b"".join(chunks)
    assert extract_to(disk, path, Path("/snap/out")) == header(9)
    assert bytes(disk.content(Path("/snap/out"))) == b"".join(chunks)


@pytest.mark.parametrize("chunks", [(), (b"abc", b"d", b"efghi")])
def test_image_is_readable_at_any_offset(disk: FakeDisk, chunks: tuple[bytes, ...]) -> None:
    with SnapshotWriter(disk, DIRECTORY, header(1)) as writer:
        for chunk in chunks:
            writer.write(chunk)
        read = image_reader(disk.open(writer.finish()))
    for offset in range(12):
        for size in range(12):
            assert read(offset, size) == b"".join(chunks)[offset : offset + size]
    reference = weakref.ref(read)
    del read
    assert reference() is None, "the reader is in a reference cycle"


def test_empty_image_is_valid(disk: FakeDisk) -> None:
    with SnapshotWriter(disk, DIRECTORY, header(1)) as writer:
        path = writer.finish()
    assert list(image(disk, path)) == []


def test_every_flipped_bit_is_detected(disk: FakeDisk) -> None:
    path = make(disk, 5, b"image " * 20)
    content = disk.content(path)
    for bit in range(len(content) * 8):
        content[bit // 8] ^= 1 << bit % 8
        with pytest.raises(SnapshotCorruptError, match="sets the file aside"):
            verify(disk, path)
        with pytest.raises(SnapshotCorruptError):
            extract_to(disk, path, Path("/snap/out"))
        assert not disk.exists(Path("/snap/out"))
        content[bit // 8] ^= 1 << bit % 8
    assert verify(disk, path) == header(5)


def test_every_truncation_and_appended_byte_is_detected(disk: FakeDisk) -> None:
    path = make(disk, 5, b"image " * 20)
    size = len(disk.content(path))
    quick_check(disk, path)
    disk.resize(path, size + 1)
    for look in (quick_check, verify):
        with pytest.raises(SnapshotCorruptError):
            look(disk, path)
    for left in range(size - 1, -1, -1):
        disk.resize(path, left)
        for look in (quick_check, verify):
            with pytest.raises(SnapshotCorruptError):
                look(disk, path)


def decode(content: bytes, piece_bytes: int) -> list[bytes]:
    decoder, payloads = FrameDecoder(DIRECTORY), []
    for start in range(0, len(content), piece_bytes):
        payloads += map(b"".join, decoder.feed(content[start : start + piece_bytes]))
    decoder.finish()
    return payloads


@pytest.mark.parametrize("piece_bytes", [1, 7, 1000])
def test_pieces_of_any_size_are_decoded_and_verified(disk: FakeDisk, piece_bytes: int) -> None:
    content = bytes(disk.content(make(disk, 5, b"image " * 5)))
    assert decode(content, piece_bytes)[1:] == [b"image " * 5]
    for at in range(len(content)):
        flipped = content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :]
        for corrupt in (flipped, content[:at], content + content[: at + 1]):
            with pytest.raises(SnapshotCorruptError):
                decode(corrupt, piece_bytes)


def test_prune_does_not_count_snapshots_that_are_ahead_of_the_state(disk: FakeDisk) -> None:
    paths = [make(disk, index) for index in (5, 10, 16, 100, 200)]
    assert prune(disk, DIRECTORY, keep=2, newest=paths[2]) == [paths[0]]
    assert snapshots(disk, DIRECTORY) == paths[:0:-1]


def test_prune_keeps_the_newest(disk: FakeDisk) -> None:
    paths = [make(disk, index) for index in (5, 10, 200, 16)]
    assert prune(disk, DIRECTORY, keep=2) == [paths[1], paths[0]]
    assert snapshots(disk, DIRECTORY) == [paths[2], paths[3]]
    assert prune(disk, DIRECTORY, keep=2) == []


def test_an_abandoned_snapshot_leaves_no_file(disk: FakeDisk) -> None:
    with pytest.raises(RuntimeError), SnapshotWriter(disk, DIRECTORY, header(5)) as writer:  # noqa: PT012
        writer.write(b"x")
        raise RuntimeError
    assert disk.list(DIRECTORY) == []


@pytest.mark.parametrize("point", ["after_sync", "read_back"])
def test_failure_while_publishing_leaves_no_file(disk: FakeDisk, point: str) -> None:
    """Retries are immediate, so leftover files would soon fill the disk."""
    faults.arm(faults.parse(f"snapshot.{point}=eio"))
    try:
        with pytest.raises(DiskError):
            make(disk, 5)
    finally:
        faults.install(None)
    assert disk.list(DIRECTORY) == []


def test_extraction_on_full_disk_leaves_no_file(disk: FakeDisk) -> None:
    """The partial file would hold the last free space after the process exits."""
    path = make(disk, 5)
    faults.arm(faults.parse("rebuild.piece=enospc"))
    try:
        with pytest.raises(DiskError):
            extract_to(disk, path, DIRECTORY / "out")
    finally:
        faults.install(None)
    assert disk.list(DIRECTORY) == [path.name]


def test_received_file_is_identical_to_sent_file(disk: FakeDisk) -> None:
    path = make(disk, 5, b"image" * 100)
    there = Path("/there")
    with SnapshotReceiver(disk, there, there / "store", index=5, term=3) as receiver:
        for chunk in raw_chunks(disk, path, 64):
            receiver.write([chunk])
            receiver.extract([chunk])
        receiver.sync()
        received, found = receiver.finish()
    assert found == header(5)
    assert disk.content(received) == disk.content(path)
    assert disk.content(there / "store") == b"image" * 100


def test_corrupt_or_unexpected_snapshot_is_not_accepted(disk: FakeDisk) -> None:
    raw = bytearray(disk.content(make(disk, 5)))
    there = Path("/there")
    with SnapshotReceiver(disk, there, there / "store", index=6, term=3) as receiver:
        receiver.write([bytes(raw)])
        receiver.extract([bytes(raw)])
        receiver.sync()
        with pytest.raises(SnapshotCorruptError, match="entry 5 and term 3"):
            receiver.finish()
    raw[-1] ^= 1
    with SnapshotReceiver(disk, there, there / "store", index=5, term=3) as receiver:
        receiver.write([bytes(raw)])
        with pytest.raises(SnapshotCorruptError):
            receiver.extract([bytes(raw)])
        receiver.sync()
        with pytest.raises(SnapshotCorruptError):
            receiver.finish()
    assert disk.list(there) == []


def test_crash_at_any_operation_leaves_old_or_new_snapshot() -> None:
    seen = set()
    for crash_after in range(30):
        for seed in range(8):
            disk = FakeDisk()
            make(disk, 5)
            disk.crash_at = disk.steps + crash_after
            try:
                make(disk, 9)
            except Crashed:
                disk.crash(random.Random(seed).randrange)
                indexes = [verify(disk, path).index for path in snapshots(disk, DIRECTORY)]
                assert indexes in ([5], [9, 5])
                seen.add(indexes[0])
                remove_unfinished(disk, DIRECTORY)
                assert all(name.endswith(".kvs") for name in disk.list(DIRECTORY))
            else:
                assert crash_after > 4
                assert seen == {5, 9}
                return
    raise AssertionError("the snapshot never completed")


def test_disk_failure_at_any_step_is_reported() -> None:
    body = bytes(2 * THROTTLED_WRITE_BYTES)
    healthy = FakeDisk()
    make(healthy, 5, body)
    for step in range(healthy.steps):
        disk = FakeDisk()
        disk.fail_at = step
        with pytest.raises(DiskError):
            make(disk, 5, body)
        disk.fail_at = -1
        assert not snapshots(disk, DIRECTORY) or step == healthy.steps - 1
    assert healthy.steps >= 8


def describe(txn: ReadTxn) -> SnapshotHeader:
    applied = txn.get("meta", b"applied")
    assert applied is not None
    return header(int(applied))


def test_lmdb_store_round_trips_through_snapshot(tmp_path: Path) -> None:
    disk = OsDisk()
    store = LmdbStore(tmp_path / "a.mdb", TABLES, map_bytes=64 * 1024**2)
    records = {b"key%05d" % number: b"v" * (number % 300) for number in range(20_000)}
    records[b"l" * 5000] = b"long"
    txn = store.write()
    txn.put("meta", b"applied", b"77")
    txn.put_many("keys", records.items())
    txn.commit()
    path = write_snapshot(disk, tmp_path / "snap", store, describe)
    store.close()
    assert verify(disk, path).index == 77
    extract_to(disk, path, tmp_path / "b.mdb")
    copy = LmdbStore(tmp_path / "b.mdb", TABLES, map_bytes=64 * 1024**2)
    view = copy.read()
    assert dict(view.scan("keys")) == records
    view.close()
    copy.close()


def test_the_view_is_closed_before_the_file_is_read_back(
    disk: FakeDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = MemoryStore(TABLES)
    txn = store.write()
    txn.put("meta", b"applied", b"7")
    txn.commit()
    views: list[ReadTxn] = []
    read_back: list[Path] = []
    open_file = disk.open

    def describe_and_remember(txn: ReadTxn) -> SnapshotHeader:
        views.append(txn)
        return describe(txn)

    def open_after_the_view(path: Path, *, writable: bool = False) -> File:
        with pytest.raises(AssertionError, match="has ended"):
            views[0].get("meta", b"applied")
        read_back.append(path)
        return open_file(path, writable=writable)

    monkeypatch.setattr(disk, "open", open_after_the_view)
    write_snapshot(disk, DIRECTORY, store, describe_and_remember)
    assert len(read_back) == 1


def test_a_stopped_snapshot_leaves_no_file(disk: FakeDisk) -> None:
    store = MemoryStore(TABLES)
    txn = store.write()
    txn.put("meta", b"applied", b"7")
    txn.commit()
    with pytest.raises(CopyCanceledError):
        write_snapshot(disk, DIRECTORY, store, describe, stop=lambda: True)
    assert disk.list(DIRECTORY) == []
