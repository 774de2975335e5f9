"""The file system interface used by the WAL and snapshots, and its real implementation.

Every implementation, including those in tests, guarantees the following:

- A call that returns has completed in full. After a call raises DiskError, the file can no longer
  be trusted.
- Data is durable after `File.datasync`.
- A creation, removal or rename is durable after `Disk.sync_dir` on the directory.
- A file made by `create` has its full size from the start and reads as zeros.

A disk has a single queue, so the next WAL sync would wait for any bulk I/O ahead of it. Bulk I/O
therefore goes through `Disk.throttled`, which reads, writes and frees in small chunks and sleeps
after each.
"""

from __future__ import annotations

import errno
import fcntl
import mmap
import os
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from pathlib import Path
from threading import Event
from typing import Final, Protocol

from kvstore.base.paths import exists
from kvstore.store.storage.errors import CopyCanceledError, DiskError
from kvstore.store.storage.limits import (
    THROTTLED_FREE_BYTES,
    THROTTLED_READ_BYTES,
    THROTTLED_WRITE_BYTES,
)

_NOT_WRITABLE: Final = (errno.EACCES, errno.EPERM, errno.EROFS, errno.EINVAL)
"""Errors from syncing a directory in which this process cannot have created anything."""


class File(Protocol):
    """An open file."""

    path: Path

    def size(self) -> int:
        """Returns the length in bytes."""

    def read_at(self, offset: int, size_bytes: int) -> bytes:
        """Reads from `offset`. Returns fewer than `size_bytes` only at the end of the file."""

    def write_at(self, offset: int, data: bytes | memoryview) -> None:
        """Writes all of `data`, extending the file if needed. Retains no reference to `data`."""

    def datasync(self) -> None:
        """Blocks until all previous writes and the file size are durable."""

    def drop_cache(self) -> None:
        """Requests that the next read come from the device instead of the cache. May do nothing."""

    def bypass_cache(self) -> None:
        """Requests direct I/O, which saves CPU time on large writes. May do nothing.

        It ends at the first write that is not of whole blocks, from a `direct_io_buffer`.
        """

    def close(self) -> None:
        """Closes the file without syncing it. Idempotent."""


class Disk(Protocol):
    """A file system. Paths may be absolute or relative to the working directory."""

    def create(self, path: Path, size_bytes: int = 0) -> File:
        """Creates a writable file of `size_bytes` zeros. Raises FileExistsError if it exists."""

    def open(self, path: Path, *, writable: bool = False) -> File:
        """Opens an existing file. Raises FileNotFoundError if it is missing."""

    def exists(self, path: Path) -> bool:
        """Returns whether a file or directory exists."""

    def list(self, directory: Path) -> list[str]:
        """Returns the sorted names in a directory; empty if the directory does not exist."""

    def make_dir(self, path: Path) -> None:
        """Creates a directory accessible only to its owner, unless it exists."""

    def rename(self, source: Path, target: Path) -> None:
        """Atomically renames a file, replacing the target."""

    def unlink(self, path: Path) -> None:
        """Removes a file if it exists."""

    def detach(self, path: Path) -> Callable[[], None]:
        """Durably unlinks a file and returns a function that gradually frees its space.

        Call the function once, at any time and from any thread. It does nothing if the file did not
        exist. Like `unlink`, it leaves the content to other links and to readers.
        """

    def sync_dir(self, path: Path) -> None:
        """Blocks until all creations, renames and removals in the directory are durable."""

    def free_bytes(self, path: Path) -> int:
        """Returns the space available to this process on the file system that contains `path`."""

    def size(self, path: Path) -> int:
        """Returns the length of a file, or 0 if it does not exist."""

    def freeable_bytes(self, path: Path) -> int:
        """Like `size`, but returns 0 for a file that another hard link would keep."""

    def device(self, path: Path) -> int:
        """Returns a number that is equal for paths that share their free space."""

    @property
    def throttled(self) -> Disk:
        """A throttled view of this disk, for bulk I/O that must not delay other I/O."""

    def cancel_bulk_io(self) -> None:
        """Cancels all throttled I/O at shutdown. Thread-safe.

        Current and future throttled reads and writes raise CopyCanceledError.
        """


