"""Streams backups of the whole state to clients.

Each backup reads directly from the store, in its own thread. If a client is so slow that the store
grows meanwhile, the rest of its backup is spooled to a file. All backups are spooled when the store
is about to be replaced.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from typing import Final, Protocol

from kvstore.base.tasks import TaskSet, cancel_and_wait, shielded
from kvstore.errors import STOPPED, TOO_MANY_REQUESTS, Code, EtcdError
from kvstore.pb import rpc_pb2
from kvstore.store.node.data.free_space import DiskMonitor
from kvstore.store.node.data.interfaces import RaftMember, StorageContext
from kvstore.store.node.limits import (
    BACKUP_GROWTH_CHECK_S,
    MAX_BACKUP_GROWTH_BYTES,
    MAX_BACKUPS,
)
from kvstore.store.node.threads import Worker
from kvstore.store.storage.errors import StorageError
from kvstore.store.storage.snapshot_stream import SnapshotStream

# ---- backup barrier -----------------------------------------------------------------------------
# Brings a member up to date before a backup, or reports why that is not possible.
#
# A backup must contain every write that any member acknowledged before the request. That is the
# guarantee of a linearizable read, and it is obtained the same way. Unlike a read, a backup is
# needed most when the cluster has lost its quorum, so in that case it proceeds with a warning.


QUORUM_WAIT_ELECTIONS: Final = 3
"""How many election timeouts to wait for a quorum: enough for an election that is in progress."""
CATCH_UP_TIMEOUT_S: Final = 60.0
"""How long a member that reaches a quorum may take to apply the committed entries."""
_RETRY_S: Final = 0.05

_NO_QUORUM: Final = "the member cannot reach a quorum"
_CORRUPT: Final = "a CORRUPT alarm is active"
_NO_DATA: Final = EtcdError(
    Code.UNAVAILABLE,
    "kvstore: cannot save a backup: this member has not received the cluster's data yet;"
    " retry later or use another member",
)
_BEHIND: Final = EtcdError(
    Code.UNAVAILABLE,
    "kvstore: cannot save a backup: this member did not catch up with the leader within"
    f" {CATCH_UP_TIMEOUT_S:.0f} s; retry later or use another member",
)


class BackupSource(RaftMember, Protocol):
    """A running member and the state of its disk."""

    disk_monitor: DiskMonitor


async def catch_up(runtime: BackupSource) -> str:
    """Waits until the member has applied all entries that were committed before this call.

    Returns an empty string, or the reason why a backup may be stale. Raises EtcdError if the member
    has no data yet, or stays behind although the cluster works.
    """
    core = runtime.core
    if runtime.member_id not in core.machine.members:
        raise _NO_DATA
    deadline = core.clock() + CATCH_UP_TIMEOUT_S
    while True:
        applied = await _confirm(runtime)
        if applied is None:
            # An initial member lists itself from its first start, before it has seen any leader.
            if core.machine.revision <= 1 and not core.machine.cluster_version:
                raise _NO_DATA
            return _NO_QUORUM
        if _corrupt(runtime):
            await asyncio.wait([applied], timeout=runtime.timing.election_s)
            return _CORRUPT
        if await applied is None:
            return _CORRUPT if _corrupt(runtime) else ""
        if core.clock() >= deadline:
            raise _BEHIND


def _corrupt(runtime: BackupSource) -> bool:
    return any(alarm == rpc_pb2.CORRUPT for _, alarm in runtime.core.machine.alarms)


async def _confirm(runtime: BackupSource) -> asyncio.Future[EtcdError | None] | None:
    """Gets a read index from a quorum.

    Returns a future that completes when that index is applied, or None if no quorum responds in
    time.
    """
    clock = runtime.core.clock
    deadline = clock() + QUORUM_WAIT_ELECTIONS * runtime.timing.election_s
    while not runtime.disk_monitor.fenced and (left_s := deadline - clock()) > 0:
        # Both share one round of heartbeats. Waiting separately distinguishes a lost quorum from a
        # slow member, for which a warning is not enough.
        confirmed = _read_index(runtime, applied=False)
        applied = _read_index(runtime, applied=True)
        await asyncio.wait([confirmed], timeout=left_s)
        if not confirmed.done():
            break
        if confirmed.result() is None:
            return applied
        if confirmed.result() == STOPPED:
            raise STOPPED
        await asyncio.sleep(_RETRY_S)
    return None


def _read_index(runtime: BackupSource, *, applied: bool) -> asyncio.Future[EtcdError | None]:
    result: asyncio.Future[EtcdError | None] = asyncio.get_running_loop().create_future()

    def ready(error: EtcdError | None) -> None:
        if not result.done():
            result.set_result(error)

    runtime.core.confirm(ready, applied=applied)
    runtime.loop.wake()
    return result


# ---- backups ------------------------------------------------------------------------------------


_LOG = logging.getLogger(__name__)

type Pack[T] = Callable[[memoryview, int], Sequence[T]]
"""Builds messages from a chunk of a backup and the number of remaining bytes.

