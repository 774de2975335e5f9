"""Replaces the store of a running member with an installed snapshot or a defragmented copy.

The new store is prepared while the member serves. Applies and new reads are paused for the swap,
but Raft, ticks and the WAL keep running. Recovery works after a crash at any step: the WAL is the
source of truth until the snapshot is valid, and the store can always be rebuilt from the two.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Protocol

from kvstore.base import faults
from kvstore.base.tasks import shielded
from kvstore.errors import STOPPED, TIMEOUT, Code, EtcdError
from kvstore.store.node.data.backups import Backups
from kvstore.store.node.data.interfaces import StorageContext
from kvstore.store.node.data.snapshots import Snapshots
from kvstore.store.node.data.sparse_pages import measure_sparse_bytes
from kvstore.store.node.limits import DEFRAG_REPLAY_BYTES, DEFRAG_REPLAY_ENTRIES
from kvstore.store.statemachine import StateMachine
from kvstore.store.storage.errors import StorageError
from raft.node import Persist
from raft.types import Entry, SnapshotMeta

_LOG = logging.getLogger(__name__)
_READS_GRACE_S = 1.0
"""The grace period for in-flight reads before the store is closed."""
_POLL_S = 0.002
_REPLAY_CHECK_S = 0.05


class _Runtime(StorageContext, Protocol):
    """The part of `MemberRuntime` that store replacement uses."""

    snapshots: Snapshots
    backups: Backups


class StoreSwaps:
    """Serializes store replacements: `install` for Raft, and `defragment` for operators."""

    def __init__(self, runtime: _Runtime) -> None:
        self._runtime = runtime
        self._lock = asyncio.Lock()
        self._closed = False
        self._prepared: SnapshotMeta | None = None
        """The snapshot whose store has already been extracted next to the current one."""

    @property
    def is_active(self) -> bool:
        """Whether a replacement is in progress."""
        return self._lock.locked()

    async def close(self) -> None:
        """Waits for the replacement in progress, and prevents further ones."""
        self._closed = True
        async with self._lock:
            pass

    async def wait_idle(self) -> None:
        """Waits until no replacement is in progress. None starts before the caller's next `await`.

        Raises EtcdError if the member is stopping.
        """
        async with self._lock:
            if self._closed:
                raise STOPPED

    async def prepare(self, meta: SnapshotMeta) -> None:
        """Extracts the store from a received snapshot before the snapshot is passed to Raft.

        Extraction can take minutes. Raft persists nothing while it installs a snapshot, so doing it
        then would keep this member from voting. Raises StorageError, leaving the state unchanged.
        """
        async with self._lock:
            if not self._closed:
                await self._extract(meta)

    async def _extract(self, meta: SnapshotMeta) -> None:
        runtime = self._runtime
        self._prepared = None
        runtime.snapshots.hold_copies()
        try:
            files = runtime.opened.files
            await runtime.copies.run(
                lambda: files.extract_store(meta.index, meta.term, lambda: self._closed)
            )
        finally:
            runtime.snapshots.allow_copies()
        self._prepared = meta

    def discard_prepared(self) -> None:
        """Discards the prepared store, unless Raft is waiting to install its snapshot."""
        if self._prepared not in (None, self._runtime.core.raft.pending_snapshot):
            self._prepared = None
            files = self._runtime.opened.files
            self._runtime.copies.submit(files.drop_next_store, lambda _value, _error: None)

    async def install(self, persist: Persist) -> None:
        """Installs the received snapshot of `persist`.

        1. Extract the new store next to the old one, unless `prepare` has done so. After a failure
           or crash here, the old WAL and store remain in use, and the snapshot is just a spare.
        2. Reset the WAL to the snapshot.
        3. Rename the new store over the old one. After a crash before this step, recovery finds a
           store that is older than the WAL and rebuilds it.
        """
        runtime = self._runtime
        core = runtime.core
        meta = persist.snapshot
        assert meta is not None
        async with self._lock:
            if self._closed:
                return  # The snapshot file stays, and the leader will resend what is missing.
            await runtime.backups.wait_opened()
            core.pause()
            await self._quiesce()
            hard_state = core.hard_state_after_snapshot(persist)
            faults.point("install.before")
            if self._prepared != meta:
                await self._extract(meta)
            self._prepared = None
            runtime.snapshots.hold_copies()
            try:
                await runtime.loop.disk.run(
                    lambda: runtime.opened.wal.reset(meta.index, meta.term, hard_state)
                )
                faults.point("install.log_reset")
                machine = await self._take_next_store()
            finally:
                runtime.snapshots.allow_copies()
            faults.point("install.store_replaced")
            batch = core.installed(persist, machine)
            core.hub.restored()
            runtime.snapshots.rescan()
            runtime.loop.installed(persist, batch)
            faults.point("install.after")
            _LOG.info("installed snapshot at index %d, term %d", meta.index, meta.term)

    async def defragment(self) -> None:
        """Rewrites the store file compactly. Raises EtcdError on failure or shutdown."""
        # A client that disconnects or times out must not interrupt the swap: the member would
        # resume on a store that a thread is closing.
        await shielded(self._defragment())

    async def _defragment(self) -> None:
        runtime = self._runtime
        files = runtime.opened.files
        await measure_sparse_bytes(runtime.core, lambda: self._closed)
        async with self._lock:
            if self._closed:
                raise STOPPED
            self._prepared = None  # The copy overwrites the prepared store.
            applier, store = runtime.core.applier, files.store
            machine, metrics = applier.machine, runtime.metrics
            runtime.snapshots.hold_copies()
            try:
                with (
                    metrics.defrag_inflight.track_inprogress(),
                    metrics.backend_defrag_seconds.time(),
                ):
                    await self._copy_and_pause()
                    machine = await self._take_next_store()
            except StorageError as error:
                if not files.store_open or files.store is not store:
                    # The old store has been closed, so the swap cannot be rolled back.
                    runtime.loop.fail(error)
                else:
                    runtime.copies.submit(files.drop_next_store, lambda _value, _error: None)
                raise EtcdError(Code.UNAVAILABLE, f"etcdserver: {error}") from error
            finally:
                applier.recorded = None
                runtime.snapshots.allow_copies()
                runtime.core.resume(machine)
                runtime.core.hub.restored()
                runtime.loop.wake()

    async def _copy_and_pause(self) -> None:
        """Copies the store while applies continue, then pauses them and updates the copy."""
        runtime = self._runtime
        files, applier = runtime.opened.files, runtime.core.applier
        repack = applier.machine.repacking_gain_bytes > files.store_sizes().in_use_bytes // 8
        applier.flush()
        entries: list[Entry] = []
        applier.recorded, applier.recorded_bytes = entries, 0
        copy = asyncio.ensure_future(
            runtime.copies.run(lambda: files.copy_store(lambda: self._closed, repack))
        )
        while not (await asyncio.wait((copy,), timeout=_REPLAY_CHECK_S))[0]:
            if len(entries) > DEFRAG_REPLAY_ENTRIES or applier.recorded_bytes > DEFRAG_REPLAY_BYTES:
                runtime.core.pause()
        copy.result()
        await runtime.backups.detach_from_store()
        runtime.core.pause()
        await self._quiesce()
        if entries:
            await runtime.copies.run(lambda: files.update_copy(entries))

    async def _quiesce(self) -> None:
        """Waits until no transaction is open, failing reads that exceed the grace period."""
        core = self._runtime.core
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _READS_GRACE_S
        while not (core.applier.idle and core.jobs.idle):
            if core.applier.idle and loop.time() > deadline:
                core.jobs.abandon(TIMEOUT, waiting=False)
                break
            self._runtime.loop.wake()
            await asyncio.sleep(_POLL_S)
        core.hub.restored()  # Makes replaying watchers release their view.

    async def _take_next_store(self) -> StateMachine:
        """Closes the store and opens the next one, in the copy thread."""
        runtime = self._runtime
        files = runtime.opened.files

        def replace() -> StateMachine:
            return StateMachine(files.take_next_store(), files.machine_config)

        files.begin_swap()
        # If this fails, the member stops, and reports the old sizes until then.
        machine = await runtime.copies.run(replace)
        files.end_swap()
        return machine
