"""Writes output files, replacing them atomically where possible."""

from __future__ import annotations

import errno
import os
import secrets
import stat
from io import FileIO
from pathlib import Path
from typing import Final

from kvstore.base.atomic_files import create_new, replacing, sync_file

_PUBLIC: Final = 0o644
_PRIVATE: Final = 0o600
_CANNOT_REPLACE: Final = (errno.EBUSY, errno.EROFS, errno.EACCES, errno.EPERM)
"""Errors that prevent an atomic replacement.

The file may be a Docker bind mount (EBUSY), its directory may be read-only (EROFS) or owned by
another user (EACCES), or preserving its owner may require root (EPERM).
"""


def replace_file(path: Path, content: bytes, *, is_private: bool = False) -> bool:
    """Writes a file, preserving its mode and owner. Returns False if the content is unchanged.

    The update is atomic unless the file can only be written in place. Symbolic links are followed,
    not replaced. With `is_private`, only its owner can read a new file. Raises OSError.
    """
    path = path.resolve()
    try:
        before, old = path.stat(), path.read_bytes()
    except FileNotFoundError:
        _replace(path, content, None, _PRIVATE if is_private else _PUBLIC)
        return True
    if old == content:
        return False
    try:
        _replace(path, content, before, _PRIVATE)
    except OSError as error:
        if error.errno not in _CANNOT_REPLACE:
            raise
        _overwrite(path, content, old)
    return True


def _replace(path: Path, content: bytes, before: os.stat_result | None, mode: int) -> None:
    """Atomically replaces the file, whose current metadata is `before`.

    The temporary file is created with `mode`. Its name starts with a dot, so that servers that load
    a whole directory ignore it.
    """
    # Use a random name, because another process may be writing the same file.
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}.new")
    with replacing(path, create_new(temporary, mode)) as file:
        if before is not None:
            own = os.fstat(file.fileno())
            if (own.st_uid, own.st_gid) != (before.st_uid, before.st_gid):
                os.fchown(file.fileno(), before.st_uid, before.st_gid)
            os.fchmod(file.fileno(), stat.S_IMODE(before.st_mode))
        file.write(content)
        sync_file(file)


def _overwrite(path: Path, content: bytes, old: bytes) -> None:
    """Overwrites the file in place, as a fallback for when it cannot be replaced.

    A reader may see partial content, and a crash may leave it that way. The next start repairs
    that, because it compares the whole content and always runs the command.
    """
    with path.open("r+b", buffering=0) as file:
        try:
            _write_all(file, content)
        except OSError:  # on a full disk, the old content's blocks are still allocated
            _write_all(file, old)
            raise


def _write_all(file: FileIO, content: bytes) -> None:
    file.seek(0)
    rest = memoryview(content)
    while rest:
        rest = rest[file.write(rest) :]
    file.truncate()  # last, so that the old blocks stay allocated until the write succeeds
    os.fsync(file.fileno())
