"""Creates snapshots, and releases the WAL segments that they cover.

*Periodic* snapshots allow the WAL to be truncated. One is taken when the WAL has grown by max(64
MiB, half the database) and by at least --snapshot-count entries, which keeps the cost of copying
small relative to writing. Large entries need not reach that count: 1 GiB is enough. Growth by
max(64 MiB, an eighth of the free disk space) is enough regardless of the database's size.

While a disk is *nearly full*, or has no space for the next snapshot, one snapshot replaces the
others and the WAL before it, if that disk gains enough: first the newest snapshot, which needs no
space, and then a new one. The same applies while an offered snapshot or a defragmentation lacks
space.

A *follower* that has fallen behind the WAL receives the newest snapshot and then the entries after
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
from typing import Protocol

from kvstore.base import faults
from kvstore.base.tasks import cancel_and_wait
from kvstore.store.node.data.directory import SnapshotFile
from kvstore.store.node.data.free_space import DiskMonitor
from kvstore.store.node.data.interfaces import StorageContext
from kvstore.store.node.limits import (
    ENOUGH_FREE_DISK_BYTES,
    LOG_BEHIND_SNAPSHOT_BYTES,
    SNAPSHOT_CHECK_S,
    SNAPSHOT_FILES_RETAINED,
    SNAPSHOT_MAX_WAL_BYTES,
    SNAPSHOT_MIN_WAL_BYTES,
    SNAPSHOT_RETRY_S,
    SPACE_REQUEST_S,
)
from kvstore.store.storage.errors import CopyCanceledError, StorageError, StoreCorruptError

_LOG = logging.getLogger(__name__)


class _Installer(Protocol):
    def remove_abandoned(self) -> None: ...


class _Runtime(StorageContext, Protocol):
    """The part of `MemberRuntime` that snapshots use."""

    disk_monitor: DiskMonitor

    @property
    def installer(self) -> _Installer: ...


class Snapshots:
    """Creates and retains the snapshot files of one member."""

    def __init__(self, runtime: _Runtime) -> None:
        self._runtime = runtime
        self._files = runtime.opened.files
        self._create_lock = asyncio.Lock()
        self._replacing_log_to: int | None = None
        """The last index before the segment that an unfinished `replace_log` has started."""
        self._copies_held = False
        self._periodic: asyncio.Task[None] | None = None
        self._periodic_index = 0
        """The applied index when the last periodic snapshot began, or 0 if it was canceled."""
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
        self._was_short_of_space = False
        self._requested_bytes = 0
        """The free space that a pending replacement of the store needs, or 0."""
        self._request_expires_at = 0.0

    def start(self) -> None:
        """Starts taking periodic snapshots."""
        self._periodic = asyncio.get_running_loop().create_task(self._make_periodically())

    async def stop(self) -> None:
        """Cancels snapshot creation in progress."""
        self._copies_held = True
        await cancel_and_wait(self._periodic)

    def hold_copies(self) -> None:
        """Aborts and blocks snapshot creation, because the store is about to be closed."""
        self._copies_held = True

    def is_held(self) -> bool:
        """Returns whether work on the store must stop. Usable from any thread."""
        return self._copies_held

    def allow_copies(self) -> None:
        """Unblocks snapshot creation after the next store has been written, or has failed."""
        self._copies_held = False
        self._requested_bytes = 0

    def request_space(self, store_bytes: int) -> bool:
        """Returns whether there is space to replace the store with one of this size.

        Until the replacement, or until the request expires, a member that lacks this space retains
        only one snapshot.
        """
        self._request_expires_at = asyncio.get_running_loop().time() + SPACE_REQUEST_S
        self._requested_bytes = 2 * store_bytes + ENOUGH_FREE_DISK_BYTES
        return self._runtime.disk_monitor.free_bytes > self._requested_bytes

    # ---- creating --------------------------------------------------------------------------

    async def _make_periodically(self) -> None:
        while True:
            await asyncio.sleep(SNAPSHOT_CHECK_S)
            if asyncio.get_running_loop().time() > self._request_expires_at:
                self._requested_bytes = 0
            try:
                self._files.check_written()
                await self._release_space()
                # A snapshot in progress may make this one unnecessary, so do not queue behind it.
                if not self._create_lock.locked() and self.due():
                    self._periodic_index = self._runtime.core.applier.applied_index
                    await self.make(stop=lambda: self.is_held() or not self._periodic_index)
            except CopyCanceledError:
                continue
            except StoreCorruptError as error:
                self._runtime.loop.fail(error)
            except StorageError as error:
                # The WAL keeps growing; a later attempt may find enough space.
                _LOG.error("cannot create a snapshot: %s", error)
                await asyncio.sleep(SNAPSHOT_RETRY_S)
            except Exception:
                # Keep trying, or the WAL would fill the disk.
                _LOG.exception("cannot create a snapshot; retrying")

    def due(self) -> bool:
        """Returns whether a periodic snapshot is due."""
        runtime = self._runtime
        if self._copies_held or not self._files.store_open:
            return False  # The store is being replaced.
        since = self.latest.index if self.latest is not None else 0
        applied = runtime.core.applier.applied_index
        if applied > since and (
            self._needs_second_snapshot(applied) or faults.maybe("snapshot.now")
        ):
            return True
        grown = runtime.opened.wal.size_bytes_since(since) if applied > since else 0
        if grown >= max(runtime.disk_monitor.free_bytes // 8, SNAPSHOT_MIN_WAL_BYTES):
            return True
        if applied - since < runtime.config.snapshot_count and grown < SNAPSHOT_MAX_WAL_BYTES:
            return False
        in_use_bytes = self._files.store_sizes().in_use_bytes
        return grown >= max(runtime.config.snapshot_min_wal_bytes, in_use_bytes // 2)

    async def _release_space(self) -> None:
        """Retains only one snapshot if that gives a nearly full disk what it lacks, or 64 MiB.

        For requested space, a spare snapshot of any size is removed, with the WAL that it needs.
        """
        if self._copies_held or not self._files.store_open:
            return
        missing = self._enough_free_bytes() - self._runtime.disk_monitor.free_bytes
        if missing <= 0:
            return
        ignored_ago_s = self._runtime.core.clock() - self._runtime.disk_monitor.leader_ignored_at
        if ignored_ago_s <= self._runtime.timing.election_s:
            # The leader offers no snapshot to a fenced member.
            self._runtime.installer.remove_abandoned()
        async with self._create_lock:
            latest = self.latest
            gain = await self._gain(latest) if latest is not None else 0
            worthwhile = 1 if self._requested_bytes and gain > 0 else SNAPSHOT_MIN_WAL_BYTES
            if max(gain, await self._gain(None)) < min(missing, worthwhile):
                return
            self._was_short_of_space = True
            if latest is not None and gain > 0 and await self.verify(latest):
                _LOG.warning("the disk is nearly full; retaining only snapshot %s", latest.path)
                await self._release_before(latest, alone=True)
        if await self._gain(None) > 0:
            await self.make(alone=True)

    async def _gain(self, kept: SnapshotFile | None) -> int:
        """Returns the bytes that nearly full disks gain if only `kept` or a new snapshot stays."""
        runtime = self._runtime
        index = runtime.core.raft.applied_index if kept is None else kept.index
        segments = runtime.opened.wal.segments_through(index)
        removed = [file for file in self.retained if file.index <= index and file != kept]
        added = self._files.store_sizes().in_use_bytes if kept is None else 0
        enough = self._enough_free_bytes()
        return await runtime.copies.run(
            lambda: self._files.space_gain(segments, removed, added, enough)
        )

    def _enough_free_bytes(self) -> int:
        """Returns the free space needed for writes, a snapshot and a replacement of the store."""
        needed = self._files.store_sizes().in_use_bytes + self._runtime.config.wal_segment_bytes
        return max(needed, ENOUGH_FREE_DISK_BYTES, self._requested_bytes)

    def _needs_second_snapshot(self, applied: int) -> bool:
        """Returns whether recovery depends on a single snapshot, as after a bootstrap or install.

        If that file were corrupt, the member would lose its state at the next power failure.
        """
        needed = self._enough_free_bytes() + self._files.store_sizes().in_use_bytes
        if self._was_short_of_space and self._runtime.disk_monitor.free_bytes < needed:
            return False  # `_release_space` would remove it again.
        floor = self._runtime.core.raft.floor_index
        usable = [file for file in self.retained if floor <= file.index <= applied]
        return floor > 0 and len(usable) < SNAPSHOT_FILES_RETAINED

    async def make(
        self, *, awaited: bool = False, alone: bool = False, stop: Callable[[], bool] | None = None
    ) -> SnapshotFile:
        """Takes a snapshot, and releases the WAL up to the previous one.

        `awaited` means that a follower is waiting for it. A snapshot that another call completes
        meanwhile may be returned instead. With `alone`, it replaces all older snapshots and the
        whole WAL up to it. Raises CopyCanceledError once `stop`, by default `is_held`, is true.
        """
        runtime = self._runtime
        async with self._create_lock:
            if awaited and self.latest is not None and self._is_recent(self.latest.index):
                return self.latest
            runtime.core.applier.flush()
            self._files.require_snapshot_space()
            with runtime.metrics.backend_snapshot_seconds.time():
                snapshot = await runtime.copies.run(
                    lambda: self._files.write_snapshot(
                        runtime.cluster_id, stop=stop or self.is_held, awaited=awaited
                    )
                )
            self.latest = snapshot
            _LOG.info("saved snapshot at index %d, term %d", snapshot.index, snapshot.term)
            await self._release_before(snapshot, alone=alone)
            return snapshot

    async def _release_before(self, snapshot: SnapshotFile, *, alone: bool) -> None:
        """Removes the snapshots and WAL segments that a verified snapshot makes unnecessary."""
        runtime = self._runtime
        # A snapshot that was received meanwhile may never be installed, so it replaces none.
        keep = 1 if alone else SNAPSHOT_FILES_RETAINED
        await runtime.copies.run(lambda: self._files.prune(keep, snapshot.path))
        # Another snapshot may have been received meanwhile.
        self.retained = self._files.snapshots()
        unneeded = (
            min(snapshot.index, runtime.core.raft.applied_index) if alone else self._unneeded()
        )
        runtime.core.raft.compact_log(unneeded)
        try:
            removed = await runtime.loop.disk.run(lambda: runtime.opened.wal.release(unneeded))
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
            self._files.require_snapshot_space(segments=2)
            self._replacing_log_to = await runtime.loop.disk.run(runtime.opened.wal.start_segment)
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
        has_space = self._runtime.disk_monitor.free_bytes > self._enough_free_bytes()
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
