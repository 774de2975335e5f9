"""Copies a store's file as it is, free pages included, while another process writes to it.

LMDB's compacting copy switches threads for each value that spans several pages, which makes it
several times slower. LMDB has a plain copy too, but that cannot be given a transaction, so the
caller would not know which commit it has copied.
"""

from __future__ import annotations

import fcntl
import os
import termios
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from kvstore.store.storage.errors import StoreCorruptError
from kvstore.store.storage.lmdb.txn import LmdbReadTxn

_META_PAGES: Final = 2
_DRAIN_POLL_S: Final = 0.002


class FileCopy:
    """The file as of one commit, and a transaction that sees that commit."""

    def __init__(self, env: Any, path: Path, begin: Callable[[], LmdbReadTxn]) -> None:
        """A transaction keeps the pages of its commit from being reused, but not the meta pages. If
        those are the same before and after it has begun, they describe its commit."""
        self._path = path
        self._fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        page_bytes = env.stat()["psize"]
        while True:
            self._meta_pages = os.pread(self._fd, _META_PAGES * page_bytes, 0)
            self.txn = begin()
            info = env.info()
            is_unchanged = os.pread(self._fd, _META_PAGES * page_bytes, 0) == self._meta_pages
            if is_unchanged and info["last_txnid"] == self.txn.raw.id():
                break
            self.txn.close()
        self.size_bytes: int = (info["last_pgno"] + 1) * page_bytes

    def write_to(self, pipe: int) -> None:
        """Writes the copy to a pipe, and verifies nothing. Raises OSError or StoreCorruptError."""
        position = os.write(pipe, self._meta_pages)
        while position < self.size_bytes:
            count = os.splice(self._fd, pipe, self.size_bytes - position, offset_src=position)
            if not count:
                raise StoreCorruptError(self._path, f"byte {position}", "the file is truncated")
            position += count
        # The pipe refers to the cached pages, which a commit may overwrite after the transaction.
        while any(fcntl.ioctl(pipe, termios.FIONREAD, bytes(4))):
            time.sleep(_DRAIN_POLL_S)

    def close(self) -> None:
        """Ends the transaction."""
        self.txn.close()
        os.close(self._fd)
