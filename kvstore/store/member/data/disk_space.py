"""Plans the use of a running member's disks.

**Every write has its space before it begins.** A copy of the store (a snapshot, a defragmented
store or a backup spool) and a log segment are reserved. The store may grow by what is left
(`store_growth`).

**If space is short, the member frees its own files**, in this order:

1. Obsolete and damaged files.
2. Spare snapshots, and the log that only they need.
3. The rest of the log, which a new snapshot replaces.
4. The store's history (`disk_headroom`) and free pages (`auto_defrag`).
5. The last snapshot, and only for a copy that cannot fit otherwise. The store is then *frozen*: it
   is verified, synced and not written to, so it survives a power loss until there is a snapshot.

It does so for a reservation that does not fit, and in the background, to keep
ENOUGH_FREE_DISK_BYTES and the space for the next snapshot free.

**Otherwise it slows down.** The next log write waits for its segment, and applies wait while the
store may not grow. None of this takes the last quarter of MIN_FREE_DISK_BYTES.

The member counts as *short* of space, and `disk_monitor` fences it, only if freeing its own files
cannot help. `disk_account` has the arithmetic, `startup_space` frees space before the member runs,
and `kvstore.base.disk_size` shows how large a disk this plan needs.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import Protocol

from kvstore.base.supervisor import Supervisor
from kvstore.base.tasks import shielded
from kvstore.store.member.data.disk_account import DiskAccount, Reservation
from kvstore.store.member.data.disk_usage import DiskUsage
from kvstore.store.member.data.storage_context import StorageContext
from kvstore.store.member.data.store_growth import StoreGrowth
from kvstore.store.member.limits import SNAPSHOT_RETRY_S, SPACE_WAIT_S
from kvstore.store.member.worker import Worker
from kvstore.store.storage.errors import (
    CopyCanceledError,
    NoSpaceError,
    StorageError,
    StoreCorruptError,
)

_LOG = logging.getLogger(__name__)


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


class DiskSpace:
    """Reserves and frees the disk space of one member."""

    def __init__(self, runtime: _Runtime, supervisor: Supervisor) -> None:
        self._runtime = runtime
        self._supervisor = supervisor
        self._files = runtime.opened.files
        self.account = DiskAccount(
            self._files.usage(), self._files.store_sizes, runtime.config.wal_segment_bytes
        )
        self.growth = StoreGrowth(runtime)
        self.is_log_waiting = False
        self._freeing = asyncio.Lock()
        self._measured = asyncio.Event()
        self.update(self.account.usage)

    def start(self) -> None:
        """Starts freeing space in the background."""
        self._supervisor.start("freeing", self._keep_space_free)

    async def stop(self) -> None:
        """Stops freeing space, and abandons a log write that waits for its segment."""
        await self._supervisor.stop()

    def update(self, usage: DiskUsage) -> None:
        """Takes over a measurement."""
        self.account.usage = usage
        self._limit_growth()
        self._measured.set()

    async def _measure(self) -> None:
        self.update(await self._runtime.log_reads.run(self._files.usage))

    def _limit_growth(self) -> None:
        self.growth.allow(self.account.store_growth_bytes)

    def _log_bytes_through(self, index: int) -> int:
        """Returns the space that a snapshot at this index would release."""
        runtime = self._runtime
        return runtime.opened.wal.segments_through(index) * runtime.config.wal_segment_bytes

    def is_short(self, *, was_short: bool) -> bool:
        """Returns whether the disks lack space that the member's own files cannot provide."""
        if self._freeing.locked() and not was_short:
            return False  # A file that is being freed counts as neither free nor its own.
        return self.account.is_short(was_short=was_short)

    @property
    def is_busy(self) -> bool:
        """Whether a copy is being written, or space is being freed."""
        return bool(self.account.reservations) or self._freeing.locked()

    # ---- reserving -------------------------------------------------------------------------

    async def reserve(
        self, purpose: str, size_bytes: int, *, essential: bool = True
    ) -> Reservation:
        """Reserves space on the data disk, freeing it first if necessary.

        An `essential` copy may wait for other reservations, and take the place of the last
        snapshot. Any other copy leaves the space that the member tries to keep free. Raises
        NoSpaceError, or another StorageError.
        """
        account = self.account
        lacking_bytes = partial(account.lacking_bytes, size_bytes, essential=essential)
        await self._measure()
        while lacking_bytes() > 0:
            await shielded(self._free_for(lacking_bytes, essential))
            if lacking_bytes() <= 0:
                break
            if not (essential and account.reservations):
                raise NoSpaceError(purpose, account.usage.data_dir, size_bytes, lacking_bytes())
            await asyncio.sleep(SPACE_WAIT_S)
            await self._measure()
        return self.claim(size_bytes)

    def claim(self, size_bytes: int) -> Reservation:
        """Reserves space without a check, for a file that takes the place of a removed one."""
        reservation = Reservation(size_bytes, self.account.reservations)
        self._limit_growth()
        return reservation

    def reserve_segment(self, size_bytes: int, write: Callable[[], None]) -> None:
        """Calls `write`, which starts a log segment, once there is space for the segment."""
        self._supervisor.start("log segment", partial(self._reserve_segment, size_bytes, write))

    async def _reserve_segment(self, size_bytes: int, write: Callable[[], None]) -> None:
        try:
            await self._measure()
            while not self._does_segment_fit(size_bytes):
                if not self.is_log_waiting:
                    _LOG.warning("the log waits for disk space in %s", self._files.log_dir)
                self.is_log_waiting = True
                await asyncio.sleep(SPACE_WAIT_S)
                await self._measure()
        except StorageError as error:  # The write finds out whether the disk has failed.
            _LOG.error("cannot determine the free disk space: %s", error)
        self.is_log_waiting, self.account.reserved_segment_bytes = False, size_bytes
        self._limit_growth()
        write()
        self._runtime.loop.disk.submit(lambda: None, self._segment_written)

    def _segment_written(self, _result: object, _error: BaseException | None) -> None:
        self.account.reserved_segment_bytes = 0

    def _does_segment_fit(self, size_bytes: int) -> bool:
        committed_bytes = self._log_bytes_through(self._runtime.core.raft.commit_index)
        return self.account.does_segment_fit(size_bytes, is_log_releasable=committed_bytes > 0)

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
            self._measured.clear()

    async def _free_in_background(self) -> None:
        runtime = self._runtime
        await self.thaw()
        if runtime.snapshots.is_held() or runtime.core.jobs.paused:
            return

        def is_lacking() -> bool:
            copies = 0 if self.account.reservations else 1
            return not self.account.has_space_for_copies(copies) or self._is_log_too_large()

        if is_lacking():
            async with self._freeing:
                await self._remove_surplus(is_lacking)
        if self._is_log_too_large() and self.account.can_replace_snapshots:
            await runtime.snapshots.release_log()
            await self._measure()

    def _is_log_too_large(self) -> bool:
        applied_bytes = self._log_bytes_through(self._runtime.core.raft.applied_index)
        return self.account.is_log_too_large(applied_bytes)

    async def _remove_surplus(self, is_lacking: Callable[[], bool]) -> None:
        """Takes the first two steps, as far as they are needed."""
        runtime, usage = self._runtime, self.account.usage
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
            account = self.account
            log_bytes = self._log_bytes_through(self._runtime.core.raft.applied_index)
            log_bytes = min(log_bytes, account.usage.old_segment_bytes)  # Some may be linked.
            gain_bytes = account.usage.snapshot_bytes + account.on_data_disk(log_bytes)
            if essential and not account.reservations and 0 < lacking_bytes() <= gain_bytes:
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
        with self.growth.paused():
            while not applier.idle:  # noqa: ASYNC110 - no event
                await asyncio.sleep(SPACE_WAIT_S)
            applier.flush()
            await runtime.copies.run(lambda: self._files.verify_store(runtime.snapshots.is_held))
            await runtime.copies.run(self._files.freeze_store)

    async def thaw(self) -> None:
        """Lets applies continue if the store is frozen and there is a snapshot again."""
        if self._files.is_frozen:
            async with self._freeing:
                if self._files.is_frozen and self._runtime.snapshots.latest is not None:
                    await self._runtime.copies.run(self._files.thaw_store)
                    self._limit_growth()
