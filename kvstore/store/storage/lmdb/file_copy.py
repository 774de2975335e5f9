"""Copies a store's file as it is, free pages included, while another process writes to it.

LMDB's compacting copy switches threads for each value that spans several pages, which makes it
several times slower. LMDB has a plain copy too, but that cannot be given a transaction, so the
caller would not know which commit it has copied.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kvstore.store.storage.lmdb.mapping import mapped_memory
from kvstore.store.storage.lmdb.txn import LmdbReadTxn

_META_PAGES: Final = 2


class FileCopy:
    """The file as of one commit. The caller must close `txn` once it has been written."""

    def __init__(self, env: Any, begin: Callable[[], LmdbReadTxn]) -> None:
        """A transaction keeps the pages of its commit from being reused, but not the meta pages. If
        those are the same before and after it has begun, they describe its commit."""
        page_bytes = env.stat()["psize"]
        self._memory = mapped_memory(env)
        while True:
            self._meta_pages = self._memory[: _META_PAGES * page_bytes].tobytes()
            self.txn = begin()
            info = env.info()
            is_unchanged = self._memory[: len(self._meta_pages)] == self._meta_pages
            if is_unchanged and info["last_txnid"] == self.txn.raw.id():
                break
            self.txn.close()
        self.size_bytes: int = (info["last_pgno"] + 1) * page_bytes

    def write_to(self, fd: int) -> None:
        """Writes the copy without holding the GIL, and verifies nothing. Raises OSError."""
        with open(fd, "wb", closefd=False) as file:
            file.write(self._meta_pages)
            file.write(self._memory[len(self._meta_pages) : self.size_bytes])
