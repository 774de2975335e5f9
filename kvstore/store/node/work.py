"""The output of one step of a member: the I/O that its driver must perform."""

from __future__ import annotations

from dataclasses import dataclass

from kvstore.store.storage.wal import WalBatch
from raft.messages import Message
from raft.node import Persist
from raft.types import Fetch

__all__ = ("Work",)


@dataclass(slots=True)
class Work:
    """The I/O that one turn requests."""

    messages: list[Message]
    """Messages to send now."""
    persist: Persist | None
    """The state to persist, after which the driver calls `persisted`. If it has a `snapshot`, the
    driver first installs that and calls `installed`, which returns the batch to write."""
    batch: WalBatch | None
    """`persist` encoded for the WAL, or None if a snapshot must be installed first."""
    snapshot_targets: list[int]
    """The peers that need a snapshot. The outcome is reported to `raft.report_snapshot`."""
    fetches: list[Fetch]
    """The entries to read from the WAL and pass to `raft.fetched`."""
