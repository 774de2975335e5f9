"""The host interface of a member: files, threads, the wall clock and randomness.

Apart from the event loop and the network, all of a member's access to its environment goes through
this interface. The simulator substitutes a host whose disk loses unsynced writes, whose thread
timing is derived from a seed, and whose random numbers are reproducible.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Protocol

from kvstore.store.member.data.snapshot_process import start_snapshot
from kvstore.store.member.worker import ThreadWorker, Worker
from kvstore.store.statemachine.tables import TABLES
from kvstore.store.storage.disk import Disk, OsDisk
from kvstore.store.storage.hard_links import unshare_files
from kvstore.store.storage.layout import Layout
from kvstore.store.storage.lmdb.repacking import repack
from kvstore.store.storage.lmdb.store import LmdbStore
from kvstore.store.storage.lmdb.verification import verify_content, verify_for_start
from kvstore.store.storage.page_cache import cache_id
from kvstore.store.storage.snapshot_stream import FramedImage
from kvstore.store.storage.store import Store, TableSpec


class Lock(Protocol):
    """An exclusive lock on a data directory."""

    def release(self) -> None:
        """Releases the lock. Idempotent."""


class Host(Protocol):
    """The operating system facilities that a member uses."""

    def disk(self, *, sync: bool) -> Disk:
        """Returns the file system. Without `sync`, writes are not durable (--unsafe-no-fsync)."""

    def lock(self, layout: Layout) -> Lock:
        """Locks a data directory for this process. Raises DirectoryLockedError."""

    def cache_id(self, path: Path) -> str:
        """Returns an ID for the page cache that holds all writes to this file, synced or not.

        The ID changes whenever unsynced writes may have been lost. It is "" if there is no such
        cache or no file.
        """

    def open_store(self, path: Path, tables: Sequence[TableSpec], *, quota_bytes: int) -> Store:
        """Opens the store at `path`, or creates an empty one. Raises StorageError."""

    def verify_content(self, path: Path, stop: Callable[[], bool] | None) -> None:
        """Raises StoreCorruptError if a store file, or the image in a snapshot, is corrupt.

        A running member passes `stop`, which cancels the check with CopyCanceledError.
        """

    def verify_for_start(self, path: Path, meanwhile: Callable[[], None]) -> bool:
        """Like `verify_content`, but returns False if it has left records to a later check.

        A long check also calls `meanwhile`, and ignores its StorageError.
        """

    def repack(self, path: Path, target: Path, stop: Callable[[], bool]) -> None:
        """Copies a verified store into full pages. Raises StorageError."""

    def start_snapshot(
        self, path: Path, cluster_id: int, verified: Sequence[str], on_end: Callable[[], None]
    ) -> FramedImage:
        """Starts a verified snapshot of the open store at `path`. Raises StorageError.

        It need not verify the `verified` tables again. `on_end` is called when it no longer reads
        the store.
        """

    def worker(self, name: str) -> Worker:
        """Starts a thread for blocking work, which reports its results to the calling event
        loop."""

    def wall_s(self) -> float:
        """Returns Unix time in seconds, which may jump."""

    def below(self, bound: int) -> int:
        """Returns a random integer from 0 to bound - 1."""


class OsHost:
    """The real host."""

    def __init__(
        self, time_commit: Callable[[], AbstractContextManager[object]] = nullcontext
    ) -> None:
        """Every store commit runs inside a `time_commit()` context, in the committing thread."""
        self._time_commit = time_commit
        self._rng = random.Random()

    def disk(self, *, sync: bool) -> Disk:
        return OsDisk(sync=sync)

    def lock(self, layout: Layout) -> Lock:
        lock = layout.lock()
        try:
            unshare_files(layout)
        except BaseException:
            lock.release()
            raise
        return lock

    def cache_id(self, path: Path) -> str:
        return cache_id(path)

    def open_store(self, path: Path, tables: Sequence[TableSpec], *, quota_bytes: int) -> Store:
        return LmdbStore(path, tables, quota_bytes=quota_bytes, time_commit=self._time_commit)

    def verify_content(self, path: Path, stop: Callable[[], bool] | None) -> None:
        verify_content(path, TABLES, stop)

    def verify_for_start(self, path: Path, meanwhile: Callable[[], None]) -> bool:
        return verify_for_start(path, TABLES, meanwhile)

    def repack(self, path: Path, target: Path, stop: Callable[[], bool]) -> None:
        repack(path, target, stop)

    def start_snapshot(
        self, path: Path, cluster_id: int, verified: Sequence[str], on_end: Callable[[], None]
    ) -> FramedImage:
        return start_snapshot(path, cluster_id, verified, on_end)

    def worker(self, name: str) -> Worker:
        return ThreadWorker(name)

    def wall_s(self) -> float:
        return time.time()

    def below(self, bound: int) -> int:
        return self._rng.randrange(bound)
