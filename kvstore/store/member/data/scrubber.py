"""Looks for corruption in the files of a running member, and keeps the log's witness up to date.

A corrupt store stops the member, and the next start rebuilds it. A corrupt snapshot or log is
replaced with a new snapshot while the member keeps serving. See docs/internals/repair.md.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from itertools import count
from math import inf
from typing import Protocol

from kvstore.store.member.data.repair_history import LOG
from kvstore.store.member.data.snapshots import Snapshots
from kvstore.store.member.data.storage_context import StorageContext
from kvstore.store.member.limits import (
    SCRUB_BYTES_PER_S,
    SCRUB_FILES_EVERY,
    SCRUB_INTERVAL_S,
    SCRUB_LOG_BYTES,
    SCRUB_LOG_DELAY_S,
    WITNESS_SYNC_S,
)
from kvstore.store.member.worker import Report
from kvstore.store.storage.errors import (
    CopyCanceledError,
    DiskError,
    StorageError,
    StoreCorruptError,
    WalCorruptError,
    WalMissingError,
)
from kvstore.store.storage.wal.witness import sync_witness

_LOG = logging.getLogger(__name__)


class _Runtime(StorageContext, Protocol):
    """The part of `MemberRuntime` that the scrubber uses."""

    snapshots: Snapshots

    @property
    def repairing(self) -> bool: ...

    def submit_disk_read(self, operation: Callable[[], object], report: Report) -> None: ...


class Scrubber:
    """Verifies the store periodically, and the other files less often."""

    def __init__(self, runtime: _Runtime) -> None:
        self._runtime = runtime
        self._files = runtime.opened.files
        self._is_witness_queued = False
        self._sync_at = inf
        self._note_voters()

    def _note_voters(self) -> None:
        runtime, raft = self._runtime, self._runtime.core.raft
        is_alone = raft.conf.voters == (runtime.member_id,)
        runtime.opened.wal.only_voter = is_alone and not raft.repairing

    def tick(self) -> None:
        """Writes the witness if the log has changed, and syncs it once the log is idle."""
        runtime = self._runtime
        wal, now = runtime.opened.wal, runtime.core.clock()
        self._note_voters()
        if wal.is_witness_stale:
            self._sync_at = now + WITNESS_SYNC_S
            if not self._is_witness_queued:
                self._is_witness_queued = True
                runtime.loop.disk.submit(wal.update_witness, self._witnessed)
        elif now >= self._sync_at and not self._is_witness_queued:
            # The log's own thread would make the next write wait for this.
            self._sync_at, files = inf, self._files
            runtime.submit_disk_read(partial(sync_witness, files.disk, files.log_dir), self._report)

    def _witnessed(self, result: object, error: BaseException | None) -> None:
        self._is_witness_queued = False
        self._report(result, error)

    def _report(self, _result: object, error: BaseException | None) -> None:
        if error is not None:
            self._runtime.loop.fail(error)

    async def run(self) -> None:
        """Verifies the files until it is canceled, or finds the store corrupt."""
        runtime = self._runtime
        for number in count(1):
            in_use_bytes = self._files.store_sizes().in_use_bytes
            delay_s = SCRUB_INTERVAL_S + in_use_bytes / SCRUB_BYTES_PER_S
            # The check that completes a start's is retried soon if it fails or is canceled.
            await asyncio.sleep(delay_s if self._files.is_verified else min(number - 1, delay_s))
            try:
                await self._verify_store()
                if number % SCRUB_FILES_EVERY == 0:
                    await runtime.snapshots.verify_all()
                    await self._verify_log()
                    if not runtime.repairing:
                        await runtime.copies.run(self._files.trim_damaged)
            except CopyCanceledError:
                continue  # The store is being replaced.
            except StoreCorruptError as error:
                runtime.loop.fail(error)
                return
            except StorageError as error:
                _LOG.error("cannot verify the files of this member: %s", error)

    async def _verify_store(self) -> None:
        """Verifies the store in place, or a snapshot of it if that would make the file grow.

        Meanwhile the store cannot reuse pages, and its size counts toward the quota.
        """
        runtime, files = self._runtime, self._files
        size_bytes, in_use_bytes = files.store_sizes()
        max_bytes = max(size_bytes, in_use_bytes + in_use_bytes // 8)

        def stop() -> bool:
            return runtime.snapshots.is_held() or files.store.size_bytes() > max_bytes

        try:
            await runtime.copies.run(partial(files.verify_store, stop))
        except CopyCanceledError:
            if runtime.snapshots.is_held():
                raise
            await runtime.snapshots.make()

    async def _verify_log(self) -> None:
        runtime = self._runtime
        wal = runtime.opened.wal
        try:
            await runtime.loop.disk.run(lambda: wal.check_files(self._files.disk))
            await self._read_applied_entries()
        except (WalCorruptError, WalMissingError, DiskError) as error:
            if isinstance(error, DiskError) and not error.is_unreadable:
                raise
            _LOG.error("replacing the corrupt log with a snapshot: %s", error)
            await runtime.copies.run(partial(self._files.repairs.record, LOG, error))
            await runtime.snapshots.replace_log()

    async def _read_applied_entries(self) -> None:
        """Reads the log in small steps. Released segments may disappear meanwhile."""
        runtime = self._runtime
        raft, reader = runtime.core.raft, runtime.opened.wal.reader
        index, last = 0, raft.applied_index
        while (index := max(index, raft.floor_index) + 1) <= last:
            entries = await runtime.copies.run(partial(reader.read, index, last, SCRUB_LOG_BYTES))
            if not entries:
                return
            index = entries[-1].index
            await asyncio.sleep(SCRUB_LOG_DELAY_S)
