"""A sweep in key order, for compactions that leave many versions to delete.

The default sweep (see `compaction`) runs in revision order, so each deleted version dirties a
different page of both `keys` and `revisions`. This sweep scans all of `keys` once, regardless of
what was written, and performs all deletions on a page together. It deletes the revisions later, in
their own order. Deleting a version is much cheaper this way, but every retained version has a cost
too.

Between the two phases, the store contains orphaned revisions. They are below the compact revision
and never read, but must not leak if the process exits. They are therefore listed in `meta`, in the
transaction that deletes their versions. Older kvstore versions ignore these lists and leave the
revisions in place until a newer version opens the store.

The scan runs from the last key to the first, so it visits each key's oldest version first. Wherever
it is interrupted, the remaining versions have no gaps, and the default sweep, which finds a version
through the revision that supersedes it, can take over. It also ensures that a tombstone is deleted
only after all the versions that it hides.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from typing import Final

from kvstore.base.protobuf_wire import varint_bytes
from kvstore.store.statemachine.compaction.overwritten import Overwritten
from kvstore.store.statemachine.limits import (
    KEY_SWEEP_BYTES,
    KEY_SWEEP_LISTED,
    KEY_SWEEP_LOOKS,
    KEY_SWEEP_REMOVALS,
    KEY_SWEEP_VERSIONS,
    REMOVAL_LOOKS,
)
from kvstore.store.statemachine.meta import SweepState
from kvstore.store.statemachine.tables import (
    KEYS,
    META,
    REVISIONS,
    STAMP_BYTES,
    TOMBSTONE_MARK,
    floor_of,
    revision_key,
    stamp_of,
)
from kvstore.store.statemachine.wire import is_first_version
from kvstore.store.storage.store import ReadTxn, WriteTxn

_LISTS: Final = b"swept/"
"""The key prefix of the lists in `meta`, followed by a number. Lists are sorted and have fixed-size
items."""
_LISTS_END: Final = b"swept0"
_ITEM_BYTES: Final = 17
_PUT_MARK: Final = b"\x00"
"""The last byte of a put's item. A deletion's item ends with TOMBSTONE_MARK."""
_PUT: Final = stamp_of(_PUT_MARK)
_DELETION: Final = stamp_of(TOMBSTONE_MARK)
"""The two marks as appended to a stamp, inverted like the stamp itself."""
_LIST_ITEMS: Final = 2500
_SORTED: Final = 1500
"""The number of items sorted in memory at a time. Most are already in order."""
_BATCH_VERSIONS: Final = 250
"""The number of versions read at a time."""
_SAMPLE: Final = 32


class KeySweep:
    """One key-order sweep for the compaction at `target`. It starts over after a restart."""

    __slots__ = (
        "_found",
        "_last",
        "_last_bytes",
        "_listed",
        "_lists",
        "_merged",
        "_recent",
        "_revisions",
        "_to_delete",
        "_to_delete_bytes",
        "_walked",
        "_written",
        "target",
    )  # fmt: skip

    def __init__(self, txn: ReadTxn, target: int) -> None:
        self.target = target
        self._last = b""
        """The last version scanned; empty at the start. It cannot be evaluated yet, because the
        next one may be a newer version of the same key."""
        self._last_bytes = 0
        """The size of its record."""
        self._walked = False
        self._to_delete: list[bytes] = []
        """The keys in `keys` of the versions to delete next."""
        self._to_delete_bytes = 0
        """An upper bound on the total size of the long keys among them."""
        self._found: list[bytes] = []
        """The stamps and marks of those versions, for the next list."""
        self._lists = [items for _, items in txn.scan(META, _LISTS, _LISTS_END)]
        """The orphaned revisions, sorted within each list."""
        self._recent: list[bytes] = []
        """Further orphans, as stamps, buffered until they fill a list. Fewer, longer lists merge
        faster."""
        self._written = len(self._lists)
        """The number of lists in `meta`."""
        self._listed = sum(map(len, self._lists)) // _ITEM_BYTES
        self._merged: Iterator[list[bytes]] | None = None
        """An iterator over all listed revisions in order; None until their deletion starts."""
        self._revisions: list[bytes] = []
        """The revisions to delete next."""

    def scan(self, txn: ReadTxn, max_revisions: int) -> bool:
        """Continues the scan. Returns True when `remove` has work to do."""
        if self._merged is None and not self._walked:
            self._walk(txn, max_revisions * KEY_SWEEP_LOOKS, max_revisions * KEY_SWEEP_REMOVALS)
        return (
            self._merged is not None
            or self._walked
            or len(self._to_delete) >= max_revisions * KEY_SWEEP_REMOVALS
            or self._to_delete_bytes >= KEY_SWEEP_BYTES
        )

    def _walk(self, txn: ReadTxn, left: int, want: int) -> None:
        """Scans `left` versions, or until about `want` are marked for deletion."""
        while left > 0 and len(self._to_delete) < want:
            batch_size = min(left, _BATCH_VERSIONS)
            keys, sizes = txn.last_keys(KEYS, self._last or None, batch_size)
            if not keys:
                self._mark_obsolete([b""], [0])  # The first version in the table has no newer one.
                self._walked = True
                return
            self._mark_obsolete(keys, sizes)
            if len(keys) < batch_size:  # The batch is short only if the keys are long.
                self._to_delete_bytes += sum(map(len, keys))
            left -= batch_size

    def _mark_obsolete(self, keys: list[bytes], sizes: list[int]) -> None:
        """Marks versions for deletion among the previous one and `keys`, deferring the last."""
        settled, older = floor_of(self.target), floor_of(self.target - 1)
        to_delete, found = self._to_delete, self._found
        key, size = self._last, self._last_bytes
        ordered, stamp = key[:-STAMP_BYTES], key[-STAMP_BYTES:]
        is_older = stamp >= older
        for number, before in enumerate(keys):
            its_key, at = before[:-STAMP_BYTES], before[-STAMP_BYTES:]
            newer_is_older = at >= older
            # Delete a version older than the compact revision if it is a tombstone or was
            # superseded by then.
            if is_older and (
                not size or (its_key == ordered and (newer_is_older or at >= settled))
            ):
                to_delete.append(key)
                found.append(stamp + (_PUT if size else _DELETION))
            key, ordered, stamp, size = before, its_key, at, sizes[number]
            is_older = newer_is_older
        self._last, self._last_bytes = key, size

    def remove(self, txn: WriteTxn, max_revisions: int) -> bool:
        """Deletes the marked versions or listed revisions. Returns True when the sweep is done."""
        if self._merged is None:
            if self._to_delete:
                self._remove_versions(txn)
            if self._walked or self._listed >= KEY_SWEEP_LISTED:
                self._join_recent()
                self._merged = _in_order(self._lists)
            return False
        count = max_revisions * KEY_SWEEP_REMOVALS
        while len(self._revisions) <= count:
            more = next(self._merged, None)
            if more is None:
                break
            self._revisions += more
        txn.delete_many(REVISIONS, self._revisions[:count])
        self._revisions = self._revisions[count:]
        if self._revisions:
            return False
        txn.delete_many(META, map(_list_key, range(self._written)))
        self._lists.clear()
        self._written = self._listed = 0
        self._merged = None
        return self._walked

    def _remove_versions(self, txn: WriteTxn) -> None:
        self._to_delete.reverse()  # Deleting is cheaper in ascending order.
        txn.delete_many(KEYS, self._to_delete)
        self._to_delete.clear()
        self._to_delete_bytes = 0
        self._found.sort(reverse=True)
        txn.put(META, _list_key(self._written), _packed(self._found))
        self._written += 1
        self._listed += len(self._found)
        self._recent += self._found
        self._found.clear()
        if len(self._recent) >= _LIST_ITEMS:
            self._join_recent()

    def _join_recent(self) -> None:
        self._recent.sort(reverse=True)
        self._lists.append(_packed(self._recent))
        self._recent = []


def was_interrupted(txn: ReadTxn) -> bool:
    """Returns whether an earlier sweep was interrupted and left orphaned revisions."""
    return next(txn.scan(META, _LISTS, _LISTS_END), None) is not None


def is_key_sweep_cheaper(txn: ReadTxn, sweep: SweepState, overwritten: Overwritten) -> bool:
    """Estimates from a sample whether this sweep is cheaper than the one in `compaction`."""
    versions = txn.count(KEYS)
    if versions < KEY_SWEEP_VERSIONS:
        return False
    span = sweep.target + 1 - sweep.main
    looks = removals = 0
    for number in range(_SAMPLE):
        main = sweep.main + span * number // _SAMPLE
        if not overwritten.has(main):
            continue
        last = txn.seek_last(REVISIONS, revision_key(main + 1, 0))
        if last is not None:
            record_key, kv = last
            changes = int.from_bytes(record_key[8:16]) + 1
            looks += changes
            if record_key[16:] or not is_first_version(kv, varint_bytes(main)):
                removals += changes
    return (looks + REMOVAL_LOOKS * removals) * span > versions * _SAMPLE


def _packed(stamps: list[bytes]) -> bytes:
    """Encodes marked stamps as a list of revisions. Descending stamps are ascending revisions."""
    return stamp_of(b"".join(stamps))


def _list_key(number: int) -> bytes:
    return _LISTS + number.to_bytes(4)


def _in_order(lists: list[bytes]) -> Iterator[list[bytes]]:
    """Merges the lists, yielding batches of `revisions` keys in order.

    Sorting a chunk of every list together, up to a bound that all have reached, is faster than
    `heapq.merge`.
    """
    offsets = [0] * len(lists)
    ahead: list[list[bytes]] = [[] for _ in lists]
    per_list = max(_SORTED // max(len(lists), 1), 1)
    while True:
        # Buffer the same number of items from each list. No list has unread items below the
        # smallest of their last items.
        for number, items in enumerate(lists):
            start = offsets[number]
            offsets[number] = end = min(
                start + _ITEM_BYTES * (per_list - len(ahead[number])), len(items)
            )
            ahead[number] += [items[at : at + _ITEM_BYTES] for at in range(start, end, _ITEM_BYTES)]
        bound = min([buffered[-1] for buffered in ahead if buffered], default=None)
        if bound is None:
            return
        merged: list[bytes] = []
        for number, buffered in enumerate(ahead):
            end = bisect_right(buffered, bound)
            merged += buffered[:end]
            ahead[number] = buffered[end:]
        merged.sort()
        yield [item if item[-1] else item[:-1] for item in merged]
