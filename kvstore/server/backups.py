"""Offline backup operations for the CLI, implemented in `kvstore.store.node.data.restore`."""

from kvstore.store.node.data.restore import (
    Restored,
    RestoreError,
    SnapshotStatus,
    restore,
    snapshot_status,
)

__all__ = ("RestoreError", "Restored", "SnapshotStatus", "restore", "snapshot_status")
