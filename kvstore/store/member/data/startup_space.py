"""Frees disk space for a rebuild or a repair, before the member runs.

The order is that of `disk_space`. No leader has been heard yet, so a file that may have the last
copy of an entry is removed only if the member cannot start otherwise, and can start then.
"""

from __future__ import annotations

import logging
from itertools import pairwise, takewhile
from pathlib import Path

from kvstore.store.member.data.member_files import MemberFiles, SnapshotFile
from kvstore.store.storage.wal.format import parse_name
from kvstore.store.storage.wal.remains import segment_files

_LOG = logging.getLogger(__name__)


def make_room_for_rebuild(
    files: MemberFiles, source: SnapshotFile, segment_bytes: int, *, is_repairing: bool
) -> None:
    """Frees the space for the store in a snapshot. Raises StorageError if that is corrupt."""
    disk, directory = files.disk, files.snapshot_dir
    needed_bytes = disk.size(source.path) + segment_bytes
    if disk.free_bytes(directory) >= needed_bytes:
        return
    files.verify_snapshot(source)
    older = [each.path for each in files.snapshots() if each < source]
    if is_repairing:
        _remove_if_enough(files, directory, needed_bytes, older + files.damaged_files())
    else:
        files.trim_damaged(max_bytes=0)
        _remove_if_enough(files, directory, needed_bytes, older)


def make_room_for_log_repair(
    files: MemberFiles, index: int, snapshot_bytes: int, segment_bytes: int
) -> None:
    """Frees the space for a snapshot of `snapshot_bytes`, if any, and then for a segment.

    The state at `index` must be verified and synced. It supersedes all earlier files.
    """
    disk = files.disk
    superseded = [each.path for each in reversed(files.snapshots()) if each.index < index]
    ends = pairwise(segment_files(disk, files.log_dir))
    superseded += (path for path, _ in takewhile(lambda pair: _begins_by(pair[1], index + 1), ends))
    paths = superseded + files.damaged_files()
    if disk.device(files.log_dir) == disk.device(files.snapshot_dir):
        snapshot_bytes += segment_bytes
    else:
        _remove_if_enough(files, files.log_dir, segment_bytes, paths)
    _remove_if_enough(files, files.snapshot_dir, snapshot_bytes, paths)


def _begins_by(segment: Path, index: int) -> bool:
    parsed = parse_name(segment.name)
    return parsed is not None and parsed[1] <= index


def _remove_if_enough(
    files: MemberFiles, directory: Path, needed_bytes: int, paths: list[Path]
) -> None:
    """Removes the first few files on a directory's disk, unless even all of them are too small."""
    disk = files.disk
    paths = [path for path in paths if disk.device(path.parent) == disk.device(directory)]
    needed_bytes += needed_bytes // 256  # for checksums and the file system's own records
    if disk.free_bytes(directory) + sum(map(disk.freeable_bytes, paths)) < needed_bytes:
        return
    for path in paths:
        if disk.free_bytes(directory) >= needed_bytes:
            return
        _LOG.warning("removing %s, because disk space is short", path)
        disk.unlink(path)
        disk.sync_dir(path.parent)
