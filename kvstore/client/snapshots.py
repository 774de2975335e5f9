"""Verifies a snapshot stream and writes it to its destination atomically."""

from __future__ import annotations

import errno
import hashlib
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any, BinaryIO

from kvstore.base.atomic_files import create_new, replacing, sync_directory, sync_file
from kvstore.base.file_locks import lock_file
from kvstore.client.call import Method
from kvstore.client.errors import SnapshotCorruptError, StaleSnapshotError
from kvstore.client.values import SnapshotInfo
from kvstore.pb import rpc_pb2 as pb

__all__ = ("SNAPSHOT", "SnapshotCheck", "SnapshotTarget", "Target")

type Target = str | Path | BinaryIO
"""The destination of a snapshot: a path or an open binary file."""

SNAPSHOT = Method("/etcdserverpb.Maintenance/Snapshot", pb.SnapshotResponse)

_HASH_BYTES = 32
_SECTOR_BYTES = 512
_WRITE_BACK_BYTES = 8 * 1024**2


class SnapshotCheck:
    """Verifies a snapshot chunk by chunk. Its last 32 bytes are the SHA-256 of the rest."""

    def __init__(self, *, allow_stale: bool = False) -> None:
        self._allow_stale = allow_stale
        self._hash = hashlib.sha256()
        self._tail = b""
        self._version = ""
        self._warning = ""
        self._remaining = -1
        self.received_bytes = 0

    def feed(self, message: Any) -> tuple[bytes, int]:
        """Processes a SnapshotResponse and returns its data and the number of remaining bytes.

        Raises StaleSnapshotError before it returns the checksum, so that what was written to a pipe
        cannot be restored.
        """
        if message.warning and not self._allow_stale:
            raise StaleSnapshotError(message.warning)
        blob: bytes = message.blob
        self.received_bytes += len(blob)
        self._remaining = message.remaining_bytes
        self._version = message.version or self._version
        self._warning = message.warning or self._warning
        data = self._tail + blob
        self._tail = data[-_HASH_BYTES:]
        self._hash.update(memoryview(data)[: -len(self._tail) or None])
        return blob, message.remaining_bytes

    def finish(self) -> SnapshotInfo:
        """Returns the snapshot's details. Raises SnapshotCorruptError if it is invalid."""
        if self._remaining != 0 or self.received_bytes % _SECTOR_BYTES != _HASH_BYTES:
            raise SnapshotCorruptError(
                f"snapshot is not complete: the stream closed after {self.received_bytes} bytes; "
                "retry the download"
            )
        if self._hash.digest() != self._tail:
            raise SnapshotCorruptError(
                f"snapshot of {self.received_bytes} bytes does not match its checksum; retry the "
                "download"
            )
        return SnapshotInfo(self.received_bytes, self._version, self._tail.hex(), self._warning)


class SnapshotTarget(ExitStack):
    """Writes a snapshot. A regular file is replaced only once the snapshot is complete and synced.

    Pipes and devices, such as /dev/stdout, are written directly instead of being replaced. For a
    symbolic link, the file that it points to is replaced.
    """

    def __init__(self, target: Target) -> None:
        super().__init__()
        self._is_temporary = False
        self._cached_bytes = 0
        if isinstance(target, (str, Path)):
            path = Path(target)
            if path.is_dir():
                raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), str(target))
            self._is_temporary = path.is_file() or not path.exists()
            opened = (
                _replace(Path(os.path.realpath(path))) if self._is_temporary else path.open("wb")
            )
            target = self.enter_context(opened)
        self._file = target

    def write(self, blob: bytes) -> None:
        self._file.write(blob)
        self._cached_bytes += len(blob)
        if self._is_temporary and self._cached_bytes >= _WRITE_BACK_BYTES:
            self._cached_bytes = 0
            # On Linux, this starts writing to the disk, so that the final sync has little to do.
            with suppress(AttributeError, OSError):
                os.posix_fadvise(self._file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def finish(self) -> None:
        """Syncs the data early, so that the caller can run this slow step off the event loop."""
        if self._is_temporary:
            sync_file(self._file)


@contextmanager
def _replace(path: Path) -> Iterator[BinaryIO]:
    with replacing(path, _create_temp_file(path)) as file:
        yield file
        sync_file(file)
    _sync_directory(path.parent)


def _sync_directory(path: Path) -> None:
    """Makes a rename durable, unless the directory is write-only or cannot be synced at all."""
    try:
        sync_directory(path)
    except OSError as error:
        if error.errno != errno.EACCES:
            raise


def _create_temp_file(target: Path) -> BinaryIO:
    """Creates an exclusive temporary file, removing any that a killed process left at its path.

    A writer holds a lock on its file, and a file is removed only by the holder of its lock.
    """
    for number in count(1):
        path = Path(f"{target}.part" if number == 1 else f"{target}.{number}.part")
        with suppress(OSError), path.open("r+b") as leftover:
            if _try_lock(leftover, wait=False) and _is_at(leftover, path):
                path.unlink()
        with suppress(FileExistsError):
            # Restrict access, because a backup contains all values and password hashes.
            temp_file = create_new(path, 0o600)
            _try_lock(temp_file, wait=True)
            if _is_at(temp_file, path):
                return temp_file
            temp_file.close()  # another process removed it as abandoned before it was locked
    raise AssertionError("unreachable")


def _try_lock(file: BinaryIO, *, wait: bool) -> bool:
    """Returns whether the lock was acquired. Without lock support, stale files are not removed."""
    try:
        lock_file(file, wait=wait)
    except OSError:
        return False
    return True


def _is_at(file: BinaryIO, path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(file.fileno()), path.stat())
    except FileNotFoundError:
        return False
