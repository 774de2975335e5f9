"""Begins and commits LMDB's transactions, and notices if the store is not at its last commit.

LMDB takes the number of the last commit from the lock file, and the commit itself from a meta page.
If either goes back in time, it serves older data, all of which has valid checksums. The only
process that writes the store therefore remembers both, and compares them with what each transaction
begins with.
"""

from __future__ import annotations

import os
from contextlib import ExitStack
from pathlib import Path
from threading import Lock
from typing import Any, Final, NoReturn

from kvstore.store.storage.errors import StoreCorruptError
from kvstore.store.storage.lmdb.commit_pages import CommitPages
from kvstore.store.storage.lmdb.engine import engine_version
from kvstore.store.storage.lmdb.lock_file import LockFile
from kvstore.store.storage.lmdb.mapping import mapped_memory
from kvstore.store.storage.lmdb.page_checksums import PageChecksums
from kvstore.store.storage.lmdb.page_format import PageFormat


class CommitGuard:
    """The transactions of a writable store. Methods raise StoreCorruptError or lmdb.Error."""

    def __init__(self, env: Any, path: Path) -> None:
        """Trusts the file as it is now. A write transaction must have created its tables."""
        self._env: Final = env
        self._path: Final = path
        self._committing: Final = Lock()
        major_version = int(engine_version(env).partition(".")[0])
        page_format = PageFormat(major_version, env.stat()["psize"])
        self._page_bytes: Final[int] = page_format.page_bytes
        self._meta_bytes: Final[int] = page_format.meta_bytes
        with ExitStack() as files:
            self._fd: Final = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            files.callback(os.close, self._fd)
            memory = mapped_memory(env)
            self._checksums: Final = PageChecksums(path, self._fd, memory, page_format)
            meta = self._meta(env.info()["last_txnid"])
            self._last = CommitPages(self._checksums, meta, None)
            self._lock_file: Final = LockFile(env, path, major_version)
            files.callback(self._lock_file.close)
            self._files: Final = files.pop_all()

    def begin_read(self) -> tuple[Any, CommitPages]:
        """Returns a read transaction, and the pages of the commit that it sees."""
        if not self._lock_file.can_read():
            self._checksums.fail("its lock file", "the readers' mutex is invalid")
        raw, last = self._env.begin(), self._last
        if self._is_last(raw.id(), last):
            return raw, last
        raw.abort()
        with self._committing:  # Another thread may have been in the middle of a commit.
            raw, last = self._env.begin(), self._last
            if not self._is_last(raw.id(), last):
                self._reject(raw, raw.id())
        return raw, last

    def begin_write(self) -> tuple[Any, CommitPages]:
        """Returns the write transaction, and the pages of the last commit."""
        self.raise_earlier_failure()
        if not self._lock_file.can_write():
            self._checksums.fail("its lock file", "the writer's mutex or the readers are invalid")
        self._last.verify_free_list()
        raw = self._env.begin(write=True)
        if not self._is_last(raw.id() - 1, self._last):
            self._reject(raw, raw.id() - 1)
        return raw, self._last

    def commit(self, raw: Any) -> None:
        """Commits the write transaction, and verifies the pages that it has replaced."""
        with self._committing:
            raw.commit()
            transaction = self._last.transaction + 1
            meta = self._meta(transaction)
            if self._checksums.format.meta(meta)[0] == transaction:  # unless it was empty
                self._last = CommitPages(self._checksums, meta, self._last)

    def raise_earlier_failure(self) -> None:
        """Raises StoreCorruptError if any thread has found a corrupt page."""
        if (failure := self._checksums.failure) is not None:
            raise StoreCorruptError(self._path, failure[0], failure[1])

    def verify_files(self) -> None:
        """Verifies that another process that opens the store would get the same files."""
        for path, fd in ((self._path, self._fd), (self._lock_file.path, self._lock_file.fd)):
            if not (path.exists() and os.path.samestat(path.stat(), os.fstat(fd))):
                self._checksums.fail("its directory", f"{path.name} is missing or was replaced")

    def close(self) -> None:
        """Closes the files. LMDB may then unmap the store. Idempotent."""
        self._checksums.memory = memoryview(b"")
        self._files.close()

    def _meta(self, transaction: int) -> bytes:
        start = transaction % 2 * self._page_bytes
        return self._checksums.memory[start : start + self._meta_bytes].tobytes()

    def _is_last(self, transaction: int, last: CommitPages) -> bool:
        return transaction == last.transaction and self._meta(transaction) == last.meta

    def _reject(self, raw: Any, transaction: int) -> NoReturn:
        raw.abort()
        last = self._last.transaction
        if transaction != last:
            self._checksums.fail("its last commit", f"it should be {last}, but is {transaction}")
        self._checksums.fail("its meta pages", f"they differ from what commit {last} wrote")
