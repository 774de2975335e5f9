"""Sends snapshots to followers that have fallen behind the WAL, or far behind its end.

A large store is streamed as it is, so the leader writes nothing, and copying, verifying and sending
overlap. A snapshot file is sent if the store is small, or if the previous stream failed on this
side: its spool may have lacked space, and a corrupt store is repaired when a snapshot finds it.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Protocol

from kvstore.base.supervisor import Supervisor
from kvstore.base.tasks import shielded
from kvstore.errors import EtcdError
from kvstore.store.member.core import MemberCore
from kvstore.store.member.data.member_files import SnapshotFile
from kvstore.store.member.data.snapshots import Snapshots
from kvstore.store.member.data.storage_context import StorageContext
from kvstore.store.member.data.store_streams import StoreStreams
from kvstore.store.member.data.store_swaps import StoreSwaps
from kvstore.store.member.data.stream_pacer import StreamPacer
from kvstore.store.member.limits import (
    LIVE_SNAPSHOT_MIN_BYTES,
    REPLAY_COST_BYTES_MIN,
    REPLAYED_BYTE_COST,
    REPLAYED_ENTRY_COST_BYTES,
    SNAPSHOT_SEND_RETRY_S,
)
from kvstore.store.member.transport import PeerTransport
from kvstore.store.member.worker import Worker
from kvstore.store.storage.errors import StorageError, StoreCorruptError
from kvstore.store.storage.snapshot import FRAME_HEADER_BYTES
from kvstore.store.storage.snapshot_stream import FileImage, SnapshotStream
from raft.errors import RaftError
from raft.types import Fetch, SnapshotMeta

_LOG = logging.getLogger(__name__)


class _Runtime(StorageContext, Protocol):
    """The part of `MemberRuntime` that sending snapshots uses."""

    peers: PeerTransport
    snapshots: Snapshots
    streams: StoreStreams
    swaps: StoreSwaps


class _Content:
    """A paced reader of a stream. Implements `SnapshotContent`."""

    def __init__(
        self, stream: SnapshotStream | FileImage, worker: Worker, core: MemberCore
    ) -> None:
        self.size_bytes = stream.size_bytes
        self._stream = stream
        self._worker = worker
        self._pacer = StreamPacer(core)
        self._blocks: deque[bytes] = deque()

    async def read(self) -> bytes:
        if not self._blocks:
            self._blocks += await self._worker.run(self._read_blocks)
            await self._pacer.pace(sum(map(len, self._blocks)))
        return self._blocks.popleft()

    def _read_blocks(self) -> list[bytes]:
        """Reads a frame's header together with its chunk, which saves a change of threads."""
        first = self._stream.read()
        return [first, self._stream.read()] if len(first) == FRAME_HEADER_BYTES else [first]


