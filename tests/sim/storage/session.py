"""Views of the virtual disk: one process's session, and the durable contents."""

from __future__ import annotations

import errno
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final

from kvstore.store.storage.disk import Disk, File
from kvstore.store.storage.errors import DiskError
from kvstore.store.storage.limits import SECTOR_BYTES
from kvstore.store.storage.wal.witness import WITNESS_NAME
from tests.sim.storage.virtual_file import Inode

if TYPE_CHECKING:
    from tests.sim.storage.disk import Hook, VirtualDisk

__all__ = ("DiskSession", "DurableView", "ProcessDied", "SimFile")


_NAMES: Final = {
    errno.ENOSPC: "out of space",
    errno.EMFILE: "no descriptor left for the process",
    errno.ENFILE: "no descriptor left on the machine",
}
"""Errors that do not indicate a faulty medium, with their names in `VirtualDisk.fired`."""


class ProcessDied(BaseException):
    """Raised on calls from a dead process. Not an Exception, so that the product cannot catch
    it."""


class DiskSession:
    """Implements `kvstore.store.storage.disk.Disk` for one process."""

    def __init__(self, disk: VirtualDisk) -> None:
        self.disk = disk
        self.ended = False

    def end(self) -> None:
        """Marks the process as dead."""
        self.ended = True

    def _call(self, hook: Hook, kind: str, path: Path) -> None:
        try:
            hook(kind, path)
        except ProcessDied:
            self.ended = True  # cleanup code must not reach the disk
            raise

    def check(self) -> None:
        """Raises ProcessDied if the process is dead."""
        if self.ended:
            raise ProcessDied

    def begin(self, kind: str, path: Path, size_bytes: int = 0) -> int:
        """Starts a mutating operation. Returns the errno with which it should fail, or 0."""
        if self.ended:
            raise ProcessDied
        disk = self.disk
        disk.operations += 1
        # A slow disk delays each job that spends time, but not a mere update of the cached witness.
        if (kind, path.name) != ("write", WITNESS_NAME):
            disk.spend(kind, size_bytes)
        if disk.on_operation is not None:
            self._call(disk.on_operation, kind, path)
        return disk.failure_of(kind, path)

    def finish(self, kind: str, path: Path) -> None:
        """Runs the hook that follows an operation."""
        if self.disk.after_operation is not None:
            self._call(self.disk.after_operation, kind, path)

    def fail(self, kind: str, path: Path, number: int) -> DiskError:
        """Counts a failure and returns the error to raise."""
        what = _NAMES.get(number, "EIO")
        self.disk.fired[f"{kind}: {what}"] += 1
        return DiskError(kind, path, f"made to fail: {errno.errorcode[number]}", errno=number)

    def create(self, path: Path, size_bytes: int = 0) -> File:
        failure = self.begin("create", path)
        if self.disk.names.exists(path):
            raise FileExistsError(errno.EEXIST, "the file exists", str(path))
        if self.disk.open_errno:
            raise self.fail("create", path, self.disk.open_errno)
        if not failure and size_bytes > self.disk.free_bytes():
            failure = errno.ENOSPC
        if failure:
            raise self.fail("create", path, failure)
        inode = self.disk.new_inode(size_bytes)
        self.disk.names.link(path, inode)
        self.finish("create", path)
        return SimFile(self, path, inode)

    def open(self, path: Path, *, writable: bool = False) -> File:
        self.check()
        inode = self.disk.names.find(path)
        if inode is None:
            raise FileNotFoundError(path)
        if self.disk.open_errno:
            raise self.fail("open", path, self.disk.open_errno)
        return SimFile(self, path, inode)

    @property
    def throttled(self) -> DiskSession:
        return self

    def cancel_bulk_io(self) -> None:
        """Does nothing, because simulated I/O is not throttled."""

    def detach(self, path: Path) -> Callable[[], None]:
        self.unlink(path)
        self.sync_dir(path.parent)
        return lambda: None

    def exists(self, path: Path) -> bool:
        self.check()
        return self.disk.names.exists(path)

    def list(self, directory: Path) -> list[str]:
        self.check()
        return self.disk.names.list(directory)

    def make_dir(self, path: Path) -> None:
        if self.exists(path):
            return
        if failure := self.begin("make dir", path):
            raise self.fail("make dir", path, failure)
        self.disk.names.link(path, None)
        self.finish("make dir", path)

    def rename(self, source: Path, target: Path) -> None:
        failure = self.begin("rename", source)
        if not failure and self.disk.names.find(source) is None:
            failure = errno.ENOENT
        if failure:
            raise self.fail("rename", source, failure)
        self.disk.names.rename(source, target)
        self.finish("rename", source)

    def unlink(self, path: Path) -> None:
        self.check()
        if self.disk.names.find(path) is None:
            return
        if failure := self.begin("unlink", path):
            raise self.fail("unlink", path, failure)
        self.disk.names.unlink(path)
        self.finish("unlink", path)

    def sync_dir(self, path: Path) -> None:
        if failure := self.begin("sync dir", path):
            raise self.fail("sync dir", path, failure)
        self.disk.names.sync(path)
        self.disk.durable_changes += 1
        self.finish("sync dir", path)

    def free_bytes(self, path: Path) -> int:
        self.check()
        return self.disk.free_bytes()

    def size(self, path: Path) -> int:
        self.check()
        inode = self.disk.names.find(path)
        return 0 if inode is None else inode.footprint_bytes()

    def freeable_bytes(self, path: Path) -> int:
        return self.size(path)

    def device(self, path: Path) -> int:
        return 0


