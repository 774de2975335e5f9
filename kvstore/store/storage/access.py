"""Checks that this user may use a member's files, before a denied operation is taken for damage."""

from __future__ import annotations

import errno
import os
from pathlib import Path

from kvstore.base.paths import exists
from kvstore.store.storage.errors import DiskError
from kvstore.store.storage.layout import Layout
from kvstore.store.storage.wal.witness import WITNESS_NAME

_DATA_SUFFIXES = (".kvs", ".mdb", ".wal")


def check_access(layout: Layout, *, writable: bool) -> None:
    """Raises DiskError unless the existing directories and their data files are accessible.

    A member that may not create files would otherwise run until its next snapshot or log segment.
    """
    for directory in (layout.data_dir, layout.member, layout.snap, layout.db, layout.wal):
        try:
            if not exists(directory):
                continue
            paths = list(directory.iterdir())
        except OSError as error:
            raise DiskError.of("reading the directory", directory, error) from error
        _require(directory, os.X_OK, "entering the directory")
        if writable:
            _require(directory, os.W_OK, "writing to the directory")
        for path in paths if directory != layout.data_dir else ():
            if path.suffix in _DATA_SUFFIXES or path.name == WITNESS_NAME:
                _require(path, os.R_OK, "reading the file")
    # LMDB's errors do not tell a denied permission from a corrupt file.
    for path in (layout.store, Path(f"{layout.store}-lock")) if writable else ():
        _require(path, os.W_OK, "writing to the file")


def _require(path: Path, mode: int, action: str) -> None:
    """Raises DiskError if `path` exists and this user lacks the access `mode`."""
    if os.access(path, mode, effective_ids=True) or not path.exists():
        return
    is_read_only = mode == os.W_OK and os.statvfs(path).f_flag & os.ST_RDONLY
    code = errno.EROFS if is_read_only else errno.EACCES
    raise DiskError(action, path, os.strerror(code), errno=code)
