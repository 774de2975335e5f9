"""Offline operations for the CLI, implemented in `kvstore.store.member.data`."""

from kvstore.store.backup.history import Target
from kvstore.store.member.data.offline_defrag import defragment
from kvstore.store.member.data.restore import (
    RestoreError,
    RestoreResult,
    SnapshotStatus,
    TargetError,
    read_prefix,
    restore,
    snapshot_status,
)
from kvstore.store.member.data.salvage import salvage
from kvstore.store.member.membership.restored import SESSION_DELAY_S
from kvstore.store.statemachine.tables import TABLES
from kvstore.store.storage.errors import StorageError

__all__ = (
    "SESSION_DELAY_S",
    "TABLES",
    "RestoreError",
    "RestoreResult",
    "SnapshotStatus",
    "StorageError",
    "Target",
    "TargetError",
    "defragment",
    "read_prefix",
    "restore",
    "salvage",
    "snapshot_status",
)
