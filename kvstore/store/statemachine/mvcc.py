"""MVCC lookups: the latest version at a revision, of one key or of each key in a range.

All functions read from one transaction, either a pinned view or the open write transaction, which
sees its own writes. The caller must have checked that the revision is neither compacted nor in the
future.
"""

from __future__ import annotations

from typing import NamedTuple

from kvstore.store.statemachine.compaction.dead_ranges import DeadRanges
from kvstore.store.statemachine.limits import SLICE_BYTES, SLICE_RECORDS, STALE_RUN
from kvstore.store.statemachine.tables import (
    AFTER_ALL_STAMPS,
    FIRST_KEY,
    KEYS,
    REVISIONS,
    STAMP_BYTES,
    Version,
    floor_of,
    ordered_key,
    read_version,
    revision_key,
    stamp_of,
)
from kvstore.store.storage.errors import StoreCorruptError
from kvstore.store.storage.store import ReadTxn
from raft.types import new_tuple

LiveVersion = tuple[bytes, bytes]
"""A live version: its key and record in `keys`."""


class ScanStep(NamedTuple):
    """The result of one scan step, and where to resume (None at the end of the range)."""

    found: list[LiveVersion]
    resume: bytes | None


def newest_any(txn: ReadTxn, key: bytes, revision: int | None = None) -> Version | None:
    """Returns the latest version of `key` at `revision`, even a tombstone; None if there is
    none."""
    ordered = ordered_key(key)
    start = ordered if revision is None else ordered + floor_of(revision)
    found = txn.seek(KEYS, start, ordered + AFTER_ALL_STAMPS)
    return None if found is None else read_version(found[0], found[1])


def newest(txn: ReadTxn, key: bytes, revision: int | None = None) -> Version | None:
    """Returns the live version of `key` at `revision`, or None if the key does not exist there."""
    version = newest_any(txn, key, revision)
    return version if version is not None and version.version else None


def last_put(txn: ReadTxn, key: bytes, revision: int, sub: int | None = None) -> Version | None:
    """Returns the latest retained version of `key` that is not a tombstone, at the end of
    `revision` or at its position `sub`."""
    ordered = ordered_key(key)
    floor = floor_of(revision) if sub is None else stamp_of(revision_key(revision, sub))
    records = txn.scan(KEYS, ordered + floor, ordered + AFTER_ALL_STAMPS)
    for record_key, record in records:
        if record:
            return read_version(record_key, record)
    return None


def walk(
    txn: ReadTxn,
    start: bytes,
    stop: bytes | None,
    *,
    floor: bytes,
    want: int | None,
    records: int,
) -> ScanStep:
    """Scans one step of `keys` and returns the live version of each key, in key order.

    `floor` is `floor_of` the revision to read. The step ends after `want` live versions (unlimited
    if None), after about `records` version records, or at `stop`.
    """
    found: list[LiveVersion] = []
    position: bytes | None = FIRST_KEY if start < FIRST_KEY else start
    left = records
    while position is not None:
        position, left = _scan_run(txn, (position, stop), floor, found, (want, left))
        if left <= 0 or (want is not None and len(found) >= want):
            break
    step: ScanStep = new_tuple(ScanStep, (found, position))
    return step


def _scan_run(
    txn: ReadTxn,
    span: tuple[bytes, bytes | None],
    floor: bytes,
    found: list[LiveVersion],
    bounds: tuple[int | None, int],
) -> tuple[bytes | None, int]:
    """Runs one cursor scan until it reaches a limit or a long run of invisible versions.

    Appends to `found`. Returns where to resume (None at the end) and the remaining record budget.
    """
    want = -1 if bounds[0] is None else bounds[0]
    left = bounds[1]
    seen = b""
    stale = dead = 0
    for item in txn.scan(KEYS, span[0], span[1]):
        record_key, record = item
        left -= 1
        ordered = record_key[:-STAMP_BYTES]
        if ordered != seen:
            if record_key[-STAMP_BYTES:] >= floor:
                # The key's latest version at the revision. It is live unless it is a tombstone.
                seen = ordered
                left -= 4 * (len(ordered) >> 9)  # A long key takes a lookup for each segment.
                stale = 0
                dead = 0 if record else dead + 1
                if record:
                    found.append(item)
                elif dead % STALE_RUN == 0 and (end := _skip(txn, ordered, floor)):
                    return _within(end, span[1]), left
                if left > 0 and len(found) != want:
                    continue
                return ordered + AFTER_ALL_STAMPS, left
            # This version is newer than the revision being read.
            resume = ordered + floor
        else:
            # This version is superseded.
            resume = ordered + AFTER_ALL_STAMPS
        stale += 1
        if stale >= STALE_RUN and dead and (end := _skip(txn, seen, floor)):
            return _within(max(end, resume), span[1]), left
        if stale >= STALE_RUN or left <= 0:
            return resume, left
    return None, left


def has_versions(found: list[LiveVersion], at_least: int) -> bool:
    """Returns whether these keys have had this many versions, which a scan may have to pass."""
    return (
        len(found) >= at_least or sum([read_version(*item).version for item in found]) >= at_least
    )


def _skip(txn: ReadTxn, ordered: bytes, floor: bytes) -> bytes | None:
    dead = txn.index
    return dead.skip(txn, ordered, floor) if isinstance(dead, DeadRanges) else None


def _within(position: bytes, stop: bytes | None) -> bytes | None:
    return position if stop is None or position < stop else None


def index_deleted_keys(txn: ReadTxn, dead: DeadRanges, revision: int) -> bool:
    """Runs one step of the scan for `dead`, on the latest state. Returns False if none is due."""
    start = dead.begin_step()
    if start is None:
        return False
    floor = floor_of(revision)
    found, stop = walk(txn, start, None, floor=floor, want=None, records=SLICE_RECORDS)
    is_last = stop is None
    if stop is None:
        last = txn.seek_last(KEYS)
        stop = last[0][:-STAMP_BYTES] + AFTER_ALL_STAMPS if last else start
    elif not stop.endswith(AFTER_ALL_STAMPS):
        stop = stop[: -len(floor)]
    dead.end_step([key for key, _ in found], stop, revision, is_last)
    return True


def fetch(txn: ReadTxn, found: list[LiveVersion]) -> list[bytes]:
    """Returns the encoded KeyValues of the first live versions, in the same order: at least one,
    and as many as fit into SLICE_BYTES."""
    keys = [stamp_of(record_key[-STAMP_BYTES:]) for record_key, _ in found]
    pairs = txn.get_many(REVISIONS, keys, SLICE_BYTES)
    if None in pairs:
        raise missing_revision_error(keys[pairs.index(None)])
    return pairs  # type: ignore[return-value]


def stored(txn: ReadTxn, version: Version) -> bytes:
    """Returns the encoded KeyValue of a live version."""
    pair = txn.get(REVISIONS, version.key)
    if pair is None:
        raise missing_revision_error(version.key)
    return pair


def missing_revision_error(revision: bytes) -> StoreCorruptError:
    """Returns the error for a version record that points to a missing revision.

    Both are written in one transaction, and a version never outlives its revision. The engine must
    therefore have lost the record, which is corruption that checksums cannot detect.
    """
    return StoreCorruptError(
        "of this member", f"table {REVISIONS}", f"revision {revision.hex()} (hex) is missing"
    )
