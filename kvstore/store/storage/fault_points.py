"""Fault injection points that raise storage errors, like real disk or store failures."""

from __future__ import annotations

import errno
from pathlib import Path

from kvstore.base import faults
from kvstore.store.storage.errors import DiskError, StoreFailedError, StoreFullError


def disk_point(name: str, path: Path | str) -> None:
    """Passes a WAL or snapshot fault point. Raises DiskError if a fault is injected."""
    try:
        faults.point(name)
    except OSError as error:
        action = f"fault point {name}"
        raise DiskError(action, path, error.strerror or "", errno=error.errno or 0) from error


def store_point(name: str, path: Path | str) -> None:
    """Passes a store fault point. Raises StoreFullError for ENOSPC and StoreFailedError for other
    faults."""
    try:
        faults.point(name)
    except OSError as error:
        reason = error.strerror or ""
        if error.errno == errno.ENOSPC:
            raise StoreFullError(path, f"fault point {name}: {reason}") from error
        raise StoreFailedError(path, f"fault point {name}", reason) from error
