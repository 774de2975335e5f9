"""Creates snapshots, and releases the WAL segments that they cover.

*Periodic* snapshots allow the WAL to be truncated. One is taken when the WAL has grown by max(64
MiB, half the database) and by at least --snapshot-count entries, which keeps the cost of copying
small relative to writing. Once the WAL has grown by 1 GiB, the number of entries no longer matters.
While disk space is short, `disk_space` has snapshots taken earlier, and fewer of them retained. A
backup or a transfer, for which someone is waiting, postpones a periodic snapshot by up to
SNAPSHOT_POSTPONEMENT_S.

A *follower* that is sent a file (see `snapshot_sender`) gets the newest one and the entries after
it. If there are many such entries, a new snapshot is taken for it without I/O throttling, because
replaying a log is several times slower than copying its result. That cancels a periodic snapshot in
progress if it is already too old. In both cases the WAL continues from the snapshot, so the
catch-up time depends on the data size, not on the write rate.

A snapshot is valid once it and its directory are synced and its content is verified. The WAL is
released only up to the older of the retained snapshots, so recovery still works if the newest one
turns out to be corrupt. Entries that a follower still needs are retained for one more snapshot;
after that the follower needs a snapshot itself.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import Protocol

from kvstore.base import faults
from kvstore.base.supervisor import Supervisor
from kvstore.store.member.data.disk_account import Reservation
from kvstore.store.member.data.disk_space import DiskSpace
from kvstore.store.member.data.member_files import SnapshotFile
from kvstore.store.member.data.storage_context import StorageContext
from kvstore.store.member.data.store_streams import StoreStreams
from kvstore.store.member.limits import (
    APPLY_BATCH_BYTES,
    LOG_BEHIND_SNAPSHOT_BYTES,
    SNAPSHOT_CHECK_S,
    SNAPSHOT_FILES_RETAINED,
    SNAPSHOT_MAX_WAL_BYTES,
    SNAPSHOT_POSTPONEMENT_S,
    SNAPSHOT_RETRY_S,
)
from kvstore.store.storage.errors import (
    CopyCanceledError,
    NoSpaceError,
    StorageError,
    StoreCorruptError,
)

_LOG = logging.getLogger(__name__)


class _Runtime(StorageContext, Protocol):
    """The part of `MemberRuntime` that snapshots use."""

    space: DiskSpace
    streams: StoreStreams


class Snapshots:
    """Creates and retains the snapshot files of one member."""

    def __init__(self, runtime: _Runtime, supervisor: Supervisor) -> None:
        self._runtime = runtime
        self._supervisor = supervisor
        self._files = runtime.opened.files
        self._create_lock = asyncio.Lock()
        self._replacing_log_to: int | None = None
        """The last index before the segment that an unfinished `replace_log` has started."""
        self._copies_held = False
        self.is_writing = False
        """Whether a snapshot is being copied from the store, or verified."""
        self._periodic_index = 0
        """The applied index when the last periodic snapshot began, or 0 if it was canceled."""
        self._due_since: float | None = None
        self.retained: list[SnapshotFile] = []
        """The snapshots from which this member may have to recover."""
        self.latest: SnapshotFile | None = None
        """The newest snapshot that is not ahead of the applied state."""
        self.rescan()
        self.sent: dict[int, int] = {}
        """The index of the snapshot being sent to each follower, which will need the entries after
        it."""
        self._covered = 0
        """The index of the older retained snapshot at the previous release."""

    def start(self) -> None:
        """Starts taking periodic snapshots."""
        self._supervisor.start("periodic", self._make_periodically)

    async def stop(self) -> None:
        """Cancels snapshot creation in progress."""
        self._copies_held = True
        await self._supervisor.stop()

    def hold_copies(self) -> None:
        """Aborts and blocks snapshot creation, because the store is about to be closed."""
        self._copies_held = True

    def is_held(self) -> bool:
        """Returns whether work on the store must stop. Usable from any thread."""
        return self._copies_held

    def allow_copies(self) -> None:
        """Unblocks snapshot creation after the next store has been written, or has failed."""
        self._copies_held = False

    # ---- creating --------------------------------------------------------------------------

    async def _make_periodically(self) -> None:
        clock, retry_at = self._runtime.core.clock, 0.0
        while True:
            await asyncio.sleep(SNAPSHOT_CHECK_S)
            try:
                self._files.check_written()
                if clock() < retry_at and not self._files.is_frozen:
                    continue
                # A snapshot in progress may make this one unnecessary, so do not queue behind it.
                if not self._create_lock.locked():
                    await self._make_if_due()
            except CopyCanceledError:
                continue
            except NoSpaceError as error:
                # `disk_space` has the log released before it fills the disk.
                _LOG.log(logging.DEBUG if self.latest else logging.ERROR, "%s", error)
                retry_at = clock() + SNAPSHOT_RETRY_S
            except StoreCorruptError as error:
                self._runtime.loop.fail(error)
            except StorageError as error:
                # The WAL keeps growing; a later attempt may find enough space.
                _LOG.error("cannot create a snapshot: %s", error)
                await asyncio.sleep(SNAPSHOT_RETRY_S)

    async def _make_if_due(self) -> None:
        core = self._runtime.core
        if self.due():
            if self._due_since is None:
                self._due_since = core.clock()
            postponed_until = self._due_since + SNAPSHOT_POSTPONEMENT_S
            if self.latest is None or self._runtime.space.account.is_tight:
                postponed_until = self._due_since

            def is_postponed() -> bool:
                return self._runtime.streams.is_active and core.clock() < postponed_until

            if is_postponed():
                return
            self._periodic_index = core.applier.applied_index
            await self.make(
                essential=self.latest is None,
                stop=lambda: self.is_held() or not self._periodic_index or is_postponed(),
            )
        self._due_since = None

    def due(self) -> bool:
        """Returns whether a periodic snapshot is due."""
        runtime = self._runtime
        if self._copies_held or not self._files.store_open:
            return False  # The store is being replaced.
        if self._files.is_frozen:
            is_installing = runtime.core.raft.pending_snapshot is not None
            return self.latest is None and not (is_installing or runtime.space.is_busy)
        since = self.latest.index if self.latest is not None else 0
        applied = runtime.core.applier.applied_index
        if applied > since and (
            self._needs_second_snapshot(applied) or faults.maybe("snapshot.now")
        ):
            return True
        grown = runtime.opened.wal.size_bytes_since(since) if applied > since else 0
        if applied - since < runtime.config.snapshot_count and grown < SNAPSHOT_MAX_WAL_BYTES:
            return False
        in_use_bytes = self._files.store_sizes().in_use_bytes
        return grown >= max(runtime.config.snapshot_min_wal_bytes, in_use_bytes // 2)

    def _needs_second_snapshot(self, applied: int) -> bool:
        """Returns whether recovery depends on a single snapshot, as after a bootstrap or install.

        If that file were corrupt, the member would lose its state at the next power failure.
        """
        if self.latest is not None and not self._runtime.space.account.has_space_for_copies(2):
            return False  # It would be removed again, to keep space for the next one.
        floor = self._runtime.core.raft.floor_index
        usable = [file for file in self.retained if floor <= file.index <= applied]
        return floor > 0 and len(usable) < SNAPSHOT_FILES_RETAINED

    async def make(
        self,
        *,
        awaited: bool = False,
        alone: bool = False,
        essential: bool = True,
        stop: Callable[[], bool] | None = None,
    ) -> SnapshotFile:
        """Takes a snapshot, and deletes the WAL segments that the previous snapshot covers.

        Set `awaited` if a follower is waiting for the snapshot. The result may then be a recent
        snapshot that another call has just completed. With `alone`, the new snapshot replaces all
        older ones and the whole WAL up to its index. `essential` is passed to `DiskSpace.reserve`.

        Raises CopyCanceledError as soon as `stop` returns True. The default for `stop` is
        `is_held`.
        """
        async with self._create_lock:
            if awaited and self.latest is not None and self._is_recent(self.latest.index):
                return self.latest
            with await self._reserve(essential):
                snapshot = await self._write(awaited, stop or self.is_held)
                if alone:
                    await self._retain_only(snapshot, snapshot.index)
                else:
                    await self._prune(SNAPSHOT_FILES_RETAINED, snapshot)
                    await self._release_through(self._unneeded())
            return snapshot

    async def _reserve(self, essential: bool) -> Reservation:
        while True:
            size_bytes = self._files.store_sizes().in_use_bytes
            space = self._runtime.space
            reservation = await space.reserve("a snapshot", size_bytes, essential=essential)
            growth_bytes = self._files.store_sizes().in_use_bytes - size_bytes
            if growth_bytes <= APPLY_BATCH_BYTES:
                return reservation
            reservation.release()  # The store has grown during the wait.

    async def _write(self, awaited: bool, stop: Callable[[], bool]) -> SnapshotFile:
        runtime = self._runtime
        if stop():
            raise CopyCanceledError(self._files.snapshot_dir)
        runtime.core.applier.flush()
        awaited |= self._files.is_frozen
        write = partial(self._files.write_snapshot, runtime.cluster_id, stop=stop, awaited=awaited)
        self.is_writing = True
        try:
            with runtime.metrics.backend_snapshot_seconds.time():
                snapshot = await runtime.copies.run(write)
        finally:
            self.is_writing = False
        self.latest = snapshot
        _LOG.info("saved snapshot at index %d, term %d", snapshot.index, snapshot.term)
        await runtime.space.thaw()
        return snapshot

    # ---- releasing -------------------------------------------------------------------------

    async def remove_spares(self) -> bool:
        """Retains only the newest snapshot, if it is intact, and the WAL segments after it.

        Returns whether there was anything else.
        """
        latest = self.latest
        if latest is None:
            return False
        through = self._runtime.opened.wal.segment_end(latest.index)
        if not through and all(file >= latest for file in self.retained):
            return False
        if await self.verify(latest):
            _LOG.info("disk space is short; retaining only snapshot %s", latest.path)
            await self._retain_only(latest, through)
        return True

    async def release_log(self) -> None:
        """Replaces all snapshots and the applied WAL segments with a new snapshot."""
        runtime = self._runtime
        async with self._create_lock:
            if runtime.opened.wal.segment_end(runtime.core.raft.applied_index):
                with await self._reserve(essential=True):
                    snapshot = await self._write(runtime.space.account.is_tight, self.is_held)
                    through = runtime.opened.wal.segment_end(snapshot.index)
                    await self._retain_only(snapshot, through)

    async def remove_all(self) -> None:
        """Removes the snapshots and WAL segments for which the frozen store stands in."""
        runtime = self._runtime
        if not self._files.is_frozen:
            return  # A snapshot has been installed meanwhile.
        applied = runtime.core.raft.applied_index
        self.latest = None
        for file in self.retained:
            if file.index <= applied:
                await runtime.copies.run(partial(self._files.discard, file.path))
        await runtime.copies.run(partial(self._files.disk.sync_dir, self._files.snapshot_dir))
        self.retained = self._files.snapshots()
        await self._release_through(runtime.opened.wal.segment_end(applied))

    async def _retain_only(self, snapshot: SnapshotFile, through: int) -> None:
        await self._prune(1, snapshot)
        await self._release_through(min(through, self._runtime.core.raft.applied_index))

    async def _prune(self, keep: int, newest: SnapshotFile) -> None:
        # A snapshot that was received meanwhile may never be installed, so it replaces none.
        await self._runtime.copies.run(lambda: self._files.prune(keep, newest.path))
        self.retained = self._files.snapshots()

    async def _release_through(self, index: int) -> None:
        runtime = self._runtime
        runtime.core.raft.compact_log(index)
        try:
            removed = await runtime.loop.disk.run(lambda: runtime.opened.wal.release(index))
            for release in removed:
                await runtime.copies.run(release)
        except StorageError as error:
            runtime.loop.fail(error)

    async def replace_log(self) -> None:
        """Makes the existing WAL segments unnecessary, and removes them.

        Raises StorageError. Another attempt then uses the same new segment.
        """
        runtime = self._runtime
        raft = runtime.core.raft
        if self._replacing_log_to is None:
            with await runtime.space.reserve("a log segment", runtime.config.wal_segment_bytes):
                start_segment = runtime.opened.wal.start_segment
                self._replacing_log_to = await runtime.loop.disk.run(start_segment)
        last = self._replacing_log_to
        while raft.applied_index < min(last, raft.last_index):  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(SNAPSHOT_CHECK_S / 10)
        await self.make(alone=True)
        self._replacing_log_to = None

    async def verify_all(self) -> None:
        """Verifies the snapshots, and takes a new one if one is corrupt or missing."""
        for file in list(self.retained):
            async with self._create_lock:
                is_intact = file not in self.retained or await self.verify(file)
            if not is_intact:
                await self.make()

    async def verify(self, file: SnapshotFile) -> bool:
        """Returns whether a snapshot is intact, and sets it aside otherwise."""

        def verify() -> bool:
            try:
                self._files.verify_snapshot(file, self.is_held)
            except FileNotFoundError:
                return False
            except StorageError as error:
                if self._files.set_aside_if_corrupt(file, error):
                    return False
                raise
            return True

        if await self._runtime.copies.run(verify):
            return True
        self.retained = [each for each in self.retained if each != file]
        if self.latest == file:
            self.latest = None
        return False

    def _unneeded(self) -> int:
        """Returns the last index that the WAL may release."""
        raft = self._runtime.core.raft
        # A snapshot that was received but not installed may be ahead of the state.
        covered, before = min(min(self.retained).index, raft.applied_index), self._covered
        self._covered = covered
        needed = [
            follower.match
            for follower in raft.progress().values()
            if follower.recent_active and follower.match >= raft.floor_index
        ]
        return max(min([covered, *needed, *self.sent.values()]), min(before, covered))

    async def usable(self) -> SnapshotFile:
        """Returns a recent snapshot that the WAL continues from, creating one if necessary."""
        if self.latest is not None and self._is_recent(self.latest.index):
            return self.latest
        # On a nearly full disk, the snapshot in progress may be the last one that fits.
        has_space = self._runtime.space.account.has_space_for_copies(1)
        if has_space and not self._is_recent(self._periodic_index):
            self._periodic_index = 0
        return await self.make(awaited=True)

    def _is_recent(self, index: int) -> bool:
        runtime = self._runtime
        if index < runtime.core.raft.floor_index:
            return False
        since = runtime.opened.wal.size_bytes_since(index)
        return since <= max(LOG_BEHIND_SNAPSHOT_BYTES, self._files.store_sizes().in_use_bytes // 8)

    def rescan(self) -> None:
        """Lists the snapshot files, at startup and after one has been installed."""
        self.retained = self._files.snapshots()
        # A snapshot that was received but never installed may belong to another history, because
        # --force-new-cluster can replace its entries.
        applied = self._runtime.core.applier.applied_index
        self.latest = max((file for file in self.retained if file.index <= applied), default=None)
