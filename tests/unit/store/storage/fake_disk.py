"""An in-memory disk that loses unsynced data, tears writes and fails on demand."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from kvstore.store.storage.disk import File
from kvstore.store.storage.errors import DiskError

SECTOR_BYTES = 512


Choose = Callable[[int], int]
"""Maps n to an integer in [0, n)."""


class Crashed(BaseException):
    """A simulated host crash. It is not an Exception, so the code under test cannot catch it."""


class _Inode:
    def __init__(self, size_bytes: int) -> None:
        self.durable = bytearray()
        self.content = bytearray(size_bytes)
        self.unsynced: list[tuple[int, bytes]] = [(0, bytes(size_bytes))]


class FakeFile:
    def __init__(self, disk: FakeDisk, path: Path, inode: _Inode) -> None:
        self.path = path
        self._disk = disk
        self._inode = inode

    def size(self) -> int:
        return len(self._inode.content)

    def read_at(self, offset: int, size_bytes: int) -> bytes:
        return bytes(self._inode.content[offset : offset + size_bytes])

    def write_at(self, offset: int, data: bytes) -> None:
        self._disk.step("write", self.path)
        content = self._inode.content
        if len(content) < offset + len(data):
            content.extend(bytes(offset + len(data) - len(content)))
        content[offset : offset + len(data)] = data
        self._inode.unsynced.append((offset, bytes(data)))

    def datasync(self) -> None:
        self._disk.step("datasync", self.path)
        self._inode.durable[:] = self._inode.content
        self._inode.unsynced.clear()

    def bypass_cache(self) -> None:
        """Does nothing."""

    def drop_cache(self) -> None:
        pass

    def close(self) -> None:
        pass


class FakeDisk:
    """A `Disk` whose `crash` leaves one of the states that a power loss could."""

    def __init__(self) -> None:
        self._names: dict[Path, _Inode] = {}
        self._durable_names: dict[Path, _Inode] = {}
        self._unsynced_names: list[tuple[str, Path, Path | None, _Inode | None]] = []
        self._directories: set[Path] = {Path("/")}
        self.steps = 0
        self.crash_at = -1
        """The step (write, sync, create, …) before which to crash."""
        self.fail_at = -1
        """The step that raises DiskError."""

    def step(self, action: str, path: Path) -> None:
        if self.steps == self.crash_at:
            raise Crashed
        self.steps += 1
        if self.steps - 1 == self.fail_at:
            raise DiskError(action, path, "made to fail")

    def create(self, path: Path, size_bytes: int = 0) -> File:
        self.step("create", path)
        if path in self._names:
            raise FileExistsError(path)
        inode = _Inode(size_bytes)
        self._change("create", path, None, inode)
        return FakeFile(self, path, inode)

    def open(self, path: Path, *, writable: bool = False) -> File:
        if path not in self._names:
            raise FileNotFoundError(path)
        return FakeFile(self, path, self._names[path])

    @property
    def throttled(self) -> FakeDisk:
        return self

    def cancel_bulk_io(self) -> None:
        """Does nothing, because this disk is never throttled."""

    def detach(self, path: Path) -> Callable[[], None]:
        self.unlink(path)
        self.sync_dir(path.parent)
        return lambda: None

    def exists(self, path: Path) -> bool:
        return path in self._names or path in self._directories

    def list(self, directory: Path) -> list[str]:
        return sorted(path.name for path in self._names if path.parent == directory)

    def make_dir(self, path: Path) -> None:
        self._directories.add(path)

    def rename(self, source: Path, target: Path) -> None:
        self.step("rename", source)
        self._change("rename", source, target, None)

    def unlink(self, path: Path) -> None:
        if path in self._names:
            self.step("unlink", path)
            self._change("unlink", path, None, None)

    def sync_dir(self, path: Path) -> None:
        self.step("sync_dir", path)
        self._durable_names = dict(self._names)
        self._unsynced_names.clear()

    def free_bytes(self, path: Path) -> int:
        return 1 << 40

    def size(self, path: Path) -> int:
        return len(self.content(path)) if path in self._names else 0

    def freeable_bytes(self, path: Path) -> int:
        return self.size(path)

    def device(self, path: Path) -> int:
        return 0

    def content(self, path: Path) -> bytearray:
        """Returns a file's mutable contents, so that tests can corrupt them."""
        return self._names[path].content

    def resize(self, path: Path, size_bytes: int) -> None:
        """Truncates a file or extends it with zeros."""
        content = self._names[path].content
        del content[size_bytes:]
        content.extend(bytes(size_bytes - len(content)))

    def crash(self, choose: Choose) -> None:
        """Loses unsynced data: all, none, a suffix, or arbitrary sectors of arbitrary writes."""
        self.crash_at = self.fail_at = -1
        names = dict(self._durable_names)
        for change in _surviving(self._unsynced_names, choose):
            _apply(names, *change)
        for inode in {id(inode): inode for inode in names.values()}.values():
            for offset, data in _surviving(inode.unsynced, choose):
                _write_some_sectors(inode.durable, offset, data, choose)
            inode.unsynced.clear()
            inode.content = bytearray(inode.durable)
        self._names = names
        self._durable_names = dict(names)
        self._unsynced_names.clear()

    def _change(self, kind: str, path: Path, target: Path | None, inode: _Inode | None) -> None:
        change = (kind, path, target, inode)
        _apply(self._names, *change)
        self._unsynced_names.append(change)


def _surviving[T](unsynced: list[T], choose: Choose) -> list[T]:
    """Chooses the unsynced operations that reached the device, preserving their order."""
    how = choose(4)
    if how == 0:
        return []
    if how == 1:
        return unsynced
    if how == 2:
        return unsynced[: choose(len(unsynced) + 1)]
    return [each for each in unsynced if choose(2)]


def _apply(
    names: dict[Path, _Inode], kind: str, path: Path, target: Path | None, inode: _Inode | None
) -> None:
    if kind == "create" and inode is not None:
        names[path] = inode
    elif kind == "unlink":
        names.pop(path, None)
    elif kind == "rename" and target is not None and path in names:
        names[target] = names.pop(path)


def _write_some_sectors(durable: bytearray, offset: int, data: bytes, choose: Choose) -> None:
    """Applies a write either completely or for a random subset of its sectors."""
    if len(durable) < offset + len(data):
        durable.extend(bytes(offset + len(data) - len(durable)))
    whole = choose(2) == 0
    at = 0
    while at < len(data):
        size = min(SECTOR_BYTES - (offset + at) % SECTOR_BYTES, len(data) - at)
        if whole or choose(2) == 0:
            durable[offset + at : offset + at + size] = data[at : at + size]
        at += size
