"""When snapshot files are made, for whom, and what may be forgotten after that.

*Periodic* snapshots let the log be cut. One is made when the log has grown by max(64 MiB, half the
database) and by at least --snapshot-count entries since the last one, so that copying stays cheap
compared with writing.

A *follower* that has fallen behind the log on disk gets the newest file there is, and then the log
since. If that part of the log is long, a new file is made for it without sparing the disk, because
applying a log takes several times as long as copying the result. In both cases the log goes on
behind the file. So the time that this takes depends on the size of the data, and not on what is
written meanwhile.

A file counts once it is synced, its directory is synced, and it was read back by checksum. The log
is released only as far as the older of the kept files covers it. If the newest file turns out to be
damaged, the one before it still leads up to the present. Entries that a follower still needs stay
for one snapshot more; after that it needs a new one.
"""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from typing import Protocol

from kvstore.base import faults
from kvstore.store.node.data.directory import SnapshotFile
from kvstore.store.node.data.interfaces import StorageContext
from kvstore.store.node.limits import (
    LOG_BEHIND_SNAPSHOT_BYTES,
    SNAPSHOT_CHECK_S,
    SNAPSHOT_FILES_KEPT,
    SNAPSHOT_RETRY_S,
    SNAPSHOT_SEND_RETRY_S,
)
from kvstore.store.node.transport import PeerTransport
from kvstore.store.storage.errors import CopyStopped, StorageError, StoreCorrupt
from raft.errors import RaftError
from raft.messages import InstallSnapshot
from raft.types import SnapshotMeta

__all__ = ("Snapshots",)

_LOG = logging.getLogger(__name__)


class _StoreReplacer(Protocol):
    async def prepare(self, meta: SnapshotMeta, /) -> None: ...

    def forget(self, meta: SnapshotMeta, /) -> None: ...


class _Runtime(StorageContext, Protocol):
    """The part of `Running` that snapshots use."""

    peers: PeerTransport

    @property
    def swaps(self) -> _StoreReplacer: ...


