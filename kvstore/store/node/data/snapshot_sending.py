"""Sends snapshots to followers that have fallen behind the WAL."""

from __future__ import annotations

import asyncio
import logging
from typing import Protocol

from kvstore.base.tasks import cancel_and_wait
from kvstore.store.node.data.directory import SnapshotFile
from kvstore.store.node.data.interfaces import StorageContext
from kvstore.store.node.data.snapshots import Snapshots
from kvstore.store.node.limits import SNAPSHOT_SEND_RETRY_S
from kvstore.store.node.transport import PeerTransport
from kvstore.store.storage.errors import StorageError, StoreCorruptError
from raft.errors import RaftError
from raft.types import SnapshotMeta

_LOG = logging.getLogger(__name__)


class _Runtime(StorageContext, Protocol):
    """The part of `MemberRuntime` that sending snapshots uses."""

    peers: PeerTransport
    snapshots: Snapshots


class SnapshotSender:
    """Runs at most one transfer per follower."""

    def __init__(self, runtime: _Runtime) -> None:
        self._runtime = runtime
        self._files = runtime.opened.files
        self._sends: dict[int, asyncio.Task[None]] = {}

    async def stop(self) -> None:
        """Cancels the transfers in progress."""
        await cancel_and_wait(*self._sends.values())

    def send(self, peer_id: int) -> None:
        """Sends a snapshot to a follower in the background, and reports the outcome to Raft."""
        if peer_id in self._sends:
            return
        task = asyncio.get_running_loop().create_task(self._send(peer_id))
        self._sends[peer_id] = task

    async def _send(self, peer_id: int) -> None:
        runtime = self._runtime
        sent: int | None = None
        try:
            before = runtime.snapshots.latest
            file = await runtime.snapshots.usable()
            runtime.snapshots.sent[peer_id] = file.index
            meta = await self._checked(file, just_made=file != before)
            message = runtime.core.raft.snapshot_message(peer_id, meta)
            _LOG.info("sending snapshot at index %d to %x", file.index, peer_id)
            if await runtime.peers.send_snapshot(peer_id, message, file.path):
                sent = file.index
        except StoreCorruptError as error:
            runtime.loop.fail(error)
        except (StorageError, RaftError, OSError, EOFError, TimeoutError) as error:
            _LOG.warning("could not send a snapshot to %x: %s", peer_id, error)
        except Exception:
            # Raft waits for the outcome, so it must be reported after any error.
            _LOG.exception("could not send a snapshot to %x", peer_id)
        finally:
            runtime.snapshots.sent.pop(peer_id, None)
        if sent is None:
            await asyncio.sleep(SNAPSHOT_SEND_RETRY_S)
        # Do this first, because Raft may request the next snapshot as soon as it knows the outcome.
        del self._sends[peer_id]
        runtime.core.raft.report_snapshot(peer_id, sent)
        runtime.loop.wake()

    async def _checked(self, file: SnapshotFile, *, just_made: bool) -> SnapshotMeta:
        if not just_made and not await self._runtime.snapshots.verify(file):
            raise StorageError(f"{file.path} is corrupt; the next attempt takes a new snapshot")
        return await self._runtime.copies.run(lambda: self._files.snapshot_meta(file))
