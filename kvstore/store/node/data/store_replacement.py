"""Replaces the store under a running member, by an installed snapshot or a defragmented copy.

Meanwhile nothing is applied and no read begins, but Raft, ticks and the log go on. A start can use
the files that each step leaves: the log is the truth until the snapshot counts, and the store's own
file can always be rebuilt from these two.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Protocol

from kvstore.base import faults
from kvstore.errors import STOPPED, TIMEOUT, Code, EtcdError
from kvstore.store.machine import Machine
from kvstore.store.node.data.backups import Backups
from kvstore.store.node.data.interfaces import StorageContext
from kvstore.store.node.data.snapshots import Snapshots
from kvstore.store.storage.errors import StorageError
from kvstore.store.storage.store import Store
from raft.node import Persist
from raft.types import SnapshotMeta

__all__ = ("StoreSwaps",)

_LOG = logging.getLogger(__name__)
_READS_GRACE_S = 1.0
"""Reads that are under way may go on for this long before the store is taken away from them."""
_POLL_S = 0.002


class _Runtime(StorageContext, Protocol):
    """The part of `Running` that store replacement uses."""

    snapshots: Snapshots
    backups: Backups


class StoreSwaps:
    """Replaces the store, one time after the other. Raft asks for `install`, and an
    operator for `defragment`."""

    def __init__(self, running: _Runtime) -> None:
        self._running = running
        self._lock = asyncio.Lock()
        self._closed = False
        self._prepared: SnapshotMeta | None = None
        """The snapshot whose store is ready beside the present one."""

    async def close(self) -> None:
        """Waits for the replacement that is under way, and allows no further one."""
        self._closed = True
        async with self._lock:
            pass

    async def wait_idle(self) -> None:
        """Returns when no replacement is in progress. None begins before the caller next awaits.

        Raises EtcdError if the member stops.
        """
        async with self._lock:
            if self._closed:
                raise STOPPED

    async def prepare(self, meta: SnapshotMeta) -> None:
        """Takes the store out of a received snapshot's file before Raft hears of the snapshot.

        That may take minutes. While Raft installs a snapshot it writes nothing, so nobody could get
        this member's vote during that time. Raises StorageError, and then nothing has changed.
        """
        async with self._lock:
            if not self._closed:
                await self._extract(meta)

    async def _extract(self, meta: SnapshotMeta) -> None:
        running = self._running
        self._prepared = None
        running.snapshots.hold_copies()
        try:
            files = running.opened.files
            await running.copies.run(lambda: files.extract_store(meta.index, meta.term))
        finally:
            running.snapshots.allow_copies()
        self._prepared = meta

    def forget(self, meta: SnapshotMeta) -> None:
        """Drops what was prepared, because it is not wanted."""
        if self._prepared == meta:
            self._prepared = None
            files = self._running.opened.files
            self._running.copies.submit(files.drop_next_store, lambda _value, _error: None)

    async def install(self, persist: Persist) -> None:
        """Makes the received snapshot of `persist` this member's state.

        1. The new store is taken out of the snapshot's file, beside the old one, unless `prepare`
           has done that. If this fails, or if the process ends, the old log and store go on, and
           the file is only a spare one.
        2. The log restarts behind the snapshot.
        3. The new store takes the old one's name. If the process crashes before that, the next
           start finds a store that is older than the log, and rebuilds it.
        """
        running = self._running
        core = running.core
        meta = persist.snapshot
        assert meta is not None
        async with self._lock:
            if self._closed:
                return  # The snapshot's file stays, and the leader sends what is missing again.
            await running.backups.wait_opened()
            core.pause()
            await self._quiesce()
            files = running.opened.files
            hard_state = core.state_behind_snapshot(persist)
            faults.point("install.before")
            if self._prepared != meta:
                await self._extract(meta)
            self._prepared = None
            running.snapshots.hold_copies()
            try:
                await running.loop.disk.run(
                    lambda: running.opened.wal.reset(meta.index, meta.term, hard_state)
                )
                faults.point("install.log_reset")
                machine = await self._replace(files.take_next_store)
            finally:
                running.snapshots.allow_copies()
            faults.point("install.store_replaced")
            batch = core.installed(persist, machine)
            core.hub.restored()
            running.snapshots.installed()
            running.loop.installed(persist, batch)
            faults.point("install.after")
            _LOG.info("installed the snapshot of index %d, term %d", meta.index, meta.term)

    async def defragment(self) -> None:
        """Rewrites the store's file compactly. Raises EtcdError if that fails or
        if the member stops."""
        # A client that disconnects or times out must not interrupt the swap: the member would
        # resume on a store that a thread is closing.
        await asyncio.shield(self._defragment())

    async def _defragment(self) -> None:
        running = self._running
        files = running.opened.files
        async with self._lock:
            if self._closed:
                raise STOPPED
            self._prepared = None  # The copy gets the place of the prepared store.
            await running.backups.leave_store()
            running.core.pause()
            await self._quiesce()
            machine = running.core.machine
            store = files.store
            try:
                metrics = running.metrics
                with (
                    metrics.defrag_inflight.track_inprogress(),
                    metrics.backend_defrag_seconds.time(),
                ):
                    await running.copies.run(files.copy_store)
                    machine = await self._replace(files.take_next_store)
            except StorageError as error:
                if not files.store_open or files.store is not store:
                    # After the exchange there is no way back, because the machine's
                    # store is closed.
                    running.loop.broken(error)
                raise EtcdError(Code.UNAVAILABLE, f"etcdserver: {error}") from error
            finally:
                running.core.resume(machine)
                running.core.hub.restored()
                running.loop.wake()

    async def _quiesce(self) -> None:
        """Waits until no transaction is open. Reads that take too long fail."""
        core = self._running.core
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _READS_GRACE_S
        while not (core.applier.idle and core.jobs.idle):
            if core.applier.idle and loop.time() > deadline:
                core.jobs.abandon(TIMEOUT, waiting=False)
                break
            self._running.loop.wake()
            await asyncio.sleep(_POLL_S)
        core.hub.restored()  # This makes watchers that replay let go of their view.

    async def _replace(self, make: Callable[[], Store]) -> Machine:
        """Runs `make` off the loop. It closes the store and opens the next one."""
        running = self._running

        def replace() -> tuple[Store, Machine]:
            store = make()
            return store, Machine(store, running.opened.files.machine_config)

        files = running.opened.files
        files.begin_swap()
        # If this fails, the member stops, and reports the old sizes until then.
        _, machine = await running.copies.run(replace)
        files.end_swap()
        return machine