def make_directory(disk: Disk, path: Path) -> None:
    """Durably creates a directory and its missing parents."""
    missing = []
    while not disk.exists(path):
        missing.append(path)
        path = path.parent
    # The deepest existing directory may have been created by a process that crashed before syncing
    # its parent.
    try:
        disk.sync_dir(path.parent)
    except DiskError as error:
        if error.errno not in _NOT_WRITABLE:
            raise
    for directory in reversed(missing):
        disk.make_dir(directory)
        disk.sync_dir(directory.parent)


def replace_file(disk: Disk, path: Path, data: bytes, size_bytes: int = 0) -> None:
    """Atomically writes a file, padded to `size_bytes`. Does not sync its directory."""
    temp_path = path.with_name(path.name + ".tmp")
    disk.unlink(temp_path)
    with closing(disk.create(temp_path, size_bytes)) as file:
        file.write_at(0, data)
        file.datasync()
    disk.rename(temp_path, path)


class OsFile:
    """A file backed by an OS file descriptor."""

    __slots__ = ("_direct", "_fd", "_sync", "path")

    def __init__(self, path: Path, fd: int, *, sync: bool = True) -> None:
        self.path = path
        self._fd = fd
        self._sync = sync
        self._direct = False

    def size(self) -> int:
        with _as_disk_error("fstat", self.path):
            return os.fstat(self._fd).st_size

    def read_at(self, offset: int, size_bytes: int) -> bytes:
        try:
            data = more = os.pread(self._fd, size_bytes, offset)
            while more and len(data) < size_bytes:
                more = os.pread(self._fd, size_bytes - len(data), offset + len(data))
                data += more
        except OSError as error:
            raise DiskError.of(f"reading at byte {offset}", self.path, error) from error
        return data

    def write_at(self, offset: int, data: bytes | memoryview) -> None:
        try:
            _write_all(self._fd, data, offset)
        except OSError as error:
            if not self._fall_back_to_buffered(error.errno):
                action = f"writing {len(data)} bytes at byte {offset}"
                raise DiskError.of(action, self.path, error) from error
            OsFile.write_at(self, offset, data)

    def bypass_cache(self) -> None:
        self._direct = _set_direct_io(self._fd, True)

    def _fall_back_to_buffered(self, error_number: int | None) -> bool:
        """Returns whether the error means that direct I/O is unsupported, and if so disables it."""
        unsupported = self._direct and error_number == errno.EINVAL
        if unsupported:
            self._direct = _set_direct_io(self._fd, False)
        return unsupported

    def datasync(self) -> None:
        if not self._sync:
            return
        try:
            os.fdatasync(self._fd)
        except OSError as error:
            raise DiskError.of("fdatasync", self.path, error) from error

    def drop_cache(self) -> None:
        if hasattr(os, "posix_fadvise"):
            os.posix_fadvise(self._fd, 0, 0, os.POSIX_FADV_DONTNEED)

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


