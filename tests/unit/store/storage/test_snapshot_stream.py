"""Tests that a snapshot stream delivers every byte at any read rate, or fails."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvstore.store.storage.disk import Disk, OsDisk
from kvstore.store.storage.errors import CopyCanceledError, DiskError, StoreFailedError
from kvstore.store.storage.snapshot_stream import SnapshotStream

CHUNKS = [bytes([number]) * 100_000 for number in range(5)]


class FakeImage:
    """An in-memory image that records whether it was closed."""

    def __init__(self) -> None:
        self.size_bytes = sum(map(len, CHUNKS))
        self.left = list(CHUNKS)
        self.is_closed = False

    def read(self) -> bytes:
        return self.left.pop(0) if self.left else b""

    def stop(self) -> None:
        self.left = []

    def close(self) -> None:
        self.is_closed = True


def _rest(stream: SnapshotStream) -> bytes:
    return b"".join(iter(stream.read, b""))


@pytest.mark.parametrize("aside_after", [None, 0, 1, 3])
def test_stream_returns_whole_image(tmp_path: Path, aside_after: int | None) -> None:
    image = FakeImage()
    stream = SnapshotStream(image)
    taken = b""
    if aside_after is not None:
        taken = b"".join(stream.read() for _ in range(aside_after))
        for _ in range(2):
            stream.spill(OsDisk().throttled, tmp_path / "aside")
            assert not (tmp_path / "aside").exists()
        assert image.is_closed  # the store has been released
    taken += _rest(stream)
    stream.close()
    stream.free_space()
    assert taken == b"".join(CHUNKS)
    assert stream.size_bytes == len(taken)


def test_failed_spill_fails_next_read(tmp_path: Path) -> None:
    image = FakeImage()
    stream = SnapshotStream(image)
    stream.read()
    with pytest.raises(DiskError):
        stream.spill(OsDisk(), tmp_path / "missing" / "aside")
    assert image.is_closed  # A stalled receiver would otherwise make the store grow forever.
    with pytest.raises(StoreFailedError, match="are missing"):
        _rest(stream)
    stream.close()


def test_canceled_stream_does_not_spill(tmp_path: Path) -> None:
    disk: Disk = OsDisk()
    image = FakeImage()
    stream = SnapshotStream(image)
    next_chunk = stream.read()
    assert next_chunk == CHUNKS[0]
    stream._stopped.set()
    with pytest.raises(CopyCanceledError):
        stream.spill(disk, tmp_path / "aside")
    stream.close()
    assert image.is_closed
    assert list(tmp_path.glob("aside")) == []
