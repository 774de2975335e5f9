"""The layout and locking of a data directory, and the marker that validates the live store.

    <data-dir>/member/lock           locked by the running process; contains its PID
    <data-dir>/member/beginning      exists until the first WAL does; until then, all other
                                     files here are invalid
    <data-dir>/member/forced         exists if the last start applied --force-new-cluster
    <data-dir>/member/admitted-T     exists if the leader of term T let this member start
    <data-dir>/member/restored-ID    exists if `snapshot restore` created this directory
    <data-dir>/member/repairs        the history of repairs
    <data-dir>/member/crashes        tracebacks of crashes since the last clean shutdown or rebuild
    <data-dir>/member/wal/           the WAL and its witness (or --wal-dir)
    <data-dir>/member/snap/          snapshot files
    <data-dir>/member/db/store.mdb   the live store
    <data-dir>/member/db/store.mark  how the store was last closed
    <data-dir>/member/db/store.sum   the checksums of a large store's pages at its last verification

Store commits are not synced. They survive a process crash in the page cache, but if the cache is
lost too, the file may mix old and new pages. The marker distinguishes these cases. While a process
runs, it reads "in use" and identifies the cache (`page_cache`); after a graceful shutdown it reads
"clean". A store that was in use under a different cache is discarded and rebuilt from the snapshot
and WAL.
"""

from __future__ import annotations

import errno
import os
from contextlib import closing, suppress
from enum import Enum
from pathlib import Path
from typing import Final

import google_crc32c
import msgpack

from kvstore.base.file_locks import lock_file
from kvstore.store.storage.disk import Disk, make_directory, replace_file
from kvstore.store.storage.errors import DirectoryLockedError, DiskError, EtcdDirectoryError
from kvstore.store.storage.fault_points import disk_point

STORE_NAME: Final = "store.mdb"
NEXT_STORE_NAME: Final = "next.mdb"
"""The store that is about to replace the open one."""
DAMAGED_SUFFIX: Final = ".damaged"
"""Appended to the name of a corrupt segment or snapshot, which is kept for inspection."""
_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")


class Layout:
    """The paths in a member's data directory."""

    def __init__(self, data_dir: Path, wal_dir: Path | None = None) -> None:
        self.data_dir = data_dir
        self.member = data_dir / "member"
        self.wal = wal_dir if wal_dir is not None else self.member / "wal"
        self.snap = self.member / "snap"
        self.db = self.member / "db"
        self.store = self.db / STORE_NAME
        self.next_store = self.db / NEXT_STORE_NAME
        self.received_store = self.db / "next.received"
        self.replaced_store = self.db / "store.replaced"
        self.discarded_store = self.db / f"{STORE_NAME}.aside"
        self.store_mark = self.db / "store.mark"
        self.lock_file = self.member / "lock"
        self.bootstrap_marker = self.member / "beginning"
        self.forced_marker = self.member / "forced"
        self.repairs = self.member / "repairs"
        self.crashes = self.member / "crashes"

    def create(self, disk: Disk) -> None:
        """Durably creates any missing directories, except the WAL's, which the WAL creates."""
        for directory in (self.member, self.snap, self.db):
            make_directory(disk, directory)

    def reject_etcd_directory(self, disk: Disk) -> None:
        """Raises EtcdDirectoryError if this is an etcd directory that no member has ever used."""
        database = self.snap / "db"
        if disk.exists(database) and not disk.exists(self.store_mark):
            raise EtcdDirectoryError(self.data_dir, database)

    def lock(self) -> DirectoryLock:
        """Locks the data directory for this process. Raises DirectoryLockedError."""
        return DirectoryLock(self.lock_file)

    def quarantine_store(self, disk: Disk, suffix: str) -> Path | None:
        """Quarantines an untrusted store file. Returns its new path, or None if there was no
        file."""
        target = self.store.with_name(f"{self.store.name}.{suffix}")
        disk.unlink(self.store.with_name(self.store.name + "-lock"))
        if not disk.exists(self.store):
            return None
        disk.rename(self.store, target)
        disk_point("store.set_aside", target)
        disk.sync_dir(self.db)
        return target


class DirectoryLock:
    """An exclusive lock on a directory, held through a file that contains the holder's PID.

    The operating system releases it when the process exits for any reason.
    """

    def __init__(self, path: Path) -> None:
        try:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise DiskError.of("opening the lock file", path, error) from error
        try:
            lock_file(fd)
            os.ftruncate(fd, 0)
            os.pwrite(fd, b"%d\n" % os.getpid(), 0)
        except OSError as error:
            holder = os.pread(fd, 32, 0).decode("ascii", "replace").strip()
            os.close(fd)
            if error.errno in (errno.EAGAIN, errno.EACCES):
                raise DirectoryLockedError(path.parent, holder or "(unknown)") from None
            raise DiskError.of("locking", path, error) from error
        self._fd = fd

    @staticmethod
    def holder(path: Path) -> str | None:
        """Returns the PID of the lock's holder, or None if it is free. Read-only."""
        try:
            fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            return None
        except OSError as error:
            raise DiskError.of("opening the lock file", path, error) from error
        try:
            lock_file(fd, shared=True)
        except BlockingIOError:
            return os.pread(fd, 32, 0).decode("ascii", "replace").strip() or "(unknown)"
        finally:
            os.close(fd)
        return None

    def release(self) -> None:
        """Releases the lock. Idempotent."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


class StoreTrust(Enum):
    """The state of the live store according to its marker."""

    CLEAN = "closed cleanly"
    CACHED = "not closed cleanly, but intact in the page cache"
    CACHE_LOST = "not closed cleanly before a reboot, a remount or a copy of the file"
    UNMARKED = "no readable marker file"

    @property
    def is_trusted(self) -> bool:
        """Whether the store file may be used. If not, it must be rebuilt."""
        return self in (StoreTrust.CLEAN, StoreTrust.CACHED)


class StoreMark:
    """The live store's marker file. `cache` identifies the current page cache; "" if unknown."""

    def __init__(self, disk: Disk, path: Path, cache: str) -> None:
        self._disk = disk
        self._path = path
        self._cache = cache

    def read(self) -> StoreTrust:
        """Returns how the store was last closed. Read-only."""
        data = b""
        with (
            suppress(FileNotFoundError),
            closing(self._disk.open(self._path)) as file,
            suppress(DiskError),
        ):
            data = file.read_at(0, 4096)
        if len(data) < 4 or google_crc32c.value(data[4:]) != int.from_bytes(data[:4], "big"):
            return StoreTrust.UNMARKED
        try:
            state, cache = msgpack.unpackb(data[4:])
        except ValueError, TypeError:
            return StoreTrust.UNMARKED
        if state == "clean":
            return StoreTrust.CLEAN
        if cache and cache == self._cache:
            return StoreTrust.CACHED
        return StoreTrust.CACHE_LOST

    def set_in_use(self) -> None:
        """Durably marks the store as in use. Must precede the first write to the store."""
        self._write("in use")

    def set_clean(self) -> None:
        """Durably marks the store as clean. The store must already be synced and closed."""
        self._write("clean")

    def _write(self, state: str) -> None:
        disk_point("store.before_mark", self._path)
        body: bytes = msgpack.packb([state, self._cache])
        replace_file(self._disk, self._path, google_crc32c.value(body).to_bytes(4, "big") + body)
        self._disk.sync_dir(self._path.parent)
        disk_point("store.after_mark", self._path)


def boot_id() -> str:
    """Returns the kernel's boot ID, or "" if it is unavailable."""
    try:
        return _BOOT_ID.read_text().strip()
    except OSError:
        return ""
