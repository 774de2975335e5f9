"""Tests of extracting a native snapshot from a backup or from a copy of a member's file."""

import hashlib
from pathlib import Path

import pytest

from kvstore.store.storage.backup import unwrap
from kvstore.store.storage.errors import SnapshotCorruptError
from kvstore.store.storage.snapshot import SnapshotHeader, SnapshotWriter
from kvstore.store.storage.store import EngineInfo
from raft.types import ConfState
from tests.unit.store.storage.fake_disk import FakeDisk, FakeFile

HEADER = SnapshotHeader(9, 3, ConfState((1,), ()), 0xC1, EngineInfo("memory", "1", 0))
DIRECTORY, BACKUP = Path("/snap"), Path("/snap/backup")


def snapshot(image_bytes):
    disk = FakeDisk()
    with SnapshotWriter(disk, DIRECTORY, HEADER) as writer:
        writer.write(b"x" * image_bytes)
        return bytes(disk.content(writer.finish()))


def wrapped(content):
    content += bytes(-len(content) % 512)
    return content + hashlib.sha256(content).digest()


def extract(content, *, check_hash):
    disk = FakeDisk()
    disk.make_dir(DIRECTORY)
    disk.create(BACKUP).write_at(0, content)
    path, header = unwrap(disk, BACKUP, DIRECTORY, check_hash=check_hash)
    assert header == HEADER
    return bytes(disk.content(path))


def test_snapshots_of_any_length_are_extracted():
    """One length in 512 is also that of a backup, which ends with a SHA-256."""
    contents = [snapshot(size) for size in range(1024, 1536)]
    assert len({len(each) % 512 for each in contents}) == 512
    for content in contents:
        assert extract(content, check_hash=False) == content
        assert extract(wrapped(content), check_hash=False) == content
        assert extract(wrapped(content), check_hash=True) == content
        with pytest.raises(SnapshotCorruptError, match="--skip-hash-check"):
            extract(content, check_hash=True)


@pytest.mark.parametrize("check_hash", [False, True])
def test_corrupt_and_truncated_snapshots_are_rejected(check_hash):
    content = snapshot(20)
    for position in range(len(content)):
        flipped = bytearray(wrapped(content))
        flipped[position] ^= 0x80
        for damaged in (bytes(flipped), content[:position]):
            with pytest.raises(SnapshotCorruptError):
                extract(damaged, check_hash=check_hash)


def test_a_corrupt_length_causes_no_reads_far_past_the_end(monkeypatch):
    content, offsets, read_at = snapshot(20), [], FakeFile.read_at

    def recorded(file, offset, size_bytes):
        offsets.append(offset)
        return read_at(file, offset, size_bytes)

    monkeypatch.setattr(FakeFile, "read_at", recorded)
    for position in range(len(content)):
        offsets.clear()
        damaged = bytearray(content)
        damaged[position] ^= 0x80
        with pytest.raises(SnapshotCorruptError):
            extract(bytes(damaged), check_hash=False)
        assert sum(each > len(content) for each in offsets) <= 1


@pytest.mark.parametrize("check_hash", [False, True])
def test_a_zeroed_region_is_rejected_at_its_start(check_hash):
    with pytest.raises(SnapshotCorruptError, match="a frame is missing or corrupt") as caught:
        extract(wrapped(snapshot(20)[:8] + bytes(100_000)), check_hash=check_hash)
    assert caught.value.offset == 8


def test_a_wrong_hash_is_rejected():
    with pytest.raises(SnapshotCorruptError, match="the SHA-256 does not match"):
        extract(wrapped(snapshot(20))[:-32] + bytes(32), check_hash=True)
