"""Reads a backup as of an earlier revision or time.

A backup contains every version of every key since the last compaction, so the state at an earlier
revision is the backup without its later records.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from google.protobuf.message import DecodeError

from kvstore.base.timestamps import rfc3339
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.backup import buckets
from kvstore.store.backup.bbolt_reader import BoltFile
from kvstore.store.backup.time_marks import MAX_GAP_MS, TimeMark, unpack_marks
from kvstore.store.statemachine.incarnation import LostRevisions, is_lost, unpack_lost_revisions
from kvstore.store.statemachine.meta import LOST_REVISIONS_KEY
from kvstore.store.statemachine.tables import TOMBSTONE_MARK
from kvstore.store.storage.errors import SnapshotCorruptError


class Target(NamedTuple):
    """The point to restore: a revision or, if that is 0, a time."""

    revision: int = 0
    time_ms: int = 0

    def __str__(self) -> str:
        return f"revision {self.revision}" if self.revision else rfc3339(self.time_ms)


class NotCoveredError(Exception):
    """A backup's history does not include the target. The message names the nearest points."""


class History(NamedTuple):
    """The revisions that can be restored from a backup, and their time marks."""

    oldest: int
    newest: int
    marks: tuple[TimeMark, ...] = ()
    lost_revisions: LostRevisions = ()

    def revision_at(self, target: Target | None) -> int:
        """Returns the revision to restore; the newest for None. Raises NotCoveredError."""
        if target is None:
            return self.newest
        if not target.revision:
            return self._revision_at_time(target.time_ms)
        if target.revision < self.oldest:
            raise NotCoveredError(
                f"it was compacted; the nearest point is revision {self.oldest}, and an older "
                "backup may cover the target"
            )
        if target.revision > self.newest:
            raise NotCoveredError(
                f"the backup ends before it; the nearest point is revision {self.newest}, and a "
                "newer backup may cover the target"
            )
        if is_lost(self.lost_revisions, target.revision):
            raise NotCoveredError(
                "an earlier restore skipped it; a backup of the former cluster may cover the target"
            )
        return target.revision

    def _revision_at_time(self, time_ms: int) -> int:
        marks = [mark for mark in self.marks if self.oldest <= mark.revision <= self.newest]
        if not marks:
            raise NotCoveredError(
                "the backup has no time marks, which only members with --backup-destination "
                f"record; choose a revision from {self.oldest} to {self.newest} instead"
            )
        before = max((mark for mark in marks if mark.applied_ms <= time_ms), default=None)
        after = min((mark for mark in marks if mark.applied_ms > time_ms), default=None)
        points = []
        if before:
            observed_ms = max(before.applied_ms, before.complete_ms)
            # Nothing is known about the time after the last mark, however close it is.
            if time_ms <= before.complete_ms + MAX_GAP_MS and (after or time_ms <= observed_ms):
                return before.revision
            points.append(_point(before.revision, observed_ms))
        if after:
            points.append(_point(after.revision, after.applied_ms))
        if before and after:
            raise NotCoveredError(
                f"no time marks were recorded then; the nearest points are {' and '.join(points)}"
            )
        reason = "the backup ends before it" if before else "the backup's time marks start after it"
        raise NotCoveredError(f"{reason}; the nearest point is {points[0]}")


def _point(revision: int, time_ms: int) -> str:
    return f"revision {revision} at {rfc3339(time_ms)}"


def read_history(file: BoltFile, path: Path) -> History:
    """Scans a backup for the extent of its history. Raises SnapshotCorruptError."""
    oldest = max(1, compacted_revision(file))
    last = max((stored for stored, _ in file.records(buckets.KEY)), default=b"")
    try:
        marks = unpack_marks(b"".join(data for _, data in file.records(buckets.KVSTORE_MARKS)))
        lost = unpack_lost_revisions(dict(file.records(buckets.KVSTORE)).get(LOST_REVISIONS_KEY))
    except ValueError as error:
        raise SnapshotCorruptError(path, 0, str(error)) from error
    return History(oldest, max(oldest, _main_revision(last)), tuple(marks), lost)


def compacted_revision(file: BoltFile) -> int:
    """Returns the revision of the last compaction, finished or not, or 0."""
    meta = dict(file.records(buckets.META))
    return max(_main_revision(meta.get(it, b"")) for it in (buckets.COMPACTION, buckets.COMPACTED))


def decode_record(value: bytes, path: Path) -> KeyValue:
    """Decodes a record of the key bucket. Raises SnapshotCorruptError."""
    try:
        return KeyValue.FromString(value)
    except DecodeError as error:
        raise SnapshotCorruptError(path, 0, f"cannot decode a record ({error})") from error


def records_up_to(file: BoltFile, revision: int | None) -> Iterator[tuple[bytes, bytes]]:
    """Yields the records of the key bucket up to and including a revision; all for None."""
    records = file.records(buckets.KEY)
    if revision is None:
        return records
    return (record for record in records if _main_revision(record[0]) <= revision)


def keys_at(
    file: BoltFile, path: Path, prefix: bytes | tuple[bytes, ...], revision: int | None
) -> dict[bytes, KeyValue]:
    """Returns the keys with any of some prefixes as of a revision. Raises SnapshotCorruptError."""
    keys: dict[bytes, KeyValue] = {}
    for stored, value in records_up_to(file, revision):
        kv = decode_record(value, path)
        if not kv.key or not kv.key.startswith(prefix):
            continue
        if is_tombstone(stored):
            keys.pop(kv.key, None)
        else:
            keys[kv.key] = kv
    return keys


def is_tombstone(stored: bytes) -> bool:
    """Checks the position too, because a sub-revision can end in the same byte as the mark."""
    return stored[buckets.LONGEST_REVISION - len(TOMBSTONE_MARK) :] == TOMBSTONE_MARK


def _main_revision(stored: bytes) -> int:
    return int.from_bytes(stored[:8])
