"""Plans the use of a running member's disks.

**Every write has its space before it begins.** A copy of the store (a snapshot, a defragmented
store or a backup spool) and a log segment are reserved. The store may grow by what is left.

**If space is short, the member frees its own files**, in this order:

1. Obsolete and damaged files.
2. Spare snapshots, and the log that only they need.
3. The rest of the log, which a new snapshot replaces.
4. The store's history (`size_compaction`) and free pages (`auto_defrag`).
5. The last snapshot, and only for a copy that cannot fit otherwise. The store is then *frozen*: it
   is verified, synced and not written to, so it survives a power loss until there is a snapshot.

It does so for a reservation that does not fit, and in the background, to keep
ENOUGH_FREE_DISK_BYTES and the space for the next snapshot free.

**Otherwise it slows down.** The next log write waits for its segment, and applies wait while the
store may not grow. None of this takes the last quarter of MIN_FREE_DISK_BYTES.

The member counts as *short* of space, and `free_space` fences it, only if freeing its own files
cannot help. `kvstore.base.disk_size` shows how large a disk this plan needs.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, Protocol, Self

from kvstore.base.disk_size import LOG_DISK_BYTES, required_disk_bytes, store_file_limit_bytes
from kvstore.base.tasks import TaskSet, cancel_and_wait, shielded
from kvstore.store.node.data.disk_usage import DiskUsage
from kvstore.store.node.data.interfaces import StorageContext
from kvstore.store.node.limits import (
    ENOUGH_FREE_DISK_BYTES,
    MIN_FREE_DISK_BYTES,
    SNAPSHOT_RETRY_S,
    SPACE_WAIT_S,
)
from kvstore.store.node.threads import Worker
from kvstore.store.statemachine.quota import DEFAULT_QUOTA_BYTES
from kvstore.store.storage.errors import (
    CopyCanceledError,
    NoSpaceError,
    StorageError,
    StoreCorruptError,
)

_LOG = logging.getLogger(__name__)
_COPIES: Final = 3
"""The store, its snapshot and the next one, which should all fit without freezing the store."""


class _Snapshots(Protocol):
    @property
    def latest(self) -> object: ...

    def is_held(self) -> bool: ...

    async def remove_spares(self) -> bool: ...

    async def release_log(self) -> None: ...

    async def remove_all(self) -> None: ...


class _Installer(Protocol):
    def remove_abandoned(self) -> None: ...


class _Monitor(Protocol):
    @property
    def hears_leader(self) -> bool: ...


class _Runtime(StorageContext, Protocol):
    """The part of `MemberRuntime` that the plan uses."""

    log_reads: Worker

    @property
    def repairing(self) -> bool: ...

    @property
    def snapshots(self) -> _Snapshots: ...

    @property
    def installer(self) -> _Installer: ...

    @property
    def disk_monitor(self) -> _Monitor: ...


class Reservation:
    """Space on the data disk for a file that is being written. A context manager."""

    def __init__(self, size_bytes: int, on_release: Callable[[Reservation], None]) -> None:
        self.size_bytes = size_bytes
        self._on_release = on_release

    def release(self) -> None:
        """Ends the reservation, once the file is complete or removed. Idempotent."""
        self._on_release(self)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_failure: object) -> None:
        self.release()


class DiskSpace:
    """Reserves and frees the disk space of one member."""

    def __init__(self, runtime: _Runtime) -> None:
        self._runtime = runtime
        self._files = runtime.opened.files
        self._segment_bytes = runtime.config.wal_segment_bytes
        self.usage = self._files.usage()
        self._reservations: list[Reservation] = []
        self._is_segment_reserved = False
        self._is_log_waiting = False
        self._freeing = asyncio.Lock()
        self._measured = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._waits = TaskSet()
        self._pauses = 0
        self._allowed_file_bytes = sys.maxsize
        """The size to which the free space lets the store file grow."""
        self._tolerated_file_bytes = runtime.core.machine.file_bytes
        """The limit of a file that is larger than its quota explains, as after a lowered quota."""
        self.file_limit_reached = asyncio.Event()
        """Set while applies wait for a defragmentation."""
        self.update(self.usage)

    def start(self) -> None:
        """Starts freeing space in the background."""
        self._task = asyncio.get_running_loop().create_task(self._keep_space_free())

    async def stop(self) -> None:
        """Stops freeing space, and abandons a log write that waits for its segment."""
        await cancel_and_wait(self._task, *self._waits)

    # ---- the account -----------------------------------------------------------------------

    def update(self, usage: DiskUsage) -> None:
        """Takes over a measurement."""
        self.usage = usage
        file_bytes = self._runtime.core.machine.file_bytes if self._is_store_usable else 0
        if file_bytes:
            # Whatever the store gains, its next snapshot gains too.
            growth_bytes = max(self._room_bytes - _floor_bytes(), 0) // 2
            self._allowed_file_bytes = file_bytes + growth_bytes
        self._limit_store()
        self._measured.set()

    async def _measure(self) -> None:
        self.update(await self._runtime.log_reads.run(self._files.usage))

    @property
    def _is_store_usable(self) -> bool:
        return not self._runtime.core.jobs.paused

    @property
    def _copy_bytes(self) -> int:
        """The size of the next snapshot."""
        return self._files.store_sizes().in_use_bytes

    @property
    def _reserved_bytes(self) -> int:
        return sum(each.size_bytes for each in self._reservations)

    @property
    def _available_bytes(self) -> int:
        """The free space on the data disk that is not reserved."""
        usage = self.usage
        unwritten_bytes = max(self._reserved_bytes - usage.unfinished_bytes, 0)
        if self._is_segment_reserved and usage.is_log_on_data_disk:
            unwritten_bytes += self._segment_bytes
        return usage.data_free_bytes - unwritten_bytes

    @property
    def _room_bytes(self) -> int:
        """What would remain of that if a new snapshot replaced the existing ones."""
        existing_bytes = self.usage.snapshot_bytes + self._reserved_bytes
        return self._available_bytes - max(self._copy_bytes - existing_bytes, 0)

    @property
    def _log_room_bytes(self) -> int:
        usage = self.usage
        if usage.is_log_on_data_disk:
            return min(self._room_bytes, usage.log_free_bytes)
        return usage.log_free_bytes

    def _log_bytes_through(self, index: int) -> int:
        """Returns the space that a snapshot at this index would release."""
        return self._runtime.opened.wal.segments_through(index) * self._segment_bytes

    @property
    def _can_release_log(self) -> bool:
        """Whether the snapshot that releases the log fits, if only in place of the others."""
        usage = self.usage
        log_bytes = usage.old_segment_bytes if usage.is_log_on_data_disk else 0
        return self._room_bytes + log_bytes >= _floor_bytes()

    @property
    def free_bytes(self) -> int:
        """The free space on the fuller disk."""
        return min(self.usage.data_free_bytes, self.usage.log_free_bytes)

    @property
    def fullest_dir(self) -> Path:
        """A directory on the fuller disk."""
        usage = self.usage
        is_log = usage.log_free_bytes < usage.data_free_bytes
        return self._files.log_dir if is_log else usage.data_dir

    def is_short(self, was_short: bool) -> bool:
        """Returns whether the disks lack space that the member's own files cannot provide."""
        if self._freeing.locked() and not was_short:
            return False  # A file that is being freed counts as neither free nor its own.
        usage = self.usage
        total_bytes, in_use_bytes = self._files.store_sizes()
        log_bytes = usage.damaged_log_bytes + usage.old_segment_bytes * self._can_release_log
        # The last snapshot and the store's free pages vary with the load, and must not tip the
        # balance. They are slow to free, so they count only in part.
        varying_bytes = usage.snapshot_bytes - usage.spare_snapshot_bytes
        varying_bytes += total_bytes - in_use_bytes
        data_bytes = (
            usage.damaged_data_bytes
            + usage.spare_snapshot_bytes
            + max(usage.unfinished_bytes, self._reserved_bytes)
            + min(varying_bytes, MIN_FREE_DISK_BYTES // 2)
        )
        if usage.is_log_on_data_disk:
            data_bytes = log_bytes = data_bytes + log_bytes
        outgrown_bytes = max(in_use_bytes - usage.snapshot_bytes - self._reserved_bytes, 0)
        possible_bytes = min(
            usage.data_free_bytes + _rounded(data_bytes) - _rounded(outgrown_bytes),
            usage.log_free_bytes + _rounded(log_bytes),
        )
        return possible_bytes < (ENOUGH_FREE_DISK_BYTES if was_short else MIN_FREE_DISK_BYTES)

    @property
    def has_reservations(self) -> bool:
        """Whether a copy is being written, or space is being freed for one."""
        return bool(self._reservations) or self._freeing.locked()

    @property
    def is_making_log_wait(self) -> bool:
        """Whether a log write waits for space that is being freed, rather than for its disk."""
        return self._is_log_waiting and self.has_reservations

    @property
    def is_tight(self) -> bool:
        """Whether the data disk has less free space than the member tries to keep."""
        return self._room_bytes < ENOUGH_FREE_DISK_BYTES

    def has_space_for_copies(self, count: int) -> bool:
        """Returns whether this many further copies of the store fit without freeing anything."""
        return self._available_bytes >= count * self._copy_bytes + ENOUGH_FREE_DISK_BYTES

    @property
    def _share_bytes(self) -> int:
        """The part of the data disk that other programs leave to this member."""
        usage = self.usage
        own_bytes = self._files.store_sizes().total_bytes + usage.snapshot_bytes
        own_bytes += usage.unfinished_bytes + usage.damaged_data_bytes
        if usage.is_log_on_data_disk:
            own_bytes += self._log_bytes
        return usage.data_free_bytes + own_bytes

    @property
    def _log_bytes(self) -> int:
        return self.usage.old_segment_bytes + self.usage.damaged_log_bytes + self._segment_bytes

    @property
    def data_limit_bytes(self) -> int:
        """How much data, including its history, the data disk can hold."""
        log_bytes = 2 * self._segment_bytes if self.usage.is_log_on_data_disk else 0
        return (self._share_bytes - log_bytes - ENOUGH_FREE_DISK_BYTES) // _COPIES

    @property
    def missing_bytes(self) -> int:
        """How much smaller the member's share of a disk is than its quota requires."""
        quota_bytes = self._runtime.config.quota_bytes or DEFAULT_QUOTA_BYTES
        if quota_bytes < 0:
            quota_bytes = self._copy_bytes
        data_bytes = required_disk_bytes(quota_bytes) - self._share_bytes
        log_bytes = LOG_DISK_BYTES - self.usage.log_free_bytes - self._log_bytes
        return _rounded(max(data_bytes, 0 if self.usage.is_log_on_data_disk else log_bytes, 0))

    # ---- reserving -------------------------------------------------------------------------

    async def reserve(
        self, purpose: str, size_bytes: int, *, essential: bool = True
    ) -> Reservation:
        """Reserves space on the data disk, freeing it first if necessary.

        An `essential` copy may wait for other reservations, and take the place of the last
        snapshot. Any other copy leaves the space that the member tries to keep free. Raises
        NoSpaceError, or another StorageError.
        """

        def lacking_bytes() -> int:
            if not size_bytes:
                return 0
            if essential:
                return size_bytes + _floor_bytes() - self._available_bytes
            return size_bytes + ENOUGH_FREE_DISK_BYTES - self._room_bytes

        await self._measure()
        while lacking_bytes() > 0:
            await shielded(self._free_for(lacking_bytes, essential))
            if lacking_bytes() <= 0:
                break
            if not (essential and self._reservations):
                raise NoSpaceError(purpose, self.usage.data_dir, size_bytes, lacking_bytes())
            await asyncio.sleep(SPACE_WAIT_S)
            await self._measure()
        self._reservations.append(reservation := Reservation(size_bytes, self._release))
        self.update(self.usage)
        return reservation

    def _release(self, reservation: Reservation) -> None:
        if reservation in self._reservations:
            self._reservations.remove(reservation)
            self._measured.set()

    def reserve_segment(self, write: Callable[[], None]) -> None:
        """Calls `write`, which starts a log segment, once there is space for the segment."""
        self._waits.spawn(self._reserve_segment(write))

    async def _reserve_segment(self, write: Callable[[], None]) -> None:
        try:
            await self._measure()
            while not self._does_segment_fit():
                if not self._is_log_waiting:
                    _LOG.warning("the log waits for disk space in %s", self._files.log_dir)
                self._is_log_waiting = True
                await asyncio.sleep(SPACE_WAIT_S)
                await self._measure()
        except StorageError as error:  # The write finds out whether the disk has failed.
            _LOG.error("cannot determine the free disk space: %s", error)
        self._is_log_waiting, self._is_segment_reserved = False, True
        self.update(self.usage)
        write()
        self._runtime.loop.disk.submit(lambda: None, self._segment_written)

    def _segment_written(self, _result: object, _error: BaseException | None) -> None:
        self._is_segment_reserved = False

    def _does_segment_fit(self) -> bool:
        """As long as a snapshot can release a segment, the log leaves the space for it."""
        usage = self.usage
        if self._can_release_log and self._log_bytes_through(self._runtime.core.raft.commit_index):
            return self._log_room_bytes - self._segment_bytes >= 2 * _floor_bytes()
        free_bytes = self._available_bytes if usage.is_log_on_data_disk else usage.log_free_bytes
        return free_bytes - self._segment_bytes >= _floor_bytes()

    # ---- the store's growth ----------------------------------------------------------------

    @property
    def limits_file(self) -> bool:
        """Whether the store file has a limit. Without compaction by size, the quota is one."""
        config = self._runtime.config
        by_size = config.quota_bytes >= 0 and config.auto_compaction_quota_percent > 0
        return by_size and config.auto_defrag

    @property
    def _file_limit_bytes(self) -> int:
        config = self._runtime.config
        if not self.limits_file:
            return sys.maxsize
        limit_bytes = store_file_limit_bytes(config.quota_bytes or DEFAULT_QUOTA_BYTES)
        return max(limit_bytes, self._tolerated_file_bytes)

    def _limit_store(self) -> None:
        applier = self._runtime.core.applier
        before = applier.max_file_bytes
        if self._pauses or self._files.is_frozen:
            applier.max_file_bytes = -1
        else:
            applier.max_file_bytes = min(self._allowed_file_bytes, self._file_limit_bytes)
        if applier.max_file_bytes > before:
            self._runtime.loop.wake()

    def tick(self) -> None:
        """Asks for a defragmentation if the store file has reached its limit."""
        if self._is_store_usable and self._runtime.core.machine.file_bytes > self._file_limit_bytes:
            self.file_limit_reached.set()

    def defragmented(self, before_bytes: int) -> None:
        """Lets the file grow again after an attempt to defragment it, however little that gained.

        A large entry overshoots the limit, and must not cause a defragmentation each time.
        """
        file_bytes = self._runtime.core.machine.file_bytes
        overshoot_bytes = before_bytes - self._file_limit_bytes
        self._tolerated_file_bytes = file_bytes + max(file_bytes // 4, 2 * overshoot_bytes)
        self.file_limit_reached.clear()
        self._limit_store()

    @contextmanager
    def pausing_applies(self) -> Iterator[None]:
        """Begins no further change of the store within the block."""
        self._pauses += 1
        self._limit_store()
        try:
            yield
        finally:
            self._pauses -= 1
            self._limit_store()

    # ---- freeing ---------------------------------------------------------------------------

    async def _keep_space_free(self) -> None:
        while True:
            await self._measured.wait()
            try:
                await self._free_in_background()
            except CopyCanceledError:
                pass  # The store is being replaced.
            except StoreCorruptError as error:
                self._runtime.loop.fail(error)
            except StorageError as error:
                _LOG.error("cannot free disk space: %s", error)
                await asyncio.sleep(SNAPSHOT_RETRY_S)
            except Exception:
                # Keep trying, or the log would wait forever.
                _LOG.exception("cannot free disk space; retrying")
                await asyncio.sleep(SNAPSHOT_RETRY_S)
            self._measured.clear()

    async def _free_in_background(self) -> None:
        runtime = self._runtime
        if self._files.is_frozen and runtime.snapshots.latest is not None:
            async with self._freeing:
                if runtime.snapshots.latest is not None:
                    await runtime.copies.run(self._files.thaw_store)
                    self._limit_store()
        if runtime.snapshots.is_held() or not self._is_store_usable:
            return

        def is_lacking() -> bool:
            copies = 0 if self._reservations else 1
            return not self.has_space_for_copies(copies) or self._is_log_too_large()

        if is_lacking():
            async with self._freeing:
                await self._remove_surplus(is_lacking)
        if self._is_log_too_large() and self._can_release_log:
            await runtime.snapshots.release_log()
            await self._measure()

    def _is_log_too_large(self) -> bool:
        """Returns whether the log has used half of the space that it has, or all of it.

        The other half takes the writes during the snapshot. A snapshot that would freeze the store
        is put off for as long as possible.
        """
        log_bytes = self._log_bytes_through(self._runtime.core.raft.applied_index)
        left_bytes = self._log_room_bytes - ENOUGH_FREE_DISK_BYTES
        if not log_bytes or left_bytes < 0:
            return log_bytes > 0
        spare_bytes = self._available_bytes + self.usage.spare_snapshot_bytes - self._copy_bytes
        if self._reservations or spare_bytes < _floor_bytes():
            return False
        if self.usage.is_log_on_data_disk:
            left_bytes = spare_bytes - ENOUGH_FREE_DISK_BYTES
        return log_bytes >= left_bytes

    async def _remove_surplus(self, is_lacking: Callable[[], bool]) -> None:
        """Takes the first two steps, as far as they are needed."""
        runtime, usage = self._runtime, self.usage
        # These files may hold the last copy of an entry, but a leader has all committed ones.
        if hears_leader := runtime.disk_monitor.hears_leader:
            runtime.installer.remove_abandoned()
        has_damaged_files = usage.damaged_data_bytes or usage.damaged_log_bytes
        if has_damaged_files and (hears_leader or not runtime.repairing):
            _LOG.warning("removing the damaged files, because disk space is short")
            await runtime.copies.run(lambda: self._files.trim_damaged(max_bytes=0))
            await self._measure()
        if is_lacking() and await runtime.snapshots.remove_spares():
            await self._measure()

    async def _free_for(self, lacking_bytes: Callable[[], int], essential: bool) -> None:
        async with self._freeing:
            await self._measure()
            if lacking_bytes() > 0:
                await self._remove_surplus(lambda: lacking_bytes() > 0)
            gain_bytes = self.usage.snapshot_bytes
            if self.usage.is_log_on_data_disk:
                gain_bytes += self._log_bytes_through(self._runtime.core.raft.applied_index)
            if essential and not self._reservations and 0 < lacking_bytes() <= gain_bytes:
                await self._freeze_store()
                await self._runtime.snapshots.remove_all()
                await self._measure()

    async def _freeze_store(self) -> None:
        runtime, applier = self._runtime, self._runtime.core.applier
        if self._files.is_frozen:
            return
        _LOG.warning("applies wait for the next snapshot, because there is no space for two")
        # Raft would defer a snapshot from the leader until these entries are applied.
        committed = runtime.core.raft.commit_index
        while applier.applied_index < committed and applier.busy:  # noqa: ASYNC110 - no event
            await asyncio.sleep(SPACE_WAIT_S)
        with self.pausing_applies():
            while not applier.idle or applier.has_early_responses:  # noqa: ASYNC110 - no event
                await asyncio.sleep(SPACE_WAIT_S)
            applier.flush()
            await runtime.copies.run(lambda: self._files.verify_store(runtime.snapshots.is_held))
            await runtime.copies.run(self._files.freeze_store)


def _floor_bytes() -> int:
    """Returns the free space that the member's own writes never take."""
    return MIN_FREE_DISK_BYTES // 4


def _rounded(size_bytes: int) -> int:
    """Rounds down, so that small files decide nothing."""
    return size_bytes - size_bytes % max(MIN_FREE_DISK_BYTES // 16, 1)