class ThrottledFile(OsFile):
    """A file that is accessed in small chunks, sleeping after each for as long as it took.

    Where supported, I/O bypasses the page cache (O_DIRECT). That saves CPU time and ensures that
    reads come from the device. It requires whole blocks and page-aligned memory; other writes go
    through the cache and are synced immediately.
    """

    __slots__ = ("_blocks", "_canceled")

    def __init__(self, path: Path, fd: int, canceled: Event, *, sync: bool = True) -> None:
        """Wraps `fd`. Reads and writes raise CopyCanceledError once `canceled` is set."""
        super().__init__(path, fd, sync=sync)
        self._canceled = canceled
        self._blocks = memoryview(b"")
        self.bypass_cache()
        if hasattr(os, "posix_fadvise"):
            # Otherwise the kernel may read ahead by megabytes.
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_RANDOM)

    def read_at(self, offset: int, size_bytes: int) -> bytes:
        skipped = offset % mmap.PAGESIZE
        needed = skipped + size_bytes
        aligned = needed + -needed % mmap.PAGESIZE
        if aligned > len(self._blocks):
            self._blocks = direct_io_buffer(aligned)
        filled, count = 0, 1
        while count and filled < needed:
            blocks = self._blocks[filled : min(filled + THROTTLED_READ_BYTES, aligned)]
            with self._throttle():
                count = self._read_into(blocks, offset - skipped + filled)
            filled += count
        return bytes(self._blocks[skipped : min(filled, needed)])

    def _throttle(self) -> AbstractContextManager[None]:
        if self._canceled.is_set():
            raise CopyCanceledError(self.path)
        return sleep_after(self._canceled)

    def _read_into(self, blocks: memoryview, offset: int) -> int:
        try:
            return os.preadv(self._fd, [blocks], offset)
        except OSError as error:
            if self._fall_back_to_buffered(error.errno):
                return self._read_into(blocks, offset)
            raise DiskError.of(f"reading at byte {offset}", self.path, error) from error

    def write_at(self, offset: int, data: bytes | memoryview) -> None:
        for at in range(0, len(data), THROTTLED_WRITE_BYTES):
            with self._throttle():
                super().write_at(offset + at, data[at : at + THROTTLED_WRITE_BYTES])
                if not self._direct:
                    self.datasync()

    def free_space(self) -> None:
        """Frees an unlinked file's space by truncating it step by step, then closes it.

        If the process exits first, the kernel frees the rest. It also frees a file that has another
        link or reader, once the last of them is gone.
        """
        with closing(self):
            with _as_disk_error("fstat", self.path):
                if os.fstat(self._fd).st_nlink or _is_open_elsewhere(self._fd):
                    return
            for size in range(self.size() - THROTTLED_FREE_BYTES, 0, -THROTTLED_FREE_BYTES):
                if self._canceled.is_set():
                    return
                with sleep_after(self._canceled):
                    with _as_disk_error(f"truncating to {size} bytes", self.path):
                        os.ftruncate(self._fd, size)
                    self.datasync()


class OsDisk:
    """The real file system.

    `sync=False` implements `--unsafe-no-fsync`, which disables durability for tests and disposable
    clusters.
    """

    def __init__(self, *, sync: bool = True) -> None:
        self._sync = sync
        self._bulk_canceled = Event()

    @property
    def throttled(self) -> Disk:
        return ThrottledDisk(self._bulk_canceled, sync=self._sync)

    def cancel_bulk_io(self) -> None:
        self._bulk_canceled.set()

    def _file(self, path: Path, fd: int) -> OsFile:
        return OsFile(path, fd, sync=self._sync)

    def create(self, path: Path, size_bytes: int = 0) -> File:
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        try:
            fd = os.open(path, flags, 0o600)
        except FileExistsError:
            raise
        except OSError as error:
            raise DiskError.of("creating the file", path, error) from error
        try:
            _reserve(fd, size_bytes)
        except OSError as error:
            os.close(fd)
            # The partial file may hold the last free blocks, and the next start needs some.
            with suppress(OSError):
                path.unlink()
            raise DiskError.of(f"reserving {size_bytes} bytes", path, error) from error
        return self._file(path, fd)

    def open(self, path: Path, *, writable: bool = False) -> File:
        flags = (os.O_RDWR if writable else os.O_RDONLY) | os.O_CLOEXEC
        try:
            return self._file(path, os.open(path, flags))
        except FileNotFoundError:
            raise
        except OSError as error:
            raise DiskError.of("opening the file", path, error) from error

    def exists(self, path: Path) -> bool:
        with _as_disk_error("looking up the file", path):
            return exists(path)

    def list(self, directory: Path) -> list[str]:
        with _as_disk_error("listing the directory", directory), suppress(FileNotFoundError):
            return sorted(os.listdir(directory))
        return []

    def make_dir(self, path: Path) -> None:
        with _as_disk_error("creating the directory", path):
            path.mkdir(mode=0o700, exist_ok=True)

    def rename(self, source: Path, target: Path) -> None:
        with _as_disk_error(f"renaming to {target}", source):
            source.replace(target)

    def unlink(self, path: Path) -> None:
        with _as_disk_error("removing the file", path):
            path.unlink(missing_ok=True)

    def detach(self, path: Path) -> Callable[[], None]:
        try:
            fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        except FileNotFoundError:
            return lambda: None
        except PermissionError:  # A backup has made its link, and thus the file, read-only.
            self.unlink(path)
            self.sync_dir(path.parent)
            return lambda: None
        except OSError as error:
            raise DiskError.of("opening the file", path, error) from error
        file = ThrottledFile(path, fd, self._bulk_canceled, sync=self._sync)
        try:
            # Make the unlink durable before truncating, so that the file is intact if it reappears
            # after a power loss.
            self.unlink(path)
            self.sync_dir(path.parent)
        except DiskError:
            file.close()
            raise
        return file.free_space

    def sync_dir(self, path: Path) -> None:
        if not self._sync:
            return
        with _as_disk_error("syncing the directory", path):
            fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            try:
                os.fsync(fd)
            finally:
                os.close(fd)

    def free_bytes(self, path: Path) -> int:
        with _as_disk_error("querying free space", path):
            stats = os.statvfs(path)
        return stats.f_bavail * stats.f_frsize

    def size(self, path: Path) -> int:
        with _as_disk_error("looking up the file", path), suppress(FileNotFoundError):
            return path.stat().st_size
        return 0

    def freeable_bytes(self, path: Path) -> int:
        with _as_disk_error("looking up the file", path), suppress(FileNotFoundError):
            status = path.stat()
            return status.st_size if status.st_nlink == 1 else 0
        return 0

    def device(self, path: Path) -> int:
        with _as_disk_error("looking up the file", path):
            return path.stat().st_dev


