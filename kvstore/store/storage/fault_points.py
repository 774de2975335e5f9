"""Fault injection points that raise storage errors, like real disk or store failures."""

from __future__ import annotations

import errno
from pathlib import Path

from kvstore.base import faults
from kvstore.store.storage.errors import DiskFailed, StoreFailed, StoreFull

__all__ = ("disk_point", "store_point")


def disk_point(name: str, path: Path | str) -> None:
    """Passes a WAL or snapshot fault point. Raises DiskFailed if a fault is injected."""
    try:
        faults.point(name)
    except OSError as error:
        action = f"fault point {name}"
        raise DiskFailed(action, path, error.strerror or "", errno=error.errno or 0) from error


def store_point(name: str, path: Path | str) -> None:
    """Passes a store fault point. Raises StoreFull for ENOSPC and StoreFailed for other faults."""
    try:
        faults.point(name)
    except OSError as error:
        why = error.strerror or ""
        if error.errno == errno.ENOSPC:
            raise StoreFull(path, f"fault point {name}: {why}") from error
        raise StoreFailed(path, f"fault point {name}", why) from error
