"""Offline backup operations for the CLI, implemented in `kvstore.store.node.data.restore`."""

from kvstore.store.node.data.restore import (
    RestoreError,
    RestoreResult,
    SnapshotStatus,
    restore,
    snapshot_status,
)

__all__ = ("RestoreError", "RestoreResult", "SnapshotStatus", "restore", "snapshot_status")
