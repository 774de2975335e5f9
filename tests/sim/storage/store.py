"""The simulator's store engine: `MemoryStore` instances backed by files on the virtual disk.

They model LMDB as the product uses it. An unsynced commit survives a process crash. After a power
loss, the file holds an older state, a mixture of two states, or garbage. Corruption at rest is
detected on the next read. Files that hold an image, from a snapshot or a compacted copy, can be
opened as stores.
"""

from __future__ import annotations

import errno
import hashlib
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from kvstore.store.storage.errors import (
    CopyCanceledError,
    StoreCorruptError,
    StoreFailedError,
    StoreFullError,
)
from kvstore.store.storage.store import ReadTxn, TableSpec
from tests.sim.prng import Prng
from tests.sim.storage.session import DiskSession
from tests.sim.storage.virtual_file import Inode
from tests.support.memory_store import MemoryReadTxn, MemoryStore, MemoryWriteTxn

__all__ = ("SimStore", "SimStoreEngine", "has_corrupt_pages")

_ROTTEN: Final = b"pages that only a verification notices"
"""Ends each copy of a store that has such pages."""


def has_corrupt_pages(inode: Inode) -> bool:
    """Returns whether a store, or a copy of one, has corruption that reads do not notice."""
    return inode.image_rotten or (inode.image is None and _ROTTEN in inode.read(0, inode.size))


class TablesImage:
    """The immutable tables of one committed state (see `virtual_file.Image`)."""

    def __init__(self, tables: Mapping[str, Any]) -> None:
        self.tables = tables
        self.size_bytes: int = sum(table.size_bytes for table in tables.values())
        self._fingerprint: bytes | None = None

    def mixed_with(self, older: TablesImage | None, prng: Prng) -> TablesImage:
        if older is None:
            return self
        return TablesImage(
            {
                name: older.tables[name] if prng.chance(1, 2) else table
                for name, table in self.tables.items()
            }
        )

    def fingerprint(self) -> bytes:
        if self._fingerprint is None:
            digest = hashlib.blake2b(digest_size=16)
            for name, table in self.tables.items():
                digest.update(name.encode())
                for block in table.blocks:
                    digest.update(repr((block.keys, block.values)).encode())
            self._fingerprint = digest.digest()
        return self._fingerprint


class SimStore(MemoryStore):
    """A store in a file of the virtual disk."""

    def __init__(
        self, session: DiskSession, path: Path, inode: Inode, tables: Sequence[TableSpec]
    ) -> None:
        super().__init__(tables)
        self._session = session
        self._path = path
        self._inode = inode
        if isinstance(inode.image, TablesImage):
            self._tables = dict(inode.image.tables)
        elif inode.size:
            content = inode.read(0, inode.size)
            inode.image_rotten |= content.endswith(_ROTTEN)
            self._tables = MemoryStore.from_image(tables, [content.removesuffix(_ROTTEN)])._tables
        inode.image = TablesImage(self._tables)
        if not inode.unsynced and inode.image_synced is None:
            inode.image_synced = inode.image

    @property
    def disk(self) -> DiskSession:
        """The disk session that holds the store."""
        return self._session

    def read(self) -> MemoryReadTxn:
        self._check_intact()
        return super().read()

    def write(self, *, long: bool = False) -> MemoryWriteTxn:
        self._check_intact()
        return super().write(long=long)

    def commit(self, tables: dict[str, Any]) -> None:
        image = TablesImage(tables)
        try:
            failure = self._session.begin("store commit", self._path)
        finally:
            self._writing = False
        growth = image.size_bytes - self._inode.footprint_bytes()
        if not failure and growth > 0 and growth > self._session.disk.free_bytes():
            failure = errno.ENOSPC
        if failure:
            reason = str(self._session.fail("store commit", self._path, failure))
            if failure == errno.ENOSPC:
                raise StoreFullError(self._path, reason)
            raise StoreFailedError(self._path, "committing", reason)
        super().commit(tables)
        self._inode.image = image
        self._session.finish("store commit", self._path)

    def sync(self) -> None:
        super().sync()
        if failure := self._session.begin("store sync", self._path):
            reason = str(self._session.fail("store sync", self._path, failure))
            raise StoreFailedError(self._path, "syncing", reason)
        self._inode.image_synced = self._inode.image
        self._session.finish("store sync", self._path)

    def copy_into(
        self,
        txn: ReadTxn,
        write: Callable[[bytes], object],
        *,
        stop: Callable[[], bool] = lambda: False,
    ) -> None:
        super().copy_into(txn, write, stop=stop)
        if self._inode.image_rotten:
            write(_ROTTEN)

    def copy_to(self, path: Path, *, stop: Callable[[], bool] = lambda: False) -> None:
        txn = self.read()
        file = self._session.create(path)
        position = 0

        def append(chunk: bytes) -> None:
            nonlocal position
            file.write_at(position, chunk)
            position += len(chunk)

        try:
            self.copy_into(txn, append, stop=stop)
            file.datasync()
        except CopyCanceledError:
            self._session.unlink(path)
            raise CopyCanceledError(path) from None
        finally:
            txn.close()
            file.close()

    def _check_intact(self) -> None:
        self._session.check()
        if self._inode.image_damaged:
            raise StoreCorruptError(self._path, "a record", "its checksum is wrong")


class SimStoreEngine:
    """Opens stores for one process."""

    def __init__(self, session: DiskSession) -> None:
        self._session = session

    def verify(self, path: Path) -> None:
        """Raises StoreCorruptError if a store or a snapshot's image is corrupt."""
        self._session.check()
        inode = self._session.disk.names.find(path)
        if inode is None:
            raise FileNotFoundError(path)
        if inode.image_damaged or has_corrupt_pages(inode):
            raise StoreCorruptError(path, "a record", "its checksum is wrong")

    def open(self, path: Path, tables: Sequence[TableSpec], quota_bytes: int = 0) -> SimStore:
        """Opens or creates a store. Raises StoreCorruptError if the file is not a valid store.

        The quota is ignored, because there is no memory map to size.
        """
        self._session.check()
        names = self._session.disk.names
        inode = names.find(path)
        if inode is None:
            self._session.create(path)
            inode = names.find(path)
            assert inode is not None
        if inode.image_damaged:
            raise StoreCorruptError(path, "its page structure", "not a page of a store")
        return SimStore(self._session, path, inode, tables)
