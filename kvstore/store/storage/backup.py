"""The backup file envelope: a payload of whole sectors followed by its SHA-256.

`snapshot save` writes etcd's format (`kvstore.store.backup`). Early versions wrote a native
snapshot zero-padded to a sector boundary, which `unwrap` can still extract.
"""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Final

from kvstore.store.storage.disk import Disk
from kvstore.store.storage.errors import SnapshotCorrupt
from kvstore.store.storage.snapshot import SnapshotHeader, content_bytes, snapshot_name, verify

__all__ = ("checked", "is_wrapped", "unwrap")

_HASH_BYTES: Final = 32
_SECTOR_BYTES: Final = 512
_PIECE_BYTES: Final = 1 << 20


def unwrap(
    disk: Disk, backup: Path, directory: Path, *, check_hash: bool = True
) -> tuple[Path, SnapshotHeader]:
    """Extracts the snapshot from a backup into `directory` under its canonical name.

    If `check_hash` is false, the input may also be a snapshot file from a data directory, without
    padding or SHA-256. The snapshot's own checksums are always verified. Raises SnapshotCorrupt.
    """
    size = checked(disk, backup, check_hash=check_hash)[0]
    unfinished = directory / (backup.name + ".part")
    length = content_bytes(disk, backup)
    try:
        _copy(disk, backup, unfinished, min(length, size))
        header = verify(disk, unfinished)
    except SnapshotCorrupt as error:
        disk.unlink(unfinished)
        raise SnapshotCorrupt(backup, error.offset, error.why) from None
    path = directory / snapshot_name(header.index, header.term)
    disk.rename(unfinished, path)
    disk.sync_dir(directory)
    return path, header


def is_wrapped(disk: Disk, backup: Path) -> bool:
    """Returns whether the file's length indicates a trailing SHA-256."""
    file = disk.open(backup)
    try:
        return _ends_with_hash(file.size())
    finally:
        file.close()


def _ends_with_hash(size: int) -> bool:
    return size % _SECTOR_BYTES == _HASH_BYTES and size > _HASH_BYTES


def checked(disk: Disk, backup: Path, *, check_hash: bool = True) -> tuple[int, bytes]:
    """Verifies the trailing SHA-256. Returns the length and the SHA-256 of the payload.

    If `check_hash` is false, the trailing hash is optional. Raises SnapshotCorrupt.
    """
    file = disk.open(backup)
    try:
        end = file.size()
        wrapped = _ends_with_hash(end)
        if wrapped:
            end -= _HASH_BYTES
        elif check_hash:
            why = "the trailing SHA-256 is missing, so the backup is incomplete"
            raise SnapshotCorrupt(backup, end, why)
        digest, position = hashlib.sha256(), 0
        while position < end:
            piece = file.read_at(position, min(_PIECE_BYTES, end - position))
            digest.update(piece)
            position += len(piece)
        if wrapped and file.read_at(end, _HASH_BYTES) != digest.digest():
            raise SnapshotCorrupt(backup, end, "the SHA-256 does not match")
        return end, digest.digest()
    finally:
        file.close()


def _copy(disk: Disk, source: Path, target: Path, length: int) -> None:
    disk.unlink(target)
    reader, writer = disk.open(source), disk.create(target)
    try:
        position = 0
        while position < length:
            piece = reader.read_at(position, min(_PIECE_BYTES, length - position))
            writer.write_at(position, piece)
            position += len(piece)
        writer.datasync()
    finally:
        reader.close()
        writer.close()
