"""Streams a compacted copy of the store, which LMDB writes to a pipe from a thread."""

from __future__ import annotations

import contextlib
import fcntl
import os
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import lmdb

from kvstore.store.storage.errors import CopyCanceledError, StoreFailedError
from kvstore.store.storage.limits import COPY_CHUNK_BYTES, COPY_PIPE_BYTES
from kvstore.store.storage.lmdb_txn import Fail


class LmdbImage:
    """A copy of the store that is read in chunks."""

    def __init__(
        self,
        env: lmdb.Environment,
        txn: Any,
        *,
        path: Path,
        fail: Fail,
        check: Callable[[], None],
    ) -> None:
        """Starts the copy. `check` runs at the end and raises if the copy may have stale pages."""
        self._path = path
        self._fail = fail
        self._check = check
        self._failure: Exception | None = None
        self._lock = threading.Lock()

        # LMDB can only copy to a file descriptor. A thread writes to a pipe, and `read` drains it
        # at the consumer's rate.
        self._read_fd, write_fd = os.pipe()
        with contextlib.suppress(OSError):  # a larger pipe is only an optimization
            fcntl.fcntl(write_fd, fcntl.F_SETPIPE_SZ, COPY_PIPE_BYTES)

        def fill() -> None:
            try:
                env.copyfd(write_fd, compact=True, txn=txn)
            except Exception as error:  # reported by the reading thread
                self._failure = error
            finally:
                os.close(write_fd)

        self._thread = threading.Thread(target=fill, name="lmdb-copy", daemon=True)
        self._thread.start()

    def read(self) -> bytes:
        with self._lock:
            if self._read_fd < 0:
                raise CopyCanceledError(self._path)
            chunk = read_all(self._read_fd, COPY_CHUNK_BYTES)
        if not chunk:
            self._thread.join()
            if isinstance(self._failure, lmdb.Error):
                self._fail("copying", self._failure)
            if self._failure is not None:
                raise StoreFailedError(self._path, "copying", str(self._failure)) from self._failure
            self._check()
        return chunk

    def close(self) -> None:
        with self._lock:
            if self._read_fd >= 0:
                os.close(self._read_fd)  # stops the copy thread if it is still writing
                self._read_fd = -1
        self._thread.join()


def read_all(fd: int, size_bytes: int) -> bytes:
    """Reads `size_bytes` from a pipe. Returns fewer only at EOF."""
    chunk = os.read(fd, size_bytes)
    while chunk and len(chunk) < size_bytes:
        more = os.read(fd, size_bytes - len(chunk))
        if not more:
            break
        chunk += more
    return chunk
