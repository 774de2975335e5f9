"""The output of one step of a member: what its driver has to send, write and read."""

from __future__ import annotations

from dataclasses import dataclass

from kvstore.store.storage.wal import WalBatch
from raft.messages import Message
from raft.node import Persist
from raft.types import Fetch

__all__ = ("Work",)


@dataclass(slots=True)
class Work:
    """What one turn asks its driver to do."""

    messages: list[Message]
    """Messages to send now."""
    persist: Persist | None
    """What to put on disk. The driver then reports it through `persisted`. If there is a
    `persist.snapshot`, the driver installs that first, calls `installed`, and gets the batch
    to write from there."""
    batch: WalBatch | None
    """The bytes of `persist` for the WAL. None if a snapshot comes first."""
    snapshot_targets: list[int]
    """Peers that need a snapshot. How that ends is reported to `raft.report_snapshot`."""
    fetches: list[Fetch]
    """Entries to read back from the log's files. They go to `raft.fetched`."""