class ThrottledDisk(OsDisk):
    """A disk whose files use throttled I/O."""

    def __init__(self, canceled: Event, *, sync: bool = True) -> None:
        super().__init__(sync=sync)
        self._bulk_canceled = canceled

    def _file(self, path: Path, fd: int) -> OsFile:
        return ThrottledFile(path, fd, self._bulk_canceled, sync=self._sync)


def direct_io_buffer(size_bytes: int) -> memoryview:
    """Returns memory that is aligned to a page.

    It uses huge pages if it can, because the device then gets few large requests.
    """
    memory = mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE)
    with suppress(OSError):
        memory.madvise(mmap.MADV_HUGEPAGE)
    return memoryview(memory)


def _set_direct_io(fd: int, enable: bool) -> bool:
    """Enables or disables direct I/O, and returns whether it is now enabled.

    Most file systems support it.
    """
    direct = getattr(os, "O_DIRECT", 0)
    flags = fcntl.fcntl(fd, fcntl.F_GETFL)
    try:
        fcntl.fcntl(fd, fcntl.F_SETFL, flags | direct if enable else flags & ~direct)
    except OSError:
        return False
    return enable and direct != 0


def _is_open_elsewhere(fd: int) -> bool:
    """Returns whether the file has another descriptor, if the system can tell.

    Linux grants a write lease only on a file that has none.
    """
    if hasattr(fcntl, "F_SETLEASE"):
        try:
            fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_WRLCK)
            fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
        except OSError as error:
            return error.errno == errno.EAGAIN
    return False


def _reserve(fd: int, size_bytes: int) -> None:
    """Allocates a new file's blocks and sets its size.

    A full disk is then detected here instead of in the middle of a batch, and later fdatasync calls
    have no size change to write.
    """
    if not size_bytes:
        return
    try:
        os.posix_fallocate(fd, 0, size_bytes)
    except OSError as error:
        if error.errno not in (errno.EOPNOTSUPP, errno.EINVAL):
            raise
        chunk = bytes(1024**2)
        for offset in range(0, size_bytes, len(chunk)):
            _write_all(fd, chunk[: size_bytes - offset], offset)


def _write_all(fd: int, data: bytes | memoryview, offset: int) -> None:
    written = os.pwrite(fd, data, offset)
    # A write can be short after a signal, on a full disk, or if it is too large for one call.
    while written < len(data):
        more = os.pwrite(fd, memoryview(data)[written:], offset + written)
        if more == 0:
            raise OSError(errno.EIO, "nothing was written")
        written += more


@contextmanager
def _as_disk_error(action: str, path: Path) -> Iterator[None]:
    """Converts an OSError in the block. Reads and writes avoid this overhead."""
    try:
        yield
    except OSError as error:
        raise DiskError.of(action, path, error) from error


# ---- io throttle --------------------------------------------------------------------------------
# Throttles bulk disk I/O to a 50% duty cycle. The clock is used for nothing else.


@contextmanager
def sleep_after(canceled: Event) -> Iterator[None]:
    """Sleeps after the block for as long as it took, or until `canceled` is set.

    Does not sleep if the block raises.
    """
    began = time.monotonic()
    yield
    canceled.wait(time.monotonic() - began)
