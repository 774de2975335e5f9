"""Takes over a snapshot that the leader has sent, and installs it when Raft accepts it."""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from pathlib import Path
from typing import Protocol

from kvstore.base import faults
from kvstore.store.member.data.disk_space import DiskSpace
from kvstore.store.member.data.member_files import SnapshotFile
from kvstore.store.member.data.snapshots import Snapshots
from kvstore.store.member.data.storage_context import StorageContext
from kvstore.store.member.data.store_streams import StoreStreams
from kvstore.store.member.data.store_swaps import StoreSwaps
from kvstore.store.storage.errors import NoSpaceError
from raft.messages import InstallSnapshot
from raft.node import Persist
from raft.types import SnapshotMeta

_LOG = logging.getLogger(__name__)


class _Runtime(StorageContext, Protocol):
    """The part of `MemberRuntime` that installing snapshots uses."""

    snapshots: Snapshots
    space: DiskSpace
    streams: StoreStreams
    swaps: StoreSwaps


class SnapshotInstaller:
    """Follows an incoming snapshot from the leader's offer to its installation."""

    def __init__(self, runtime: _Runtime) -> None:
        self._runtime = runtime
        self._files = runtime.opened.files
        self._snapshots = runtime.snapshots
        self._swaps = runtime.swaps
        self._transfer: asyncio.Future[None] | None = None
        self._size_bytes = 0
        """The latest incoming transfer, and the size of its snapshot."""
        self._extracts = True
        """Whether that transfer extracts the store, or writes only the snapshot."""

    async def offered(self, size_bytes: int, transfer: asyncio.Future[None]) -> bool:
        """Reserves the space for a snapshot until its transfer has ended. Raises StorageError.

        Returns whether there is also space for its store. Otherwise `install` extracts that in
        place of the old one.
        """
        self._remove_uninstalled()
        self._transfer, self._size_bytes = transfer, size_bytes
        # The installation starts a segment before it frees anything.
        file_bytes = size_bytes + self._runtime.config.wal_segment_bytes
        reserve = partial(self._runtime.space.reserve, "the leader's snapshot")
        try:
            reservation = await reserve(file_bytes + size_bytes, essential=False)
            self._extracts = True
        except NoSpaceError:
            growth_bytes = max(size_bytes - self._files.store_sizes().total_bytes, 0)
            reservation = await reserve(file_bytes + growth_bytes)
            self._extracts = False
        transfer.add_done_callback(lambda _transfer: reservation.release())
        return self._extracts

    def remove_abandoned(self) -> None:
        """Like `_remove_uninstalled`, but does nothing during a transfer."""
        if self._transfer is None or self._transfer.done():
            self._remove_uninstalled()

    def _remove_uninstalled(self) -> None:
        """Removes snapshots that a stop, a crash or a new term kept from being installed.

        Such a file could be the newest state left to salvage, so call this only after a message
        from a leader: unless it has just been deposed, it has every committed entry. No transfer
        may be in progress.
        """
        self._discard_prepared()
        raft = self._runtime.core.raft
        for file in self._snapshots.retained:
            if file.index > raft.commit_index and raft.pending_snapshot is None:
                self._files.discard(file.path)
                self._snapshots.rescan()

    async def prepare(self, meta: SnapshotMeta, path: Path) -> None:
        """Prepares a received and verified snapshot before it is passed to Raft.

        Raises StorageError if it cannot be installed, in which case the sender retries later.
        """
        files, copies = self._files, self._runtime.copies
        if meta.index <= self._runtime.core.raft.commit_index:
            await copies.run(lambda: files.discard(files.received_store))
            return
        try:
            if self._extracts:
                await self._adopt_store(meta)
            else:
                file = SnapshotFile(meta.index, meta.term, path)
                await copies.run(lambda: files.verify_snapshot(file, lambda: self._swaps.closed))
        except BaseException:
            copies.submit(lambda: self._discard(path), lambda _value, _error: None)
            raise

    def received(self, message: InstallSnapshot, path: Path) -> None:
        """Passes a received and verified snapshot to Raft, and discards it if Raft does not need
        it."""
        runtime = self._runtime
        runtime.core.receive([message])
        runtime.loop.turn_now()
        meta = message.meta
        if runtime.core.raft.pending_snapshot == meta:
            self._snapshots.retained = [
                *self._snapshots.retained,
                SnapshotFile(meta.index, meta.term, path),
            ]
            return
        _LOG.info("discarding the snapshot at index %d, which is not needed", meta.index)
        self._discard_prepared()
        runtime.copies.submit(lambda: self._discard(path), lambda _value, _error: None)

    def _discard(self, path: Path) -> None:
        """Removes a received snapshot that was not needed. Runs in the copy thread.

        The file is kept if it is among the retained snapshots. That happens when a lost
        acknowledgment made the leader resend the snapshot that this member's WAL starts from, or
        when the snapshot has since been received again and accepted.
        """
        if all(path != file.path for file in self._snapshots.retained):
            self._files.discard(path)

    async def _adopt_store(self, meta: SnapshotMeta) -> None:
        """Makes the extracted store the next one. Raises StorageError."""
        runtime = self._runtime
        async with self._swaps.lock:
            if self._swaps.closed:
                return
            self._swaps.prepared = None
            runtime.snapshots.hold_copies()  # A copy of the old store would occupy the thread.
            try:
                await runtime.copies.run(self._files.adopt_received_store)
            finally:
                runtime.snapshots.allow_copies()
            self._swaps.prepared = meta

    def _discard_prepared(self) -> None:
        """Discards the prepared store, unless Raft is waiting to install its snapshot."""
        if self._swaps.prepared not in (None, self._runtime.core.raft.pending_snapshot):
            self._swaps.prepared = None
            files = self._runtime.opened.files
            self._runtime.copies.submit(files.drop_next_store, lambda _value, _error: None)

    async def install(self, persist: Persist) -> None:
        """Installs the received snapshot of `persist`.

        1. Reset the WAL to the snapshot. After a crash before this step, the old WAL and store
           remain in use, and the snapshot is just a spare.
        2. Replace the store with the prepared one, or else extract it in place of the old one.
           After a crash, recovery finds no store that the WAL continues from, and rebuilds it.
        """
        runtime = self._runtime
        core = runtime.core
        meta = persist.snapshot
        assert meta is not None
        async with self._swaps.lock:
            if self._swaps.closed:
                return  # The snapshot file stays, and the leader will resend what is missing.
            await runtime.streams.wait_opened()
            core.pause()
            await self._swaps.quiesce()
            hard_state = core.hard_state_after_snapshot(persist)
            faults.point("install.before")
            source = None if self._swaps.prepared == meta else meta
            self._swaps.prepared = None
            runtime.snapshots.hold_copies()
            try:
                await runtime.loop.disk.run(
                    lambda: runtime.opened.wal.reset(meta.index, meta.term, hard_state)
                )
                faults.point("install.log_reset")
                # The space that the old store frees must not go to the leader's next offer.
                with runtime.space.claim(0 if source is None else self._size_bytes):
                    machine = await self._swaps.take_next_store(source)
            finally:
                runtime.snapshots.allow_copies()
            faults.point("install.store_replaced")
            batch = core.installed(persist, machine)
            core.hub.restored()
            runtime.snapshots.rescan()
            runtime.loop.installed(persist, batch)
            faults.point("install.after")
            _LOG.info("installed snapshot at index %d, term %d", meta.index, meta.term)
