"""The backup file envelope: a payload of whole sectors followed by its SHA-256.

`snapshot save` writes etcd's format (`kvstore.store.backup`). Early versions wrote a native
snapshot zero-padded to a sector boundary, which `unwrap` can still extract.
"""

from __future__ import annotations

import hashlib
from contextlib import closing
from pathlib import Path
from typing import Final

from kvstore.store.storage.disk import Disk
from kvstore.store.storage.errors import SnapshotCorruptError
from kvstore.store.storage.snapshot import SnapshotHeader, content_bytes, snapshot_name, verify

_HASH_BYTES: Final = 32
_SECTOR_BYTES: Final = 512
_CHUNK_BYTES: Final = 1 << 20


def unwrap(
    disk: Disk, backup: Path, directory: Path, *, check_hash: bool = True
) -> tuple[Path, SnapshotHeader]:
    """Extracts the snapshot from a backup into `directory` under its canonical name.

    If `check_hash` is false, the input may also be a snapshot file from a data directory, without
    padding or SHA-256. Such a file can have any length, so the length does not reveal a hash. The
    snapshot's own checksums cover all of it, and are always verified. Raises SnapshotCorruptError.
    """
    length, size = content_bytes(disk, backup), _size(disk, backup)
    if check_hash and length == size:
        raise SnapshotCorruptError(
            backup,
            0,
            "it has no SHA-256 at its end. If it is a member's snapshot file, which lacks the "
            "later writes in the log, add --skip-hash-check to `snapshot restore`. If it is a "
            "backup, it is incomplete",
        )
    if check_hash:
        verify_hash(disk, backup)
    temp_path = directory / (backup.name + ".part")
    try:
        _copy(disk, backup, temp_path, min(length, size))
        header = verify(disk, temp_path)
    except SnapshotCorruptError as error:
        disk.unlink(temp_path)
        raise SnapshotCorruptError(backup, error.offset, error.reason) from None
    path = directory / snapshot_name(header.index, header.term)
    disk.rename(temp_path, path)
    disk.sync_dir(directory)
    return path, header


def is_wrapped(disk: Disk, backup: Path) -> bool:
    """Returns whether the file's length indicates a trailing SHA-256."""
    size = _size(disk, backup)
    return size % _SECTOR_BYTES == _HASH_BYTES and size > _HASH_BYTES


def _size(disk: Disk, path: Path) -> int:
    with closing(disk.open(path)) as file:
        return file.size()


def verify_hash(disk: Disk, backup: Path, *, check_hash: bool = True) -> tuple[int, bytes]:
    """Verifies the trailing SHA-256. Returns the length and the SHA-256 of the payload.

    If `check_hash` is false, the trailing hash is optional. Raises SnapshotCorruptError.
    """
    with closing(disk.open(backup)) as file:
        end = file.size()
        if wrapped := is_wrapped(disk, backup):
            end -= _HASH_BYTES
        elif check_hash:
            reason = "the trailing SHA-256 is missing, so the backup is incomplete"
            raise SnapshotCorruptError(backup, end, reason)
        digest = hashlib.sha256()
        for offset in range(0, end, _CHUNK_BYTES):
            digest.update(file.read_at(offset, min(_CHUNK_BYTES, end - offset)))
        if wrapped and file.read_at(end, _HASH_BYTES) != digest.digest():
            raise SnapshotCorruptError(backup, end, "the SHA-256 does not match")
        return end, digest.digest()


def _copy(disk: Disk, source: Path, target: Path, length: int) -> None:
    disk.unlink(target)
    with closing(disk.open(source)) as reader, closing(disk.create(target)) as writer:
        for offset in range(0, length, _CHUNK_BYTES):
            writer.write_at(offset, reader.read_at(offset, min(_CHUNK_BYTES, length - offset)))
        writer.datasync()
