"""Streams backups of the whole state to clients (see `store_streams`)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Final, Protocol

from kvstore.base.tasks import cancel_and_wait
from kvstore.errors import STOPPED, TOO_MANY_REQUESTS, Code, EtcdError
from kvstore.pb import rpc_pb2
from kvstore.store.member.data.disk_monitor import DiskMonitor
from kvstore.store.member.data.disk_space import DiskSpace
from kvstore.store.member.data.storage_context import RaftMember, StorageContext
from kvstore.store.member.data.store_streams import StoreStreams
from kvstore.store.member.data.stream_pacer import StreamPacer
from kvstore.store.member.limits import MAX_BACKUPS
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


class TimeMarkSource(Protocol):
    """The record of which revision was current at which time."""

    def now_ms(self) -> int: ...
    def record(self, complete_ms: int) -> None: ...
    def packed(self) -> bytes: ...


class _StoreReplacer(Protocol):
    async def wait_idle(self) -> None: ...


class _Runtime(StorageContext, BackupSource, Protocol):
    """The part of `MemberRuntime` that backups use."""

    space: DiskSpace
    streams: StoreStreams

    @property
    def swaps(self) -> _StoreReplacer: ...


class Backups:
    """The backups in progress on one member."""

    def __init__(self, runtime: _Runtime) -> None:
        self._runtime = runtime
        self._in_progress = 0
        self._time_marks: TimeMarkSource | None = None

    def include_time_marks(self, recorder: TimeMarkSource) -> None:
        """Makes all later backups include the time marks of `recorder`."""
        self._time_marks = recorder

    async def messages[T](
        self, chunk: int, pack: Pack[T], warn: Warn | None = None, *, to_data_disk: bool = False
    ) -> AsyncIterator[T]:
        """Streams a backup of all acknowledged writes, or calls `warn` first if it may be stale.

        `pack` receives multiples of `chunk` bytes, except at the end. With `to_data_disk`, the
        caller writes the backup to this member's disk, and its unwritten part is reserved.
        """
        if self._in_progress >= MAX_BACKUPS:
            raise TOO_MANY_REQUESTS
        self._in_progress += 1
        try:
            marks = self._time_marks
            requested_ms = marks.now_ms() if marks is not None else 0
            if reason := await catch_up(self._runtime):
                warning = f"the backup may be stale and lack acknowledged writes: {reason}"
                _LOG.warning("%s", warning)
                if warn is not None:
                    warn(warning)
            await self._runtime.swaps.wait_idle()
            # No await from here until the stream is registered: the next swap must wait for it.
            self._runtime.core.applier.flush()
            if marks is not None and not reason:
                marks.record(requested_ms)
            start = partial(
                self._runtime.opened.files.stream_backup, b"" if marks is None else marks.packed()
            )
            async with (
                self._runtime.streams.open(start) as (stream, worker),
                AsyncExitStack() as stack,
            ):
                reservation = None
                if to_data_disk:
                    reserve = partial(self._runtime.space.reserve, essential=False)
                    reservation = stack.enter_context(await reserve("a backup", stream.size_bytes))
                pacer = StreamPacer(self._runtime.core)
                read = partial(next, _pack_stream(stream, chunk, pack), None)
                # Read the next block while the current one is being sent.
                ahead = asyncio.create_task(worker.run(read))
                try:
                    while (packed := await ahead) is not None:
                        ahead = asyncio.create_task(worker.run(read))
                        size_bytes, messages = packed
                        for message in messages:
                            yield message
                        if reservation is not None:
                            reservation.size_bytes -= size_bytes
                        await pacer.pace(size_bytes)
                finally:
                    await cancel_and_wait(ahead)
        except StorageError as error:
            raise EtcdError(Code.UNAVAILABLE, f"etcdserver: {error}") from error
        finally:
            self._in_progress -= 1


def _pack_stream[T](
    stream: SnapshotStream, chunk: int, pack: Pack[T]
) -> Iterator[tuple[int, Sequence[T]]]:
    """Yields the size of each block of a stream, and the messages that `pack` builds from it."""
    remaining = stream.size_bytes
    data = b""
    while remaining:
        data += stream.read()
        aligned = len(data) if len(data) == remaining else len(data) // chunk * chunk
        if aligned:
            remaining -= aligned
            yield aligned, pack(memoryview(data)[:aligned], remaining)
            data = data[aligned:]
