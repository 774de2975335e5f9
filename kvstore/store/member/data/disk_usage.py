"""Measures the free space on a member's disks, and what its own files take."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from kvstore.store.storage import snapshot
from kvstore.store.storage.disk import Disk
from kvstore.store.storage.layout import DAMAGED_SUFFIX, Layout
from kvstore.store.storage.wal.remains import segment_files


@dataclass(frozen=True, slots=True)
class DiskUsage:
    """One measurement. The *data disk* has the store and the snapshots, and may have the log."""

    data_dir: Path
    data_free_bytes: int
    log_dir: Path
    log_free_bytes: int
    is_log_on_data_disk: bool
    snapshot_bytes: int
    spare_snapshot_bytes: int
    """The part of `snapshot_bytes` that the newest snapshot does not take."""
    unfinished_bytes: int
    """The snapshots and stores that are being written."""
    damaged_data_bytes: int
    damaged_log_bytes: int
    old_segment_bytes: int
    """All segments except the one that is being written."""

    @property
    def least_free_bytes(self) -> int:
        """The free space on the fuller disk."""
        return min(self.data_free_bytes, self.log_free_bytes)

    @property
    def fullest_dir(self) -> Path:
        """A directory on the fuller disk."""
        return self.log_dir if self.log_free_bytes < self.data_free_bytes else self.data_dir


def measure_usage(disk: Disk, layout: Layout) -> DiskUsage:
    """Files with other hard links count as another program's. Blocks on I/O. Raises DiskError."""
    size = disk.freeable_bytes

    def total(directory: Path, matches: Callable[[str], bool]) -> int:
        return sum(size(directory / name) for name in disk.list(directory) if matches(name))

    def is_damaged(name: str) -> bool:
        return name.endswith(DAMAGED_SUFFIX)

    # These grow, so they come first: what they gain meanwhile is then counted twice, not missed.
    unfinished_bytes = total(layout.snap, lambda name: name.endswith(".tmp"))
    unfinished_bytes += sum(map(size, (layout.next_store, layout.received_store)))
    # Until a snapshot recreates a deleted directory, its parent stands in for it.
    snapshot_dir = layout.snap if disk.exists(layout.snap) else layout.member
    data_free_bytes, data_dir = min(
        (disk.free_bytes(each), each) for each in (layout.db, snapshot_dir)
    )
    snapshot_sizes = [size(path) for path in snapshot.snapshots(disk, layout.snap)]
    return DiskUsage(
        data_dir=data_dir,
        data_free_bytes=data_free_bytes,
        log_dir=layout.wal,
        log_free_bytes=disk.free_bytes(layout.wal),
        is_log_on_data_disk=disk.device(layout.wal) == disk.device(data_dir),
        snapshot_bytes=sum(snapshot_sizes),
        spare_snapshot_bytes=sum(snapshot_sizes[1:]),
        unfinished_bytes=unfinished_bytes,
        damaged_data_bytes=total(layout.snap, is_damaged) + size(layout.discarded_store),
        damaged_log_bytes=total(layout.wal, is_damaged),
        old_segment_bytes=sum(map(size, segment_files(disk, layout.wal)[:-1])),
    )