class SimFile:
    """An open file of a session (see `kvstore.store.storage.disk.File`)."""

    __slots__ = ("_disk", "_inode", "_session", "path")

    def __init__(self, session: DiskSession, path: Path, inode: Inode) -> None:
        self.path = path
        self._session = session
        self._disk = session.disk
        self._inode = inode

    def size(self) -> int:
        self._session.check()
        return self._inode.size

    def read_at(self, offset: int, size_bytes: int) -> bytes:
        self._session.check()
        self._disk.spend("read", size_bytes)
        if failure := self._disk.failure_of("read", self.path):
            raise self._session.fail("read", self.path, failure)
        if self._inode.unreadable and not self._inode.is_readable(offset, size_bytes):
            raise self._session.fail("read", self.path, errno.EIO)
        return self._inode.read(offset, size_bytes)

    def write_at(self, offset: int, data: bytes) -> None:
        failure = self._session.begin("write", self.path, len(data))
        inode, disk = self._inode, self._disk
        data = bytes(data)
        growth = offset + len(data) - inode.size
        if not failure and growth > 0 and growth > disk.free_bytes():
            failure = errno.ENOSPC
        if failure:
            # A failed write may have written any number of whole sectors.
            sectors = disk.prng.below(len(data) // SECTOR_BYTES + 1)
            if sectors and failure != errno.ENOSPC:
                disk.fired["write cut short"] += 1
                inode.write(offset, data[: sectors * SECTOR_BYTES])
            raise self._session.fail("write", self.path, failure)
        inode.write(offset, data)
        self._session.finish("write", self.path)

    def datasync(self) -> None:
        failure = self._session.begin("sync", self.path)
        disk = self._disk
        disk.durable_changes += 1
        if failure:
            self._inode.sync_failed(disk.prng)
            raise self._session.fail("sync", self.path, failure)
        if not self._inode.sync():
            disk.fired["sync: pretended success"] += 1
        self._session.finish("sync", self.path)

    def bypass_cache(self) -> None:
        """Does nothing."""

    def drop_cache(self) -> None:
        self._session.check()
        if self._inode.drop_cache():
            self._disk.fired["lies dropped from the cache"] += 1

    def close(self) -> None:
        pass


class DurableView:
    """A read-only `Disk` that shows only durable data."""

    def __init__(self, disk: VirtualDisk) -> None:
        self._disk = disk

    def open(self, path: Path, *, writable: bool = False) -> File:
        inode = self._disk.names.find(path, durable=True)
        if inode is None:
            raise FileNotFoundError(path)
        assert not writable, "a view"
        return _DurableFile(path, inode)

    def exists(self, path: Path) -> bool:
        return self._disk.names.exists(path, durable=True)

    def list(self, directory: Path) -> list[str]:
        return self._disk.names.list(directory, durable=True)

    @property
    def throttled(self) -> Disk:
        raise AssertionError("a view")

    def cancel_bulk_io(self) -> None:
        raise AssertionError("a view")

    def detach(self, path: Path) -> Callable[[], None]:
        raise AssertionError("a view")

    def create(self, path: Path, size_bytes: int = 0) -> File:
        raise AssertionError("a view")

    def make_dir(self, path: Path) -> None:
        raise AssertionError("a view")

    def rename(self, source: Path, target: Path) -> None:
        raise AssertionError("a view")

    def unlink(self, path: Path) -> None:
        raise AssertionError("a view")

    def sync_dir(self, path: Path) -> None:
        raise AssertionError("a view")

    def free_bytes(self, path: Path) -> int:
        return 0

    def size(self, path: Path) -> int:
        raise AssertionError("a view")

    def freeable_bytes(self, path: Path) -> int:
        return self.size(path)

    def device(self, path: Path) -> int:
        return 0


class _DurableFile:
    __slots__ = ("_inode", "path")

    def __init__(self, path: Path, inode: Inode) -> None:
        self.path = path
        self._inode = inode

    def size(self) -> int:
        return self._inode.medium_size

    def read_at(self, offset: int, size_bytes: int) -> bytes:
        return self._inode.read(offset, size_bytes, durable=True)

    def write_at(self, offset: int, data: bytes) -> None:
        raise AssertionError("a view")

    def datasync(self) -> None:
        """Does nothing, because the data is already durable."""

    def bypass_cache(self) -> None:
        """Does nothing."""

    def drop_cache(self) -> None:
        """Does nothing, because there is no cache."""

    def close(self) -> None:
        """Does nothing."""
