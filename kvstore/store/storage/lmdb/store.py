"""The production store, backed by one LMDB file.

- `writemap` is never used, because it turns a full disk into a SIGBUS.
- Commits are not synced. The WAL and snapshots provide durability.
- The map is much larger than the quota. It reserves address space, not disk space.
- Copies are compacted and streamed through a pipe in the copy thread. `close` waits for them.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, Final, NoReturn

import lmdb

from kvstore.base.atomic_files import create_new
from kvstore.store.storage.disk import OsDisk
from kvstore.store.storage.errors import (
    CopyCanceledError,
    StorageError,
    StoreCorruptError,
    StoreFailedError,
    StoreFullError,
)
from kvstore.store.storage.fault_points import store_point
from kvstore.store.storage.limits import (
    COPY_CHUNK_BYTES,
    COPY_PIPE_BYTES,
    MAP_BYTES_MIN,
    MAP_QUOTA_FACTOR,
    PREALLOCATE_BYTES_MAX,
    PREALLOCATE_BYTES_MIN,
    READERS_MAX,
    SPARE_TXNS,
)
from kvstore.store.storage.lmdb.checksummed import table_seed
from kvstore.store.storage.lmdb.commit_guard import CommitGuard
from kvstore.store.storage.lmdb.engine import engine_version, open_file, table_name
from kvstore.store.storage.lmdb.file_copy import FileCopy
from kvstore.store.storage.lmdb.txn import (
    Fail,
    LmdbLongTxn,
    LmdbReadTxn,
    LmdbTable,
    LmdbWriteTxn,
    stat_bytes,
)
from kvstore.store.storage.page_cache import WriteBack
from kvstore.store.storage.store import EngineInfo, ReadTxn, TableSpec, database_names, tail_name

_CORRUPTION_ERRORS: Final = (
    lmdb.CorruptedError,
    lmdb.PageNotFoundError,
    lmdb.InvalidError,
    lmdb.VersionMismatchError,
    lmdb.PanicError,
    lmdb.BadRslotError,
    lmdb.MapResizedError,
    *(  # These exist only if the library includes LMDB 1.0.
        getattr(lmdb, name) for name in ("ProblemError", "BadChecksumError") if hasattr(lmdb, name)
    ),
)
_LOW_SPACE_BYTES: Final = 16 * 1024**2
"""With less free space than this, a failed commit is treated as a full disk. LMDB reports only
EIO."""
_PREALLOCATE_QUOTA_DIVISOR: Final = 16
"""At most this fraction of the quota is preallocated."""
_META_PAGES: Final = 2
_TABLE_FLAGS_END: Final = 6
"""LMDB's table record starts with padding and key ordering flags, which are all zero for our
tables."""


class LmdbStore:
    """An open LMDB file; implements `store.Store`. LMDB also creates `<path>-lock`."""

    def __init__(
        self,
        path: Path,
        tables: Sequence[TableSpec],
        *,
        quota_bytes: int = 0,
        map_bytes: int | None = None,
        read_only: bool = False,
        time_commit: Callable[
            [], contextlib.AbstractContextManager[object]
        ] = contextlib.nullcontext,
    ) -> None:
        """Opens or creates the file. Raises StoreCorruptError, StoreFailedError or
        IncompatibleEngineError.

        `map_bytes` overrides the map size derived from the quota, for testing a full store. With
        `read_only`, another process may write to the file concurrently, so reads verify only
        records, and no pages. Each commit runs inside `time_commit()`, in the committing thread.
        """
        self._path = path
        self._time_commit = time_commit
        self.is_verified = False
        self._writing = False
        self._copies = 0
        self._copies_changed = threading.Condition()
        self._closed = False
        self._long_thread = ThreadPoolExecutor(1, "lmdb-commit")
        """Begins and ends long transactions. Its thread starts on first use."""

        if map_bytes is None:
            # A reader does not know the quota, and its map must allow for the writer's growth.
            expected_bytes = path.stat().st_size if read_only and path.exists() else quota_bytes
            map_bytes = max(MAP_QUOTA_FACTOR * expected_bytes, MAP_BYTES_MIN)
        store_point("store.before_open", path)
        try:
            self._env = open_file(
                path,
                map_size=map_bytes,
                max_dbs=2 * len(tables) + 1,
                max_readers=READERS_MAX,
                max_spare_txns=SPARE_TXNS,
                sync=False,
                writemap=False,
                readonly=read_only,
                create=not read_only,
                mode=0o600,
            )
        except lmdb.Error as error:
            self._fail("opening", error)
        self._page_bytes: int = self._env.stat()["psize"]
        self._size_bytes = self._in_use_bytes = 0
        """The sizes after the last commit, cached because every put needs one; 0 if unknown."""

        # Before reading, verify that no write-back has failed and that the file is complete.
        self._write_back = WriteBack(path)
        self._guard: CommitGuard | None = None
        try:
            self.check_written()
            self._check_not_truncated()
            self._tables = self._open_tables(tables, read_only)
            if not read_only:
                self._guard = CommitGuard(self._env, path)
        except (lmdb.Error, StoreCorruptError) as error:
            self._write_back.close()
            self._env.close()
            if isinstance(error, lmdb.Error):
                self._fail("opening", error)
            raise
        self._preallocator = Preallocator(path, self._page_bytes, self.size_bytes(), quota_bytes)
        store_point("store.after_open", path)

    def _check_not_truncated(self) -> None:
        """Raises StoreCorruptError if the file ends before its last page in use.

        The file is memory-mapped, so reading past its end would cause a SIGBUS on every start. LMDB
        itself can leave a valid file short if its last pages are free and were never written, but
        `Preallocator` prevents that by preallocating them.
        """
        missing = truncation_error(self._env, self._path)
        if missing:
            raise StoreCorruptError(self._path, "its page structure", missing)

    def _open_tables(self, tables: Sequence[TableSpec], read_only: bool) -> dict[str, LmdbTable]:
        # Create all tables atomically in one transaction. A read-only transaction would invalidate
        # the table handles when it ends.
        with self._env.begin(write=not read_only) as txn:
            self._check_tables(tables, txn)
            if not read_only:
                return {spec.name: self._open_table(spec, txn) for spec in tables}
        return {spec.name: self._open_table(spec) for spec in tables}

    def _check_tables(self, tables: Sequence[TableSpec], txn: lmdb.Transaction) -> None:
        """Raises StoreCorruptError unless the file contains exactly these tables.

        LMDB lists tables in an unnamed database without checksums. If a name there were corrupt,
        LMDB would create an empty table and its data would be lost.
        """
        found = {table_name(bytes(name)): bytes(record) for name, record in txn.cursor()}
        expected = {name.encode() for name in database_names(tables)}
        if found and set(found) != expected:
            differing = ", ".join(repr(name) for name in sorted(set(found) ^ expected))
            raise StoreCorruptError(
                self._path, "its table names", f"missing or unknown: {differing}"
            )
        for name, record in found.items():
            if record[:_TABLE_FLAGS_END].strip(b"\0"):
                raise StoreCorruptError(
                    self._path, f"the record of table {name!r}", "unexpected flags are set"
                )

    def _open_table(self, spec: TableSpec, txn: lmdb.Transaction | None = None) -> LmdbTable:
        tail = None
        create = txn is not None
        root = self._env.open_db(spec.name.encode(), txn, create=create)
        if spec.long_keys:
            tail = self._env.open_db(tail_name(spec.name).encode(), txn, create=create)
        return LmdbTable(
            name=spec.name,
            path=str(self._path),
            env=self._env,
            root=root,
            seed=table_seed(spec.name),
            tail=tail,
            tail_seed=table_seed(tail_name(spec.name)),
            grows=spec.grows,
        )

    @property
    def engine(self) -> EngineInfo:
        """The engine that wrote the file, for the snapshot header."""
        return EngineInfo("lmdb", engine_version(self._env), self._page_bytes)

    def read(self) -> LmdbReadTxn:
        try:
            if self._guard is None:
                return LmdbReadTxn(self._env.begin(), None, self._tables, self._fail)
            raw, pages = self._guard.begin_read()
            return LmdbReadTxn(raw, pages, self._tables, self._fail, self.is_verified)
        except lmdb.Error as error:
            self._fail("starting a read transaction", error)

    def write(self, *, long: bool = False) -> LmdbWriteTxn:
        assert not self._writing, "a write transaction is already open"
        assert self._guard is not None, "the store is read-only"
        thread = self._long_thread if long else None
        try:
            if thread is None:
                raw, pages = self._guard.begin_write()
            else:
                raw, pages = thread.submit(self._guard.begin_write).result()
        except lmdb.Error as error:
            self._fail("starting a write transaction", error)
        self._writing = True
        if thread is None:
            return LmdbWriteTxn(
                raw, pages, self._tables, self._fail, self._write_ended, self._commit
            )
        return LmdbLongTxn(
            raw, pages, self._tables, self._fail, self._write_ended, self._commit, thread
        )

    def _commit(self, raw: Any) -> None:
        assert self._guard is not None
        with self._time_commit():
            self._guard.commit(raw)

    def size_bytes(self) -> int:
        if not self._size_bytes:
            self._size_bytes = (int(self._env.info()["last_pgno"]) + 1) * self._page_bytes
        return self._size_bytes

    def size_in_use_bytes(self) -> int:
        if not self._in_use_bytes and not self._closed:
            with contextlib.closing(self.read()) as txn:
                self._in_use_bytes = self.image_bytes(txn)
        return self._in_use_bytes

    def check_written(self) -> None:
        if reason := self._write_back.failure():
            raise StoreCorruptError(self._path, "its on-disk pages", f"a write failed ({reason})")
        if self._guard is not None:
            self._guard.raise_earlier_failure()

    def verify_pages(self, unread: Sequence[str] = ()) -> None:
        if self._guard is not None:
            with self._kept_open("verifying"), contextlib.closing(self.read()) as txn:
                self._guard.verify_files()
                growing = [name for name, each in self._tables.items() if each.grows]
                self._verify_all(txn, [*growing, *unread])

    def _verify_all(self, txn: LmdbReadTxn, skipped: Sequence[str] = ()) -> None:
        self.check_written()
        if txn.pages is not None:
            txn.pages.verify_all(skipped)

    def sync(self) -> None:
        store_point("store.before_final_sync", self._path)
        try:
            self._env.sync(True)
        except lmdb.Error as error:
            self._fail("syncing", error)
        store_point("store.after_final_sync", self._path)

    def copy_to(self, path: Path, *, stop: Callable[[], bool] = lambda: False) -> None:
        try:
            with (
                contextlib.closing(self.read()) as txn,
                create_new(path, 0o600) as file,
                contextlib.ExitStack() as undo,
            ):
                undo.callback(path.unlink, missing_ok=True)
                self.copy_into(txn, file.write, stop=stop)
                file.flush()
                os.fdatasync(file.fileno())
                undo.pop_all()
        except CopyCanceledError:
            raise CopyCanceledError(path) from None
        except OSError as error:
            raise StoreFailedError(self._path, f"copying to {path}", str(error)) from error

    def copy_into(
        self,
        txn: ReadTxn,
        write: Callable[[bytes], object],
        *,
        stop: Callable[[], bool] = lambda: False,
    ) -> None:
        assert isinstance(txn, LmdbReadTxn)
        with self._kept_open("copying"):
            # Once the kernel has evicted an unwritten page, reading it fails without a clear cause.
            self.check_written()
            check = partial(self._verify_all, txn)
            with contextlib.closing(
                LmdbImage(self._env, txn.raw, path=self._path, fail=self._fail, check=check)
            ) as image:
                while chunk := image.read():
                    if stop():
                        raise CopyCanceledError(self._path)
                    store_point("store.copy_piece", self._path)
                    write(chunk)

    @contextlib.contextmanager
    def _kept_open(self, action: str) -> Iterator[None]:
        """Makes `close` wait for work in another thread."""
        with self._copies_changed:
            if self._closed:
                raise StoreFailedError(self._path, action, "the store is closed")
            self._copies += 1
        try:
            yield
        finally:
            with self._copies_changed:
                self._copies -= 1
                self._copies_changed.notify_all()

    def image_bytes(self, txn: ReadTxn) -> int:
        """Returns the size of a compacted image of the state seen by `txn`."""
        tables = sum(map(txn.size_bytes, self._tables))
        return _META_PAGES * self._page_bytes + stat_bytes(self._env.stat()) + tables

    def begin_file_copy(self) -> FileCopy:
        """Begins a read transaction, and a copy of the file as that sees it."""
        return FileCopy(self._env, self._path, self.read)

    def copy_to_descriptor(self, txn: LmdbReadTxn, fd: int) -> None:
        """Writes a compacted image without the GIL. It verifies nothing and cannot be stopped."""
        try:
            self._env.copyfd(fd, compact=True, txn=txn.raw)
        except lmdb.Error as error:
            self._fail("copying", error)

    def clear_stale_readers(self) -> None:
        with self._copies_changed:  # A backup's thread calls this, possibly during `close`.
            if not self._closed:
                self._env.reader_check()

    def close(self) -> None:
        with self._copies_changed:
            self._closed = True
            while self._copies:
                self._copies_changed.wait()
        self._long_thread.shutdown()
        if self._guard is not None:
            self._guard.close()
        self._env.close()
        self._write_back.close()

    def _write_ended(self, large_bytes: int) -> None:
        self._writing = False
        self._size_bytes = self._in_use_bytes = 0
        self._preallocator.extend(self.size_bytes(), large_bytes)

    def _fail(self, action: str, error: lmdb.Error) -> NoReturn:
        raise self._translate_error(action, error) from error

    def _translate_error(self, action: str, error: lmdb.Error) -> StorageError:
        """Translates an LMDB error. LMDB reports a full disk only as "Input/output error"."""
        if isinstance(error, _CORRUPTION_ERRORS):
            return StoreCorruptError(self._path, "its page structure", f"{action}: {error}")
        if isinstance(error, lmdb.MapFullError):
            return StoreFullError(self._path, f"{action}: the LMDB map size is exhausted")
        if isinstance(error, lmdb.ReadersFullError):
            return StoreFailedError(
                self._path, action, f"{READERS_MAX} read transactions are already open"
            )
        free_bytes = OsDisk().free_bytes(self._path.parent)
        free = f"{free_bytes // 1024**2} MiB are free on its file system"
        if free_bytes < _LOW_SPACE_BYTES:
            return StoreFullError(self._path, f"{action}: {error}; {free}")
        return StoreFailedError(self._path, action, f"{error}; {free}")


def truncation_error(env: lmdb.Environment, path: Path) -> str:
    """Returns an error message if the file ends before its last page in use, otherwise ""."""
    size_bytes = (int(env.info()["last_pgno"]) + 1) * env.stat()["psize"]
    actual_bytes = path.stat().st_size
    return f"the file has {actual_bytes} bytes of {size_bytes}" if actual_bytes < size_bytes else ""


# ---- preallocation ------------------------------------------------------------------------------
# Preallocates the store file a few pages at a time, ahead of LMDB.
#
# Linux caches a file in folios whose size matches the write that created them. LMDB writes up to
# 256 KiB per call when the store grows, but single pages when puts modify it. On ext4 (since Linux
# 6.16), writing one page iterates over every block in its folio. In a large store, that slows down
# every put. The pages are therefore written in small groups before LMDB uses them.

_PREALLOCATED_PAGES: Final = 4
"""The pages per write. More need fewer system calls, but make larger folios."""


class Preallocator:
    """Maintains zeroed pages after the store's last page: twice the last transaction's growth."""

    def __init__(self, path: Path, page_bytes: int, used_bytes: int, quota_bytes: int = 0) -> None:
        self._max_bytes = max(quota_bytes // _PREALLOCATE_QUOTA_DIVISOR, 0) or PREALLOCATE_BYTES_MAX
        self._path = path
        self._page_bytes: Final = page_bytes
        self._zeros: Final = bytes(_PREALLOCATED_PAGES * page_bytes)
        self._used_bytes = used_bytes
        self._end = 0

    def extend(self, used_bytes: int, large_bytes: int) -> None:
        """Preallocates beyond `used_bytes`, after a transaction with `large_bytes` of large values.

        The store must not be written until this returns.
        """
        grown, self._used_bytes = used_bytes - self._used_bytes, used_bytes
        ahead = min(max(2 * grown, PREALLOCATE_BYTES_MIN), PREALLOCATE_BYTES_MAX, self._max_bytes)
        if large_bytes > grown // 2:
            # Puts do not modify the pages of such values. One page keeps the file from being short.
            ahead = self._page_bytes
        if self._end < used_bytes + ahead // 2:
            # This is only an optimization. If the disk is full, the next commit reports it.
            with contextlib.suppress(OSError):
                self._write_until(used_bytes + ahead)

    def _write_until(self, end: int) -> None:
        end += -end % self._page_bytes
        fd = os.open(self._path, os.O_WRONLY | os.O_CLOEXEC)
        try:
            # Never overwrite the store or pages that are already preallocated.
            self._end = max(os.fstat(fd).st_size, self._used_bytes)
            while self._end < end:
                # The kernel aligns each folio to its size.
                zeros = self._zeros[self._end % len(self._zeros) :]
                self._end += os.pwrite(fd, zeros[: end - self._end], self._end)
        finally:
            os.close(fd)


# ---- lmdb image ---------------------------------------------------------------------------------
# Streams a compacted copy of the store, which LMDB writes to a pipe from a thread.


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
        """Starts the copy. `check` runs at the end and raises if the copy may have wrong pages."""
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
                self._failure = error.with_traceback(None)  # It would form a reference cycle.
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
            self._check()
            if isinstance(self._failure, lmdb.Error):
                self._fail("copying", self._failure)
            if self._failure is not None:
                raise StoreFailedError(self._path, "copying", str(self._failure)) from self._failure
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
