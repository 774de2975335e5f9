"""Replaces the store of a running member with an installed snapshot or a defragmented copy.

The new store is prepared while the member serves. Applies and new reads are paused for the swap,
but Raft, ticks and the WAL keep running. Recovery works after a crash at any step: the WAL is the
source of truth until the snapshot is valid, and the store can always be rebuilt from the two.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Protocol

from kvstore.base.tasks import shielded
from kvstore.errors import STOPPED, TIMEOUT, Code, EtcdError
from kvstore.store.member.data.disk_space import DiskSpace
from kvstore.store.member.data.snapshots import Snapshots
from kvstore.store.member.data.sparse_pages import measure_sparse_bytes
from kvstore.store.member.data.storage_context import StorageContext
from kvstore.store.member.data.store_streams import StoreStreams
from kvstore.store.member.limits import DEFRAG_REPLAY_BYTES, DEFRAG_REPLAY_ENTRIES
from kvstore.store.statemachine import StateMachine
from kvstore.store.storage.errors import StorageError
from raft.types import Entry, SnapshotMeta

_LOG = logging.getLogger(__name__)
_READS_GRACE_S = 1.0
"""The grace period for in-flight reads before the store is closed."""
_POLL_S = 0.002
_REPLAY_CHECK_S = 0.05


class _Runtime(StorageContext, Protocol):
    """The part of `MemberRuntime` that store replacement uses."""

    snapshots: Snapshots
    streams: StoreStreams
    space: DiskSpace


class StoreSwaps:
    """Serializes store replacements: `SnapshotInstaller` for Raft, `defragment` for operators."""

    def __init__(self, runtime: _Runtime) -> None:
        self._runtime = runtime
        self.lock = asyncio.Lock()
        self.closed = False
        self.prepared: SnapshotMeta | None = None
        """The snapshot whose store has already been extracted next to the current one."""

    @property
    def is_active(self) -> bool:
        """Whether a replacement is in progress."""
        return self.lock.locked()

    async def close(self) -> None:
        """Waits for the replacement in progress, and prevents further ones."""
        self.closed = True
        async with self.lock:
            pass

    async def wait_idle(self) -> None:
        """Waits until no replacement is in progress. None starts before the caller's next `await`.

        Raises EtcdError if the member is stopping.
        """
        async with self.lock:
            if self.closed:
                raise STOPPED

    async def defragment(self, *, essential: bool = True) -> None:
        """Rewrites the store file compactly. Raises EtcdError on failure or shutdown.

        Unless it is `essential`, it takes only spare disk space (see `DiskSpace.reserve`), and
        leaves the gaps that the next updates would open again.
        """
        # A client that disconnects or times out must not interrupt the swap: the member would
        # resume on a store that a thread is closing.
        await shielded(self._defragment(essential))

    async def _defragment(self, essential: bool) -> None:
        runtime = self._runtime
        if self.closed:
            raise STOPPED
        # Applies wait for a store at its limit, so there is no time to measure its gaps.
        repack = runtime.space.growth.limit_reached.is_set()
        if not repack:
            await measure_sparse_bytes(runtime.core, lambda: self.closed)
        in_use_bytes = runtime.opened.files.store_sizes().in_use_bytes
        machine = runtime.core.machine
        gap_bytes = (machine.sparse_bytes or 0) if essential else machine.repacking_gain_bytes
        repack |= gap_bytes > in_use_bytes // 8
        try:
            reservation = await runtime.space.reserve(
                "a defragmented store", in_use_bytes, essential=essential
            )
        except StorageError as error:
            raise EtcdError(Code.UNAVAILABLE, f"etcdserver: {error}") from error
        with reservation:
            await self._replace_with_copy(repack)

    async def _replace_with_copy(self, repack: bool) -> None:
        runtime = self._runtime
        files = runtime.opened.files
        async with self.lock:
            if self.closed:
                raise STOPPED
            self.prepared = None  # The copy overwrites the prepared store.
            applier, store = runtime.core.applier, files.store
            machine, metrics = applier.machine, runtime.metrics
            runtime.snapshots.hold_copies()
            try:
                with (
                    metrics.defrag_inflight.track_inprogress(),
                    metrics.backend_defrag_seconds.time(),
                ):
                    await self._copy_and_pause(repack)
                    machine = await self.take_next_store()
                    if repack:
                        machine.sparse_bytes = 0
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

    async def _copy_and_pause(self, repack: bool) -> None:
        """Copies the store while applies continue, then pauses them and updates the copy."""
        runtime = self._runtime
        files, applier = runtime.opened.files, runtime.core.applier
        applier.flush()
        entries: list[Entry] = []
        applier.recorded, applier.recorded_bytes = entries, 0
        copy = asyncio.ensure_future(
            runtime.copies.run(lambda: files.copy_store(lambda: self.closed, repack))
        )
        while not (await asyncio.wait((copy,), timeout=_REPLAY_CHECK_S))[0]:
            if len(entries) > DEFRAG_REPLAY_ENTRIES or applier.recorded_bytes > DEFRAG_REPLAY_BYTES:
                runtime.core.pause()
        copy.result()
        await runtime.streams.detach_from_store()
        runtime.core.pause()
        await self.quiesce()
        if entries:
            await runtime.copies.run(lambda: files.update_copy(entries))

    async def quiesce(self) -> None:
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

    async def take_next_store(self, snapshot: SnapshotMeta | None = None) -> StateMachine:
        """Closes the store and opens the next one, in the copy thread.

        With a `snapshot`, the next store is extracted from it, into the space of the old one.
        """
        runtime = self._runtime
        files = runtime.opened.files

        def replace() -> StateMachine:
            if snapshot is not None:
                files.remove_store()
                files.extract_store(snapshot.index, snapshot.term, stop=lambda: False)
            return StateMachine(files.take_next_store(), files.machine_config)

        files.begin_swap()
        # If this fails, the member stops, and reports the old sizes until then.
        machine = await runtime.copies.run(replace)
        files.end_swap()
        return machine
