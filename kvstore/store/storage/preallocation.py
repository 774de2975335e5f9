"""Preallocates the store file one page at a time, ahead of LMDB.

Linux caches a file in folios whose size matches the write that created them. LMDB writes up to 256
KiB per call when the store grows, but single pages when puts modify it. On ext4 (since Linux 6.16),
writing one page iterates over every block in its folio. With a million keys, that cost 2 µs of a 17
µs put (`python -m benchmarks.applying --keys 1000000`). This module therefore writes each page
individually before LMDB uses it.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Final

from kvstore.store.storage.limits import PREALLOCATE_BYTES_MAX, PREALLOCATE_BYTES_MIN

__all__ = ("Preallocator",)


class Preallocator:
    """Maintains zeroed pages after the store's last page: twice the last transaction's growth."""

    def __init__(self, path: Path, page_bytes: int, used_bytes: int) -> None:
        self._path = path
        self._page: Final = bytes(page_bytes)
        self._used_bytes = used_bytes
        self._end = 0

    def extend(self, used_bytes: int) -> None:
        """Preallocates beyond `used_bytes`. The store must not be written until this returns."""
        grown, self._used_bytes = used_bytes - self._used_bytes, used_bytes
        ahead = min(max(2 * grown, PREALLOCATE_BYTES_MIN), PREALLOCATE_BYTES_MAX)
        if self._end < used_bytes + ahead // 2:
            # This is only an optimization. If the disk is full, the next commit reports it.
            with contextlib.suppress(OSError):
                self._write_until(used_bytes + ahead)

    def _write_until(self, end: int) -> None:
        fd = os.open(self._path, os.O_WRONLY | os.O_CLOEXEC)
        try:
            # Never overwrite the store or pages that are already preallocated.
            self._end = max(os.fstat(fd).st_size, self._used_bytes)
            while self._end < end:
                self._end += os.pwrite(fd, self._page, self._end)
        finally:
            os.close(fd)