class SnapshotSender:
    """Runs at most one transfer per follower."""

    def __init__(
        self, runtime: _Runtime, supervisor: Supervisor, make_worker: Callable[[], Worker]
    ) -> None:
        self._supervisor = supervisor
        self._make_worker = make_worker
        self._runtime = runtime
        self._files = runtime.opened.files
        self._recipients: set[int] = set()
        """The followers with a transfer in progress."""
        self._replayed_to: dict[int, int] = {}
        """For each follower, the last index when its latest transfer ended. It replays the log up
        to there, so that it makes progress even if transfers are slow or fail."""
        self._failed_streams: set[int] = set()
        """The followers that are sent a file on the next attempt."""
        self._copy_subscribers: list[Callable[[int], None]] = []

    def subscribe_to_copies(self, callback: Callable[[int], None]) -> None:
        """Passes each follower that may have received this member's state to `callback`."""
        self._copy_subscribers.append(callback)

    def is_faster_than_log(self, fetch: Fetch) -> bool:
        """Returns whether a follower that needs these entries catches up sooner by a snapshot."""
        runtime = self._runtime
        if fetch.peer == runtime.member_id or fetch.first <= self._replayed_to.get(fetch.peer, 0):
            return False
        entries = runtime.core.raft.applied_index - fetch.first
        size_bytes = runtime.opened.wal.size_bytes_since(fetch.first)
        cost_bytes = entries * REPLAYED_ENTRY_COST_BYTES + size_bytes * REPLAYED_BYTE_COST
        return cost_bytes > max(self._files.store_sizes().in_use_bytes, REPLAY_COST_BYTES_MIN)

    async def stop(self) -> None:
        """Cancels the transfers in progress."""
        await self._supervisor.stop()

    def send(self, peer_id: int) -> None:
        """Sends a snapshot to a follower in the background, and reports the outcome to Raft."""
        if peer_id not in self._recipients:
            self._recipients.add(peer_id)
            self._supervisor.start_once("transfer", partial(self._send_and_report, peer_id))

    async def _send_and_report(self, peer_id: int) -> None:
        try:
            sent = await self._send(peer_id)
        except Exception:
            # Raft waits for the outcome, and then decides whether to retry.
            await self._report(peer_id, None)
            raise
        await self._report(peer_id, sent)

    async def _send(self, peer_id: int) -> int | None:
        """Returns the snapshot's index if the follower has accepted it."""
        runtime = self._runtime
        try:
            is_large = self._files.store_sizes().in_use_bytes >= LIVE_SNAPSHOT_MIN_BYTES
            if is_large and peer_id not in self._failed_streams:
                return await self._send_live(peer_id)
            self._failed_streams.discard(peer_id)
            return await self._send_file(peer_id)
        except StoreCorruptError as error:
            runtime.loop.fail(error)
        except (StorageError, EtcdError, RaftError, OSError, EOFError, TimeoutError) as error:
            _LOG.warning("could not send a snapshot to %x: %s", peer_id, error)
        finally:
            runtime.snapshots.sent.pop(peer_id, None)
        return None

    async def _report(self, peer_id: int, sent: int | None) -> None:
        runtime = self._runtime
        if sent is None:
            await asyncio.sleep(SNAPSHOT_SEND_RETRY_S)
        # Do this first, because Raft may request the next snapshot as soon as it knows the outcome.
        self._recipients.remove(peer_id)
        self._replayed_to[peer_id] = runtime.core.raft.last_index
        runtime.core.raft.report_snapshot(peer_id, sent)
        runtime.loop.wake()

    async def _send_live(self, peer_id: int) -> int | None:
        runtime = self._runtime
        await runtime.swaps.wait_idle()
        runtime.core.applier.flush()
        runtime.snapshots.sent[peer_id] = runtime.core.raft.applied_index
        start = partial(self._files.stream_snapshot, runtime.cluster_id)
        try:
            async with runtime.streams.open(start) as (stream, worker):
                header = stream.header
                meta = SnapshotMeta(header.index, header.term, header.conf)
                return await self._transfer(peer_id, meta, _Content(stream, worker, runtime.core))
        except StorageError:
            self._failed_streams.add(peer_id)
            raise

    async def _send_file(self, peer_id: int) -> int | None:
        runtime = self._runtime
        before = runtime.snapshots.latest
        file = await runtime.snapshots.usable()
        runtime.snapshots.sent[peer_id] = file.index
        meta = await self._checked(file, just_made=file != before)
        worker = self._make_worker()
        image = FileImage(self._files.disk, file.path)
        try:
            await worker.run(image.open)
            return await self._transfer(peer_id, meta, _Content(image, worker, runtime.core))
        finally:
            worker.submit(image.close, lambda _value, _error: None)
            await shielded(worker.close())

    async def _transfer(self, peer_id: int, meta: SnapshotMeta, content: _Content) -> int | None:
        """Returns the snapshot's index if the follower has accepted it."""
        runtime = self._runtime
        message = runtime.core.raft.snapshot_message(peer_id, meta)
        _LOG.info("sending snapshot at index %d to %x", meta.index, peer_id)
        try:
            is_accepted = await runtime.peers.send_snapshot(peer_id, message, content)
        finally:
            for callback in self._copy_subscribers:
                callback(peer_id)
        return meta.index if is_accepted else None

    async def _checked(self, file: SnapshotFile, *, just_made: bool) -> SnapshotMeta:
        if not just_made and not await self._runtime.snapshots.verify(file):
            raise StorageError(f"{file.path} is corrupt; the next attempt takes a new snapshot")
        return await self._runtime.copies.run(lambda: self._files.snapshot_meta(file))