It is called sequentially in a thread, because hashing takes as long as all the other work.
"""
Warn = Callable[[str], None]
"""Receives the warning that a backup may be stale, before its first message."""


def in_chunks(chunk: int) -> Pack[tuple[bytes, int]]:
    """Returns a `Pack` that yields (data, remaining bytes) pairs of `chunk` bytes each."""

    def pack(block: memoryview, remaining: int) -> list[tuple[bytes, int]]:
        end = remaining + len(block)
        return [
            (bytes(block[start : start + chunk]), max(end - start - chunk, remaining))
            for start in range(0, len(block), chunk)
        ]

    return pack


class _MarkRecorder(Protocol):
    def now_ms(self) -> int: ...
    def record(self, complete_ms: int) -> None: ...
    def packed(self) -> bytes: ...


class _StoreReplacer(Protocol):
    async def wait_idle(self) -> None: ...


class _Runtime(StorageContext, BackupSource, Protocol):
    """The part of `MemberRuntime` that backups use."""

    @property
    def swaps(self) -> _StoreReplacer: ...


class Backups:
    """The backups in progress on one member."""

    def __init__(self, runtime: _Runtime, make_worker: Callable[[], Worker]) -> None:
        self._runtime = runtime
        self._make_worker = make_worker
        self._streams: dict[SnapshotStream, Worker] = {}
        self._opening = TaskSet()
        self._in_progress = 0
        self.time_marks: _MarkRecorder | None = None
        """The source of the time marks that backups include, if this member records them."""

    async def messages[T](
        self, chunk: int, pack: Pack[T], warn: Warn | None = None
    ) -> AsyncIterator[T]:
        """Streams a backup of all acknowledged writes, or calls `warn` first if it may be stale.

        `pack` receives multiples of `chunk` bytes, except at the end.
        """
        if self._in_progress >= MAX_BACKUPS:
            raise TOO_MANY_REQUESTS
        worker = self._make_worker()
        opening: asyncio.Task[SnapshotStream] | None = None
        self._in_progress += 1
        try:
            marks = self.time_marks
            requested_ms = marks.now_ms() if marks is not None else 0
            if reason := await catch_up(self._runtime):
                warning = f"the backup may be stale and lack acknowledged writes: {reason}"
                _LOG.warning("%s", warning)
                if warn is not None:
                    warn(warning)
            await self._runtime.swaps.wait_idle()
            # No await from here until the task is registered: the next swap must wait for it.
            self._runtime.core.applier.flush()
            if marks is not None and not reason:
                marks.record(requested_ms)
            opening = self._opening.spawn(
                self._open(worker, b"" if marks is None else marks.packed())
            )
            stream = await shielded(opening)
            watching = asyncio.create_task(self._watch(stream))
            packed = _pack_stream(stream, chunk, pack)
            # Read the next chunk while the current one is being sent.
            ahead = asyncio.create_task(worker.run(lambda: next(packed, None)))
            try:
                while (messages := await ahead) is not None:
                    ahead = asyncio.create_task(worker.run(lambda: next(packed, None)))
                    for message in messages:
                        yield message
                    await asyncio.sleep(0)
            finally:
                await cancel_and_wait(watching, ahead)
        except StorageError as error:
            raise EtcdError(Code.UNAVAILABLE, f"etcdserver: {error}") from error
        finally:
            await shielded(self._close(opening, worker))

    async def _open(self, worker: Worker, time_marks: bytes) -> SnapshotStream:
        stream = await worker.run(lambda: self._runtime.opened.files.stream_backup(time_marks))
        self._streams[stream] = worker
        return stream

    async def _close(self, opening: asyncio.Task[SnapshotStream] | None, worker: Worker) -> None:
        """Releases a backup's process and thread, even if the client disconnected during
        opening."""
        try:
            if opening is not None:
                await asyncio.wait([opening])
                if opening.exception() is None:
                    stream = opening.result()
                    del self._streams[stream]
                    stream.stop()
                    await worker.run(stream.close)
                    self._runtime.copies.submit(stream.free_space, lambda _value, _error: None)
        finally:
            self._in_progress -= 1
            await worker.close()

    async def wait_opened(self) -> None:
        """Waits until no backup is opening the store file.

        A process that opens it during a swap would pair the old file with the new lock file, and
        corrupt the member's view of the new store. Once open, it can safely keep reading the old
        file.
        """
        if self._opening:
            await asyncio.wait(self._opening)

    async def detach_from_store(self) -> None:
        """Spools all backups to files, so that none of them reads from the store."""
        await self.wait_opened()
        await asyncio.gather(*map(self._spool, self._streams))

    async def _watch(self, stream: SnapshotStream) -> None:
        sizes = self._runtime.opened.files.store_sizes
        max_bytes = sizes().total_bytes + MAX_BACKUP_GROWTH_BYTES
        while sizes().total_bytes <= max_bytes:  # noqa: ASYNC110  # growth raises no event
            await asyncio.sleep(BACKUP_GROWTH_CHECK_S)
        await self._spool(stream)

    async def _spool(self, stream: SnapshotStream) -> None:
        files = self._runtime.opened.files
        worker = self._streams.get(stream)
        if worker is None:
            return  # The backup finished before this task ran.
        try:
            await worker.run(lambda: files.spool(stream))
        except StorageError as error:
            _LOG.warning("cannot spool the rest of a backup to a file: %s", error)


def _pack_stream[T](stream: SnapshotStream, chunk: int, pack: Pack[T]) -> Iterator[Sequence[T]]:
    """Yields the messages that `pack` builds from a stream."""
    remaining = stream.size_bytes
    data = b""
    while remaining:
        data += stream.read()
        aligned = len(data) if len(data) == remaining else len(data) // chunk * chunk
        if aligned:
            remaining -= aligned
            yield pack(memoryview(data)[:aligned], remaining)
            data = data[aligned:]
