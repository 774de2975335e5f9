"""Stores objects as files in a directory, which may be on a network file system."""

from __future__ import annotations

import errno
import os
from collections.abc import Generator, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from kvstore.base.atomic_files import create_new, replacing, sync_directory, sync_file
from kvstore.extensions.backups.objects import (
    BackupError,
    MissingObjectError,
    UnavailableObjectError,
    UnreadableObjectError,
    read_chunks,
)

_PART: Final = ".part"
_SYNC_BYTES: Final = 8 << 20
"""Limits unsynced data, so that a WAL on the same disk never waits for a whole backup."""
_REMEDIES: Final = {
    errno.ENOSPC: "free some space or retain fewer backups",
    errno.EDQUOT: "raise the quota or retain fewer backups",
}


class DirectoryStore:
    """An `ObjectStore`. The first write creates the directory."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def put(self, name: str, chunks: Iterable[bytes]) -> None:
        part = self._path / (name + _PART)
        with self._errors(f"write {name} to"):
            _create(self._path, 0o700)
            # A backup contains all values and password hashes.
            with replacing(self._path / name, create_new(part, 0o600)) as file:
                synced = 0
                for chunk in chunks:
                    file.write(chunk)
                    if file.tell() - synced >= _SYNC_BYTES:
                        sync_file(file)
                        synced = file.tell()
                sync_file(file)
                # Make verification read the disk instead of the page cache.
                if hasattr(os, "posix_fadvise"):
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            sync_directory(self._path)

    def get(self, name: str) -> Generator[bytes]:
        with self._errors(f"read {name} from", UnreadableObjectError):
            try:
                file = (self._path / name).open("rb")
            except FileNotFoundError:
                raise MissingObjectError(f"{name} does not exist in {self._path}") from None
            with file:
                yield from read_chunks(file)

    def names(self) -> list[str]:
        return [name for name in self._entries() if not name.endswith(_PART)]

    def delete(self, name: str, needed_by: str = "") -> None:
        with self._errors(f"delete {name} from"), suppress(FileNotFoundError):
            (self._path / name).unlink()
            sync_directory(self._path)

    def unfinished(self) -> list[str]:
        return [name.removesuffix(_PART) for name in self._entries() if name.endswith(_PART)]

    def abort(self, name: str) -> None:
        self.delete(name + _PART)

    def _entries(self) -> list[str]:
        with self._errors("list"), suppress(FileNotFoundError):
            return os.listdir(self._path)
        return []

    @contextmanager
    def _errors(self, action: str, kind: type[BackupError] = BackupError) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            remedy = _REMEDIES.get(error.errno or 0, "check the path and its permissions")
            if kind is UnreadableObjectError and not isinstance(error, PermissionError):
                kind = UnavailableObjectError
            raise kind(
                f"cannot {action} {self._path}: {error.strerror or error}; {remedy}"
            ) from error


def _create(directory: Path, mode: int) -> None:
    if not directory.exists():
        _create(directory.parent, 0o777)
        directory.mkdir(mode, exist_ok=True)
        sync_directory(directory.parent)
