"""An in-memory index of the ranges of `keys` that hold only deleted keys, which scans skip.

A deleted key stays in `keys` until it is compacted, so a busy lock leaves a million of them around
one live key. The index changes only the cost of a scan, never its result.

- A background scan finds the ranges. It covers the whole table at startup and after many deletions,
  and otherwise the place where requests have passed deleted keys. It cannot run during a batch, so
  a batch that passes deleted keys continues it between its entries.
- Writes maintain them. Creating a key splits its range, and deleting it joins the parts again.
- A scan at an earlier revision also visits the keys that were deleted since, if those are few.

The index includes the writes of the open batch, which are undone if that batch is abandoned.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right

from kvstore.store.statemachine.limits import (
    DEAD_BOUND_BYTES,
    DEAD_RANGES,
    DEAD_RECENT,
    DEAD_SCAN_DIVISOR,
    DEAD_SCAN_MIN,
    STALE_RUN,
)
from kvstore.store.statemachine.tables import AFTER_ALL_STAMPS, STAMP_BYTES, floor_of


class DeadRanges:
    """Sorted, disjoint ranges. A bound is an ordered key, with or without AFTER_ALL_STAMPS."""

    def __init__(self, revision: int) -> None:
        self._starts: list[bytes] = []
        self._ends: list[bytes] = []
        self._since: list[bytes] = []
        """The `floor_of` the revision from which each range has no live key."""
        self._recent: list[tuple[bytes, bytes]] = []
        """All deletions after `_recent_since`, as the `floor_of` their revision and the key."""
        self._recent_since = floor_of(revision)
        self._deleted_after: tuple[bytes, list[bytes]] | None = None
        """The last floor that needed them, and the sorted keys that were deleted after it."""
        self._must_save = False
        self._saved: tuple[list[bytes], list[bytes], list[bytes]] | None = None
        """The ranges before the open batch first extended one."""
        self._deletions = 0
        """The deletions outside all ranges since the last complete scan began."""
        self._deletions_seen = 0
        self._live_keys = 0
        """The number of keys that it found."""
        self._misses = 0
        """The deleted keys that requests have passed since `_missed_at`."""
        self._missed_at = b""
        self._batch_txn: object = None
        self.missed_in_batch = 0
        """The deleted keys that the open batch has passed, less those that it has indexed. Reads do
        not count, because they could keep it open forever."""
        self.position: bytes | None = b""
        """Where the background scan continues, or None."""
        self._is_complete_scan = True
        self._runs: list[bytes] | None = None
        """During a step of that scan, a position in each long run of deleted keys."""

    def begin_batch(self, txn: object, may_abandon: bool) -> None:
        """Starts the writes of a batch."""
        self._must_save, self._saved = may_abandon, None
        self._batch_txn, self.missed_in_batch = txn, 0

    def save(self) -> None:
        """Must precede a change that depends on the writes of the open batch."""
        if self._must_save and self._saved is None:
            self._saved = self._starts[:], self._ends[:], self._since[:]

    def abandon_batch(self) -> None:
        """Undoes the batch's deletions. The splits for its new keys are harmless."""
        if self._saved is not None:
            self._starts, self._ends, self._since = self._saved

    def skip(self, txn: object, ordered: bytes, floor: bytes) -> bytes | None:
        """Returns where a scan at `floor` may continue after a run of deleted keys, if known."""
        at = bisect_right(self._starts, ordered) - 1
        is_known = at >= 0 and ordered < self._ends[at]
        if self._runs is not None:
            self._runs.append(ordered)
        elif not is_known:
            self._missed_at = self._missed_at if self._misses else ordered
            self._misses += STALE_RUN
            self.missed_in_batch += STALE_RUN if txn is self._batch_txn else 0
        if not is_known or floor > max(self._since[at], self._recent_since):
            return None
        end = self._ends[at]
        if floor > self._since[at]:
            if self._deleted_after is None or self._deleted_after[0] != floor:
                self._deleted_after = floor, sorted([k for when, k in self._recent if when < floor])
            later = self._deleted_after[1]
            at = bisect_right(later, ordered)
            end = min([end, *later[at : at + 1]])
        return end if end.endswith(AFTER_ALL_STAMPS) else end + floor

    def created(self, ordered: bytes) -> None:
        """Removes a new key from its range."""
        at = bisect_right(self._starts, ordered) - 1
        if at < 0 or ordered >= self._ends[at]:
            return
        if len(ordered) > DEAD_BOUND_BYTES:
            self._replace(at, at + 1, [])
        elif len(self._starts) < 2 * DEAD_RANGES:
            self._starts[self._split(ordered)] = ordered + AFTER_ALL_STAMPS
        else:
            self._ends[at] = ordered

    def deleted(self, ordered: bytes, floor: bytes) -> None:
        """Adds a deleted key to the adjacent ranges, given the `floor_of` its deletion."""
        after = ordered + AFTER_ALL_STAMPS
        self._recent.append((floor, ordered))
        self._deleted_after = None
        if len(self._recent) >= 2 * DEAD_RECENT or len(ordered) > DEAD_BOUND_BYTES:
            count = DEAD_RECENT if len(ordered) <= DEAD_BOUND_BYTES else len(self._recent)
            self._recent_since = min(self._recent_since, min(self._recent[:count])[0])
            del self._recent[:count]
        at = bisect_left(self._starts, after)
        if at and self._ends[at - 1] == ordered:
            self.save()
            self._ends[at - 1], self._since[at - 1] = after, floor
            self._join(at, floor)
        elif at < len(self._starts) and self._starts[at] == after:
            self.save()
            self._starts[at], self._since[at] = ordered, floor
        else:
            self._deletions += 1

    def is_mass_deletion_running(self) -> bool:
        """Returns whether many keys were deleted since the last call, and no request needs a scan.

        A scan that began now would compete with the deletion, and would soon have to be repeated.
        """
        recent, self._deletions_seen = self._deletions - self._deletions_seen, self._deletions
        return self.position is None and recent >= DEAD_SCAN_MIN > self._misses

    def begin_step(self) -> bytes | None:
        """Returns where the background scan continues, or None if none is due."""
        if self.position is None:
            if self._deletions >= DEAD_SCAN_MIN + self._live_keys // DEAD_SCAN_DIVISOR:
                self.position, self._is_complete_scan = b"", True
                self._deletions = self._deletions_seen = self._live_keys = 0
            elif self._misses >= DEAD_SCAN_MIN:
                self.position, self._is_complete_scan = self._missed_at, False
            else:
                return None
            self._misses = 0
        self._runs = []
        return self.position

    def end_step(self, records: list[bytes], stop: bytes, revision: int, is_last: bool) -> None:
        """Replaces the ranges up to `stop`, given the live `records` there at `revision`."""
        start, runs = self.position or b"", self._runs or []
        self._runs = None
        self.position = None if is_last or not (runs or self._is_complete_scan) else stop
        self._live_keys += len(records) * self._is_complete_scan
        if stop <= start:
            return
        found: list[tuple[bytes, bytes]] = []
        for at in dict.fromkeys([bisect_left(records, run) for run in runs]):
            low = records[at - 1][:-STAMP_BYTES] + AFTER_ALL_STAMPS if at else start
            high = records[at][:-STAMP_BYTES] if at < len(records) else stop
            if max(len(low), len(high)) <= DEAD_BOUND_BYTES:
                found.append((low, high))
        first = self._split(start)
        self._replace(first, self._split(stop), [])
        if found and len(self._starts) < DEAD_RANGES:
            self._replace(first, first, found, floor := floor_of(revision))
            self._join(first + len(found), floor)
            self._join(first, floor)

    def _split(self, bound: bytes) -> int:
        """Divides the range that contains `bound`, if it does not start there. Returns the index of
        the first range at or after `bound`."""
        at = bisect_left(self._starts, bound)
        if at and bound < self._ends[at - 1]:
            self._starts.insert(at, bound)
            self._ends.insert(at - 1, bound)
            self._since.insert(at, self._since[at - 1])
        return at

    def _join(self, at: int, since: bytes) -> None:
        """Joins the range at an index with the previous one, if they touch."""
        if 0 < at < len(self._starts) and self._ends[at - 1] == self._starts[at]:
            del self._starts[at], self._ends[at - 1], self._since[at]
            self._since[at - 1] = since

    def _replace(
        self, first: int, stop: int, ranges: list[tuple[bytes, bytes]], since: bytes = b""
    ) -> None:
        self._starts[first:stop] = [each[0] for each in ranges]
        self._ends[first:stop] = [each[1] for each in ranges]
        self._since[first:stop] = [since] * len(ranges)
