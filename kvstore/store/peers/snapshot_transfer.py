"""Transfers snapshot files between members, on a dedicated connection.

The sender sends the InstallSnapshot message and then the file. The receiver writes a temporary file
in its snapshot directory, and extracts the store from it meanwhile (`snapshot_receiver`). Only
after the file is complete, synced and verified does the receiver rename it, pass it to the member,
and acknowledge it. After an earlier failure no file remains, and both sides log the error.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import google_crc32c

from kvstore.base import faults
from kvstore.base.tasks import cancel_and_wait, running, wait_event
from kvstore.store.member.transport import (
    OfferHandler,
    SnapshotContent,
    accept_offer,
    no_preparation,
)
from kvstore.store.member.worker import Worker
from kvstore.store.peers.address import PeerRejectedError, SnapshotRejectedError
from kvstore.store.peers.connection import FramedConnection
from kvstore.store.peers.dialer import Dialer, OutboundConnection
from kvstore.store.peers.limits import (
    BATCHES_IN_PROGRESS_MAX,
    CHUNK_BYTES,
    CHUNKS_BATCH_BYTES,
    CHUNKS_QUEUED_BYTES_MAX,
    KEEPALIVE_BLOCK_BYTES_MIN,
    SNAPSHOT_IDLE_S,
    SNAPSHOT_KEEPALIVE_S,
)
from kvstore.store.peers.window import Window
from kvstore.store.peers.wire import (
    UNKNOWN_PURPOSE,
    FrameError,
    FrameKind,
    Hello,
    Purpose,
    check_types,
    chunk_frame_start,
    frame,
    read_chunk,
)
from kvstore.store.storage.disk import Disk
from kvstore.store.storage.errors import StorageError
from kvstore.store.storage.snapshot import SnapshotHeader
from kvstore.store.storage.snapshot_receiver import SnapshotReceiver
from raft.messages import InstallSnapshot, from_wire, to_wire
from raft.types import SnapshotMeta

_LOG = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class SnapshotSink:
    """The destination of received snapshot files, and the callbacks that process them."""

    cluster_id: int
    member_id: int
    directory: Path
    store: Path
    """The file to which the store is extracted."""
    disk: Disk
    worker: Worker
    """The thread that writes snapshot files."""
    extractor: Worker
    """The thread that verifies them and writes the store."""
    on_snapshot: Callable[[InstallSnapshot, Path], None]
    prepare: Callable[[SnapshotMeta, Path], Awaitable[None]] = no_preparation
    """Prepares a file before it is passed to `on_snapshot`. See `LocalMember`."""
    on_offered: OfferHandler = accept_offer
    """Reserves the disk space for a transfer. See `LocalMember`."""


# ---- sending ----------------------------------------------------------------------------------


class _SnapshotConnection(OutboundConnection):
    def __init__(self, purpose: Purpose, window: Window | None) -> None:
        super().__init__()
        loop = asyncio.get_running_loop()
        self._is_framed = purpose == Purpose.CHUNKS
        self._is_receiver_ready = self._is_framed
        self.outcome: asyncio.Future[str] = loop.create_future()
        """Resolves to "" on success, or to the receiver's error message."""
        self.received_at = loop.time()
        self._window = window
        self._wakeup = asyncio.Event()
        """Set when the window may have opened or the outcome is known."""

    def on_reply(self, kind: int, fields: Sequence[Any]) -> None:
        self.received_at = asyncio.get_running_loop().time()
        if kind == FrameKind.RECEIVED:
            check_types(fields, bool, str)
            if not self.outcome.done():
                self.outcome.set_result("" if fields[0] else fields[1] or "refused")
        elif kind == FrameKind.READY:
            self._is_receiver_ready = True
        elif kind != FrameKind.TAKEN:
            super().on_reply(kind, fields)
        elif fields and self._window is not None:
            check_types(fields, int)
            self._window.acknowledge(fields[0], self.received_at)
        self._wakeup.set()

    def write(self, data: bytes | memoryview) -> None:
        self.write_parts((data,))

    def write_parts(self, parts: Sequence[bytes | memoryview]) -> None:
        super().write_parts(parts)
        if self._window is not None:
            self._window.sent(sum(map(len, parts)), asyncio.get_running_loop().time())

    def drained(self) -> None:
        self._wakeup.set()

    def ended(self, reason: str) -> None:
        super().ended(reason)
        if not self.outcome.done():
            self.outcome.set_result(f"the connection closed: {reason}")
        self._wakeup.set()

    def _can_send(self) -> bool:
        is_open = self._window is None or self._window.is_open()
        return self._is_receiver_ready and self.writable and is_open

    async def announce(self, message: InstallSnapshot, size_bytes: int) -> None:
        """Sends the message, and waits until the file may follow. Raises TimeoutError."""
        self.write(frame(FrameKind.SNAPSHOT, to_wire(message), size_bytes))
        await self._wait_writable()

    async def send(self, data: bytes) -> None:
        """Sends data in chunks, unless the outcome is known. Raises TimeoutError."""
        left = memoryview(data)
        while left and not self.outcome.done():
            # Chunks are smaller on slow links, so as not to delay other connections' frames.
            chunk = left if self._window is None else left[: self._window.size_bytes // 2]
            if self._is_framed:
                chunk = chunk[:CHUNK_BYTES]
                self.write_parts((chunk_frame_start(chunk), chunk))
            else:
                self.write(chunk)
            left = left[len(chunk) :]
            faults.point("transfer.chunk_sent")
            await self._wait_writable()

    async def _wait_writable(self) -> None:
        """Waits until another chunk may be sent. Raises TimeoutError if the receiver stalls."""
        while not (self._can_send() or self.outcome.done()):
            self._wakeup.clear()
            if not await wait_event(self._wakeup, SNAPSHOT_IDLE_S):
                raise TimeoutError("the snapshot receiver stopped reading")

    async def verdict(self) -> str:
        """Waits for the outcome for as long as the receiver sends keepalives."""
        loop = asyncio.get_running_loop()
        self.received_at = loop.time()
        while not self.outcome.done():
            left_s = self.received_at + SNAPSHOT_IDLE_S - loop.time()
            if left_s <= 0:
                raise TimeoutError("the snapshot receiver stopped responding")
            await asyncio.wait((self.outcome,), timeout=left_s)
        return self.outcome.result()


async def send_snapshot(
    dialer: Dialer,
    url: str,
    message: InstallSnapshot,
    content: SnapshotContent,
    window: Window | None = None,
) -> None:
    """Sends a snapshot to `message.to`.

    `window` limits the unacknowledged bytes; the simulator sends without one. Returns once
    the receiver has the whole file. Raises SnapshotRejectedError if it is rejected, another OSError
    or TimeoutError on network errors, and StorageError if the content cannot be read.
    """
    faults.point("transfer.before_send")
    connection = await _connect(dialer, url, message.to, window)
    try:
        await connection.announce(message, content.size_bytes)
        await _send_content(connection, content)
        error_message = await connection.verdict()
        if error_message:
            raise SnapshotRejectedError(error_message)
        faults.point("transfer.sent")
    finally:
        connection.abort("snapshot transfer finished")


async def _connect(
    dialer: Dialer, url: str, target: int, window: Window | None
) -> _SnapshotConnection:
    """Opens the connection. A member of version 1.1 rejects the first attempt."""
    connection = _SnapshotConnection(Purpose.SNAPSHOT, window)
    try:
        await dialer.dial(url, target, Purpose.SNAPSHOT, connection)
    except PeerRejectedError as error:
        if UNKNOWN_PURPOSE not in str(error):
            raise
    else:
        return connection
    connection = _SnapshotConnection(Purpose.CHUNKS, window)
    await dialer.dial(url, target, Purpose.CHUNKS, connection)
    return connection


async def _send_content(connection: _SnapshotConnection, content: SnapshotContent) -> None:
    """Sends each block once the next one has been read.

    A read can take long, because it waits for a verification or a spool. Senders have no keepalive
    frame, so single bytes of the block in hand keep the receiver from timing out. Small blocks,
    such as frame headers, would soon run out, so they wait behind the block in hand.
    """
    block, small_blocks, left_bytes = b"", b"", content.size_bytes
    reading = asyncio.ensure_future(content.read())
    failure: BaseException | None = None
    try:
        while left_bytes > 0 and not connection.outcome.done():
            if not reading.done():
                await asyncio.wait(
                    (reading, connection.outcome),
                    timeout=SNAPSHOT_KEEPALIVE_S,
                    return_when=asyncio.FIRST_COMPLETED,
                )
            if not reading.done():
                if not block:
                    block, small_blocks = small_blocks, b""
                await connection.send(block[:1])
                block = block[1:]
                continue
            following = reading.result()
            if not following:
                raise OSError("the snapshot was truncated while it was being sent")
            left_bytes -= len(following)
            if left_bytes > 0:
                reading = asyncio.ensure_future(content.read())
            if len(following) < KEEPALIVE_BLOCK_BYTES_MIN:
                small_blocks += following
                continue
            await connection.send(block)
            await connection.send(small_blocks)
            block, small_blocks = following, b""
        await connection.send(block)
        await connection.send(small_blocks)
    except BaseException as error:
        failure = error
    await cancel_and_wait(reading)
    if failure is not None:
        raise failure


# ---- receiving --------------------------------------------------------------------------------


class SnapshotReception:
    """An incoming snapshot transfer."""

    def __init__(
        self,
        connection: FramedConnection,
        hello: Hello,
        sink: SnapshotSink,
        before: SnapshotReception | None,
    ) -> None:
        """`before` is the transfer that this one replaces, which must clean up first."""
        self.sender = hello.sender
        self.is_unframed = False
        """Whether all further data of the connection belongs to the file."""
        self._purpose = hello.purpose
        self._connection = connection
        self._sink = sink
        self._message: InstallSnapshot | None = None
        self._size_bytes = self.missing_bytes = -1  # Unknown until the sender announces the size.
        self._chunks: list[bytes | memoryview] = []
        self._queued_bytes = 0
        self._ready = asyncio.Event()
        """Set when the announcement, a batch of chunks or the last chunk has arrived."""
        self._loop = asyncio.get_running_loop()
        self._received_at = self._loop.time()
        self.task = self._loop.create_task(self._receive(before))

    def lost(self) -> None:
        """Cancels the transfer because its connection has closed, unless all data has arrived.

        The threads that verify and extract a file would continue, and leave their output behind.
        """
        if self.missing_bytes:
            self.task.cancel()

    def on_data(self) -> None:
        """Resets the idle timeout because data was received, even if not a whole chunk."""
        self._received_at = self._loop.time()

    def received(self, kind: int, fields: Sequence[Any]) -> None:
        """Handles a frame from the sender. Raises FrameError or WireError."""
        if self._message is None:
            self._begin(kind, fields)
        elif kind != FrameKind.CHUNK or self.is_unframed:
            raise FrameError(f"unexpected frame kind {kind} in a snapshot")
        else:
            checksum, chunk = read_chunk(fields)
            if google_crc32c.value(chunk) == checksum:
                self.take(chunk)
            else:
                self.abort("a chunk has a wrong checksum")
        self.on_data()

    def _begin(self, kind: int, fields: Sequence[Any]) -> None:
        if kind != FrameKind.SNAPSHOT:
            raise FrameError(f"expected SNAPSHOT, got frame kind {kind}")
        check_types(fields, list, int)
        message = from_wire(fields[0])
        if not isinstance(message, InstallSnapshot):
            raise FrameError("the snapshot does not start with an InstallSnapshot message")
        if message.sender != self.sender or message.to != self._sink.member_id:
            raise FrameError(f"unexpected snapshot from {message.sender:x} to {message.to:x}")
        if fields[1] <= 0:
            raise FrameError(f"invalid snapshot size of {fields[1]} bytes")
        self._message, self._size_bytes = message, fields[1]
        self.missing_bytes = self._size_bytes
        self._ready.set()
        if self._purpose == Purpose.SNAPSHOT:
            self.is_unframed = True
            self._connection.write(frame(FrameKind.READY))
        _LOG.info(
            "receiving snapshot at index %d from %x, %d bytes",
            message.meta.index,
            self.sender,
            self.missing_bytes,
        )

    def take(self, chunk: bytes | memoryview) -> None:
        """Queues the next bytes of the file."""
        if not 0 < len(chunk) <= self.missing_bytes:
            self._connection.abort("malformed data: the snapshot is longer than announced")
            return
        self.missing_bytes -= len(chunk)
        self._chunks.append(chunk)
        self._queued_bytes += len(chunk)
        if self._is_batch_complete():
            self._ready.set()
        if self._queued_bytes > CHUNKS_QUEUED_BYTES_MAX:
            self._connection.pause_receiving(True)

    def _is_batch_complete(self) -> bool:
        return self._queued_bytes >= CHUNKS_BATCH_BYTES or not self.missing_bytes

    def abort(self, text: str) -> None:
        """Aborts the transfer and sends the reason to the sender."""
        _LOG.warning("rejected the snapshot from %x: %s", self.sender, text)
        self._connection.write(frame(FrameKind.RECEIVED, False, text))
        self._connection.close("snapshot transfer finished")
        self.task.cancel()

    async def _receive(self, before: SnapshotReception | None) -> None:
        if before is not None:
            await asyncio.wait((before.task,))
        try:
            while self._message is None:
                await self._next()
            message = self._message
            faults.point("transfer.announced")
            path = await self._write(message)
            await self._with_keepalives(self._sink.prepare(message.meta, path))
            faults.point("transfer.received")
        except (StorageError, OSError, TimeoutError) as error:
            self.abort(str(error) or "the sender stopped responding")
            return
        try:
            self._sink.on_snapshot(message, path)
            self._connection.write(frame(FrameKind.RECEIVED, True, ""))
        finally:
            self._connection.close("snapshot transfer finished")

    async def _next(self) -> None:
        """Waits for `_ready`. Raises TimeoutError if the sender sends nothing for too long."""
        idle_since = self._loop.time()
        while not await wait_event(self._ready, idle_since + SNAPSHOT_IDLE_S - self._loop.time()):
            if self._received_at <= idle_since:
                raise TimeoutError("the sender stopped responding")
            idle_since = self._received_at
        self._ready.clear()

    async def _write(self, message: InstallSnapshot) -> Path:
        """Writes and verifies the file, and returns its path."""
        sink, meta = self._sink, message.meta
        extracts = await self._with_keepalives(sink.on_offered(self._size_bytes, self.task))
        store = sink.store if extracts else None
        worker = sink.worker
        opened: list[SnapshotReceiver] = []
        failure: BaseException | None = None
        try:
            await worker.run(
                lambda: opened.append(
                    SnapshotReceiver(
                        sink.disk, sink.directory, store, index=meta.index, term=meta.term
                    )
                )
            )
            receiver = opened[0]
            await self._write_chunks(receiver)
            path, header = await self._with_keepalives(self._finish(receiver))
        except BaseException as error:
            failure = error
        # A transfer can be canceled more than once, and the next one reuses the names of its files.
        cleanup = asyncio.ensure_future(self._clean_up(opened))
        while not cleanup.done():
            try:
                await asyncio.wait((cleanup,))
            except asyncio.CancelledError as cancellation:
                failure = cancellation
        cleanup.result()
        if failure is not None:
            raise failure
        if header.cluster_id != sink.cluster_id or header.conf != meta.conf:
            await worker.run(lambda: sink.disk.unlink(sink.store))
            await worker.run(lambda: sink.disk.unlink(path))
            raise OSError("the file is not the snapshot that was announced")
        return path

    async def _clean_up(self, opened: Sequence[SnapshotReceiver]) -> None:
        """Removes the unfinished files. Each worker is a single thread, so this happens after any
        job in progress, including the one that opens the file."""
        await self._sink.extractor.run(lambda: None)
        await self._sink.worker.run(partial(_remove_unfinished, opened))

    async def _with_keepalives[T](self, work: Awaitable[T]) -> T:
        """Awaits slow work, during which the sender must not time out."""
        with running(self._send_keepalives()):
            return await work

    async def _write_chunks(self, receiver: SnapshotReceiver) -> None:
        """Passes batches to both threads, either of which may run ahead of the other."""
        batches: deque[asyncio.Future[tuple[None, None]]] = deque()
        try:
            while self.missing_bytes:
                if batches and (len(batches) >= BATCHES_IN_PROGRESS_MAX or batches[0].done()):
                    await _finish_oldest(batches)
                elif self._is_batch_complete():
                    batches.append(self._start_batch(receiver))
                else:
                    await self._next()
            if self._chunks:
                batches.append(self._start_batch(receiver))
            # No more data is acknowledged, so the sender receives only keepalives.
            with running(self._send_keepalives()):
                while batches:
                    await _finish_oldest(batches)
        finally:
            for batch in batches:
                batch.add_done_callback(lambda abandoned: abandoned.exception())
                batch.cancel()

    def _start_batch(self, receiver: SnapshotReceiver) -> asyncio.Future[tuple[None, None]]:
        chunks, self._chunks, self._queued_bytes = self._chunks, [], 0
        self._connection.pause_receiving(False)
        return asyncio.gather(
            self._sink.worker.run(partial(receiver.write, chunks)),
            self._sink.extractor.run(partial(receiver.extract, chunks)),
        )

    async def _finish(self, receiver: SnapshotReceiver) -> tuple[Path, SnapshotHeader]:
        await self._sink.worker.run(receiver.sync)
        return await self._sink.extractor.run(receiver.finish)

    async def _send_keepalives(self) -> None:
        while True:
            await asyncio.sleep(SNAPSHOT_KEEPALIVE_S)
            self._connection.write(frame(FrameKind.TAKEN))


async def _finish_oldest(batches: deque[asyncio.Future[tuple[None, None]]]) -> None:
    await batches.popleft()
    faults.point("transfer.chunk_received")


def _remove_unfinished(opened: Sequence[SnapshotReceiver]) -> None:
    for receiver in opened:
        receiver.__exit__(None, None, None)