class Snapshots:
    """Makes, sends and receives the snapshot files of one member."""

    def __init__(self, running: _Runtime) -> None:
        self._running = running
        self._files = running.opened.files
        self._making = asyncio.Lock()
        self._copies_held = False
        self._sends: dict[int, asyncio.Task[None]] = {}
        self._periodic: asyncio.Task[None] | None = None
        self._kept: list[SnapshotFile] = []
        """The files from which this member may have to start."""
        self.latest: SnapshotFile | None = None
        """The newest file that the state has reached."""
        self._look()
        self._sent: dict[int, int] = {}
        """The index of the snapshot that each of these followers is being sent. They will need
        the log behind it."""
        self._covered = 0
        """How far the older of the files covered the log before the newest one was made."""

    def start(self) -> None:
        """Begins to check whether a periodic snapshot is due."""
        self._periodic = asyncio.get_running_loop().create_task(self._make_periodically())

    async def stop(self) -> None:
        """Gives up copies and sends under way."""
        self._copies_held = True
        tasks = [*self._sends.values()]
        if self._periodic is not None:
            tasks.append(self._periodic)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def hold_copies(self) -> None:
        """Stops copies under way and begins no others, because the store is about to be closed."""
        self._copies_held = True

    def allow_copies(self) -> None:
        """Copies may be made again."""
        self._copies_held = False

    # ---- making ----------------------------------------------------------------------------

    async def _make_periodically(self) -> None:
        while True:
            await asyncio.sleep(SNAPSHOT_CHECK_S)
            try:
                self._files.check_written()
                if self.due():
                    await self.make()
            except CopyStopped:
                continue
            except StoreCorrupt as error:
                self._running.loop.broken(error)
            except StorageError as error:
                # The log goes on growing, and the next attempt may find room.
                _LOG.error("no snapshot could be made: %s", error)
                await asyncio.sleep(SNAPSHOT_RETRY_S)
            except Exception:
                # If the member gave up here, the log would fill the disk.
                _LOG.exception("no snapshot could be made; trying again")

    def due(self) -> bool:
        """Whether the log has grown enough since the last snapshot."""
        running = self._running
        if self._copies_held or not self._files.store_open:
            return False  # The store is being replaced.
        since = self.latest.index if self.latest is not None else 0
        applied = running.core.applier.applied_index
        if applied > since and (self._lacks_a_second(applied) or faults.maybe("snapshot.now")):
            return True
        config = running.config
        if applied - since < config.snapshot_count:
            return False
        grown = running.opened.wal.size_bytes_since(since)
        in_use_bytes = self._files.store_sizes().in_use_bytes
        return grown >= max(config.snapshot_min_wal_bytes, in_use_bytes // 2)

    def _lacks_a_second(self, applied: int) -> bool:
        """Whether the log begins behind a single file, as it does for a new member or
        after an installation. Damage in that file would cost this member its state at
        the next power loss."""
        floor = self._running.core.raft.floor_index
        usable = [file for file in self._kept if floor <= file.index <= applied]
        return floor > 0 and len(usable) < SNAPSHOT_FILES_KEPT

    async def make(self, *, awaited: bool = False) -> SnapshotFile:
        """Makes a snapshot file of the present. After that the log before the
        previous one is released.

        `awaited`: a follower waits for it.
        """
        running = self._running
        async with self._making:
            running.core.applier.settle()
            self._files.refuse_without_room()
            with running.metrics.backend_snapshot_seconds.time():
                made = await running.copies.run(
                    lambda: self._files.write_snapshot(
                        running.cluster_id, stop=lambda: self._copies_held, awaited=awaited
                    )
                )
            self.latest = made
            _LOG.info("snapshot at index %d, term %d", made.index, made.term)
            await running.copies.run(lambda: self._files.prune(SNAPSHOT_FILES_KEPT))
            self._kept = self._files.snapshots()  # Another file may have come meanwhile.
            unneeded = self._unneeded()
            running.core.raft.compact_log(unneeded)
            try:
                removed = await running.loop.disk.run(lambda: running.opened.wal.release(unneeded))
                for give_back in removed:
                    await running.copies.run(give_back)
            except StorageError as error:
                running.loop.broken(error)
            return made

    def _unneeded(self) -> int:
        """The last entry that the log on disk may release."""
        raft = self._running.core.raft
        # A file that was received but not installed may be ahead of the state.
        covered, before = min(min(self._kept).index, raft.applied_index), self._covered
        self._covered = covered
        needed = [
            follower.match
            for follower in raft.progress().values()
            if follower.recent_active and follower.match >= raft.floor_index
        ]
        return max(min([covered, *needed, *self._sent.values()]), min(before, covered))

    # ---- sending ---------------------------------------------------------------------------

    def send(self, peer_id: int) -> None:
        """Sends a snapshot to a follower in the background, and tells Raft how that ended."""
        if peer_id in self._sends:
            return
        task = asyncio.get_running_loop().create_task(self._send(peer_id))
        self._sends[peer_id] = task

    async def _send(self, peer_id: int) -> None:
        running = self._running
        core = running.core
        sent: int | None = None
        try:
            before = self.latest
            file = await self._usable()
            self._sent[peer_id] = file.index
            meta = await self._checked(file, just_made=file != before)
            message = core.raft.snapshot_message(peer_id, meta)
            _LOG.info("sending the snapshot of index %d to %x", file.index, peer_id)
            if await running.peers.send_snapshot(peer_id, message, file.path):
                sent = file.index
        except StoreCorrupt as error:
            running.loop.broken(error)
        except (StorageError, RaftError, OSError, EOFError, TimeoutError) as error:
            _LOG.warning("could not send a snapshot to %x: %s", peer_id, error)
        except Exception:
            # Raft waits for the outcome of this snapshot, and must get it whatever went wrong.
            _LOG.exception("could not send a snapshot to %x", peer_id)
        finally:
            self._sent.pop(peer_id, None)
        if sent is None:
            await asyncio.sleep(SNAPSHOT_SEND_RETRY_S)
        # This comes first, because once Raft knows the outcome it may ask for the next snapshot,
        # and must not find this member busy.
        del self._sends[peer_id]
        core.raft.report_snapshot(peer_id, sent)
        running.loop.wake()

    async def _checked(self, file: SnapshotFile, *, just_made: bool) -> SnapshotMeta:
        try:
            return await self._running.copies.run(
                lambda: self._files.check_snapshot(file, just_made=just_made)
            )
        except StorageError:
            # It was damaged after it was made, so the next attempt makes another one.
            self.latest = None
            raise

    async def _usable(self) -> SnapshotFile:
        """A file behind which the log goes on, and not for long. If there is none,
        a new one is made."""
        if self.latest is not None and self._is_usable(self.latest):
            return self.latest
        if self._making.locked():
            # If somebody is making one already, it may serve this follower as well.
            async with self._making:
                pass
            if self.latest is not None and self._is_usable(self.latest):
                return self.latest
        return await self.make(awaited=True)

    def _is_usable(self, file: SnapshotFile) -> bool:
        running = self._running
        if file.index < running.core.raft.floor_index:
            return False
        since = running.opened.wal.size_bytes_since(file.index)
        return since <= max(LOG_BEHIND_SNAPSHOT_BYTES, self._files.store_sizes().in_use_bytes // 8)

    # ---- receiving -------------------------------------------------------------------------

    async def prepare(self, meta: SnapshotMeta, path: Path) -> None:
        """A verified file has arrived, and Raft does not know it yet. Raises StorageError if it
        cannot be installed here; the sender then tries again later."""
        running = self._running
        if meta.index <= running.core.raft.commit_index:
            return
        try:
            await running.swaps.prepare(meta)
        except BaseException:
            running.copies.submit(lambda: self._discard(path), lambda _value, _error: None)
            raise

    def received(self, message: InstallSnapshot, path: Path) -> None:
        """A verified file has arrived, and Raft decides whether it is wanted."""
        running = self._running
        running.core.receive([message])
        running.loop.turn_now()
        meta = message.meta
        if running.core.raft.wanted_snapshot == meta:
            self._kept = [*self._kept, SnapshotFile(meta.index, meta.term, path)]
            return
        _LOG.info("the snapshot of index %d is not needed", meta.index)
        running.swaps.forget(meta)
        running.copies.submit(lambda: self._discard(path), lambda _value, _error: None)

    def _discard(self, path: Path) -> None:
        """Removes a file that was not needed when it came, in the thread of the copies.

        If word of its first arrival was lost, it was sent once more. Then it has taken the place of
        the very file behind which this member's log begins. Or it has come again since and is
        needed. In both cases it stays.
        """
        if all(path != file.path for file in self._kept):
            self._files.discard(path)

    def installed(self) -> None:
        """A received snapshot is now this member's newest one."""
        self._look()

    def _look(self) -> None:
        self._kept = self._files.snapshots()
        # A file that was received and never installed may belong to another history, because after
        # --force-new-cluster other entries have taken its place.
        applied = self._running.core.applier.applied_index
        self.latest = max((file for file in self._kept if file.index <= applied), default=None)
