"""The sweep, which incrementally deletes the versions that a compaction made unreadable.

Compaction itself only advances `compact_revision`, and reads below it are rejected whether or not
they have been swept. The sweep then scans the revisions from the previous compaction to this one.
Each revision supersedes the previous version of its key, which is deleted. Tombstones below the
compact revision are deleted too. The work is therefore proportional to the amount written, not to
the size of the store, and is zero where only new keys were written (see `overwritten`).

Two things are retained. The first is each key's latest version at the compact revision, unless it
is an older tombstone. The second is everything *at* the compact revision, even if superseded,
because a watch may start there and must receive the whole revision. The next sweep starts at that
revision and cleans it up.

After heavy writes, `key_sweep` achieves the same result at lower cost.
"""

from __future__ import annotations

from typing import Final

from kvstore.base.protobuf_wire import int_field, varint_bytes
from kvstore.store.statemachine.compaction.overwritten import Overwritten
from kvstore.store.statemachine.limits import LOOK_BYTES, SWEPT_BYTES_PER_REVISION
from kvstore.store.statemachine.meta import SweepState
from kvstore.store.statemachine.tables import (
    AFTER_ALL_STAMPS,
    KEYS,
    REVISIONS,
    STAMP_BYTES,
    TOMBSTONE_MARK,
    ordered_key,
    revision_key,
    stamp_of,
)
from kvstore.store.statemachine.wire import is_first_version, key_span
from kvstore.store.storage.store import ReadTxn, WriteTxn

_REVISION_END: Final = 16
"""The length of main and sub in a key of `revisions`."""

_KEEP_HASH: Final = int_field(1000, 1)
"""A flag in a field number that CompactionRequest does not define."""

Superseding = tuple[bytes, bytes]
"""A revision that supersedes another: its key in `revisions` and the user key."""


def keep_hash(request: bytes) -> bytes:
    """Flags an encoded CompactionRequest so that members retain the hash (see `hashing`)."""
    return request + _KEEP_HASH


def keeps_hash(request: bytes) -> bool:
    """Returns whether the request was flagged by `keep_hash`."""
    return request.endswith(_KEEP_HASH)


def retarget(sweep: SweepState, compact_revision: int) -> SweepState:
    """Returns the sweep state for a new compaction.

    The sweep resumes no later than the old target, whose revision is still complete.
    """
    if sweep.target == compact_revision:
        return sweep
    at = min((sweep.main, sweep.sub), (max(sweep.target, 0), 0))
    return SweepState(compact_revision, *at)


def look_ahead(
    txn: ReadTxn, sweep: SweepState, overwritten: Overwritten, max_revisions: int
) -> tuple[list[Superseding], SweepState]:
    """Returns up to `max_revisions` revisions that may need sweeping, and the progress after them.

    It examines up to a few times that many, because most may have only created keys.
    """
    done = SweepState(sweep.target, sweep.target, 0)
    first, last = overwritten.after(sweep.main)
    if first > sweep.target:
        return [], done
    work: list[Superseding] = []
    left = max_revisions * SWEPT_BYTES_PER_REVISION
    longer, main_bytes = b"", 0
    start = revision_key(first, sweep.sub if first == sweep.main else 0)
    for record_key, kv in txn.scan(REVISIONS, start, revision_key(min(last, sweep.target) + 1, 0)):
        if record_key >= longer:
            main_bytes = varint_bytes(int.from_bytes(record_key[:8]))
            longer = revision_key(1 << 7 * main_bytes, 0)
        if len(record_key) != _REVISION_END or not is_first_version(kv, main_bytes):
            begin, end = key_span(kv)
            work.append((record_key, kv[begin:end]))
            if len(work) == max_revisions:
                left = 0
        left -= len(kv) + LOOK_BYTES
        if left <= 0:
            main, sub = int.from_bytes(record_key[:8]), int.from_bytes(record_key[8:_REVISION_END])
            return work, SweepState(sweep.target, main, sub + 1)
    if overwritten.after(last + 1)[0] > sweep.target:
        return work, done
    return work, SweepState(sweep.target, last + 1, 0)


def remove(txn: WriteTxn, work: list[Superseding], target: int) -> None:
    """Deletes the version that each revision supersedes, and old tombstones themselves.

    Revisions are processed in order, so at most one superseded version remains for each, and none
    for the first version of a key.
    """
    retained_from = revision_key(target, 0)
    for record_key, key in work:
        ordered = ordered_key(key)
        stamp = stamp_of(record_key[:_REVISION_END])
        older = txn.seek(KEYS, ordered + stamp + b"\x00", ordered + AFTER_ALL_STAMPS)
        if older is not None:
            version_key, record = older
            at = stamp_of(version_key[-STAMP_BYTES:])
            if at < retained_from:
                txn.delete(REVISIONS, at if record else at + TOMBSTONE_MARK)
                txn.delete(KEYS, version_key)
        if len(record_key) > _REVISION_END and record_key < retained_from:
            txn.delete(REVISIONS, record_key)
            txn.delete(KEYS, ordered + stamp)
