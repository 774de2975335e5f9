"""Streams copies of the live store: backups for clients, and snapshots for followers.

Each stream reads directly from the store, in its own thread. If its receiver is so slow that the
store grows meanwhile, the rest is spooled to a file, and if that fails, the stream is aborted. All
streams are spooled before a defragmentation replaces the store.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import NamedTuple, Protocol

from kvstore.base.tasks import TaskSet, running, shielded
from kvstore.store.member.data.disk_space import DiskSpace
from kvstore.store.member.data.storage_context import StorageContext
from kvstore.store.member.limits import MAX_STREAM_GROWTH_BYTES, STREAM_GROWTH_CHECK_S
from kvstore.store.member.worker import Worker
from kvstore.store.storage.errors import StorageError
from kvstore.store.storage.snapshot_stream import SnapshotStream

_LOG = logging.getLogger(__name__)


class _Runtime(StorageContext, Protocol):
    """The part of `MemberRuntime` that streams use."""

    space: DiskSpace


class OpenStream[S: SnapshotStream](NamedTuple):
    """A stream, and the only thread that may read it."""

    stream: S
    worker: Worker


class StoreStreams:
    """The streams in progress on one member."""

    def __init__(self, runtime: _Runtime, make_worker: Callable[[], Worker]) -> None:
        self._runtime = runtime
        self._make_worker = make_worker
        self._streams: dict[SnapshotStream, Worker] = {}
        self._opening = TaskSet()

    @property
    def is_active(self) -> bool:
        """Whether any stream is in progress. Usable from any thread."""
        return bool(self._opening) or bool(self._streams)

    @asynccontextmanager
    async def open[S: SnapshotStream](self, start: Callable[[], S]) -> AsyncIterator[OpenStream[S]]:
        """Calls `start` in a new thread, and closes the stream on exit. Raises StorageError.

        Call `StoreSwaps.wait_idle` first, and do not await anything in between: the next swap must
        wait until the stream has opened the store.
        """
        worker = self._make_worker()
        opening = self._opening.spawn(self._open(worker, start))
        try:
            stream = await shielded(opening)
            with running(self._watch(stream)):
                yield OpenStream(stream, worker)
        finally:
            await shielded(self._close(opening, worker))

    async def _open[S: SnapshotStream](self, worker: Worker, start: Callable[[], S]) -> S:
        stream = await worker.run(start)
        self._streams[stream] = worker
        return stream

    async def _close[S: SnapshotStream](self, opening: asyncio.Task[S], worker: Worker) -> None:
        """Releases a stream's process and thread, even if it was canceled during opening."""
        try:
            await asyncio.wait([opening])
            if opening.exception() is None:
                stream = opening.result()
                del self._streams[stream]
                stream.stop()
                await worker.run(stream.close)
                self._runtime.copies.submit(stream.free_space, lambda _value, _error: None)
        finally:
            await worker.close()

    async def wait_opened(self) -> None:
        """Waits until no stream is opening the store file.

        A process that opens it during a swap would pair the old file with the new lock file, and
        corrupt the member's view of the new store. Once open, it can safely keep reading the old
        file.
        """
        if self._opening:
            await asyncio.wait(self._opening)

    async def detach_from_store(self) -> None:
        """Spools all streams to files, so that none of them reads from the store."""
        await self.wait_opened()
        await asyncio.gather(*map(self._spool, self._streams))

    async def _watch(self, stream: SnapshotStream) -> None:
        sizes = self._runtime.opened.files.store_sizes
        max_bytes = sizes().total_bytes + MAX_STREAM_GROWTH_BYTES
        while sizes().total_bytes <= max_bytes:  # noqa: ASYNC110  # growth raises no event
            await asyncio.sleep(STREAM_GROWTH_CHECK_S)
        await self._spool(stream)

    async def _spool(self, stream: SnapshotStream) -> None:
        files = self._runtime.opened.files
        # The stream can end at any `await`, and its thread with it.
        try:
            with await self._runtime.space.reserve(
                "a spool", stream.unspilled_bytes, essential=False
            ):
                if worker := self._streams.get(stream):
                    await worker.run(lambda: files.spool(stream))
        except StorageError as error:
            _LOG.warning("cannot spool the rest of a backup or snapshot to a file: %s", error)
            if worker := self._streams.get(stream):
                stream.stop()
                await worker.run(stream.close)
