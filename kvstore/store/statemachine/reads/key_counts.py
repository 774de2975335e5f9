"""Counts the keys in a range without scanning all of them.

The `keys` table is divided into segments of a few hundred keys. A segment's count is cached once it
is known, and updated by every commit that creates or deletes a key in it. The count of a large
range is then a sum. The first count scans the segments at its two ends. While there are few
segments, it also splits them there, so the next one scans nothing.

Recent creations and deletions are also tracked individually. This gives correct counts for a view
that is older than the last commit, and for a count that spans many slices while writes continue.
For an even older revision, the whole range is scanned.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from typing import Final

from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.limits import (
    COUNT_BOUNDARY_BYTES,
    COUNT_CHANGES,
    COUNT_EXACT_SEGMENTS,
    COUNT_RANGE_KEYS,
    COUNT_SEGMENT_KEYS,
    COUNT_SEGMENTS,
    SLICE_COUNTED,
)
from kvstore.store.statemachine.mvcc import has_versions, walk
from kvstore.store.statemachine.results import DELETE, Change
from kvstore.store.statemachine.tables import AFTER_ALL_STAMPS, floor_of, ordered_key
from kvstore.store.storage.store import ReadTxn

_UNKNOWN: Final = -1


class LiveCounts:
    """Key counts for segments of `keys`, as of `revision`.

    The segments are contiguous and cover the whole table. Counts are computed on demand.
    """

    __slots__ = (
        "_boundaries",
        "_complete_from",
        "_counts",
        "_deltas",
        "_in_use",
        "_revisions",
        "_segment_keys",
        "revision",
    )

    def __init__(self, revision: int) -> None:
        self.revision = revision
        self._in_use = False
        """Whether any count has been requested. Until then, writes incur no overhead."""
        self._segment_keys = COUNT_SEGMENT_KEYS
        self._reset()

    def _reset(self) -> None:
        self._boundaries = [b""]
        """The start of each segment. A boundary never splits the versions of one key."""
        self._counts = [_UNKNOWN]
        self._clear_deltas()

    def _clear_deltas(self) -> None:
        self._deltas: list[tuple[bytes, int]] = []
        """The ordered keys that were created (1) or deleted (-1), parallel to `_revisions`."""
        self._revisions: list[int] = []
        self._complete_from = self.revision
        """All creations and deletions after this revision are listed."""

    def committed(self, changes: Iterable[Change] | None, revision: int) -> None:
        """Updates the counts after a commit. `changes` is None if there were too many to list."""
        self.revision = revision
        if changes is None:
            self._reset()
        elif not self._in_use:
            self._complete_from = revision
        else:
            for change in changes:
                if change.created:
                    self._change(ordered_key(change.key), 1, change.revision)
                elif change.kind == DELETE:
                    self._change(ordered_key(change.key), -1, change.revision)

    def _change(self, key: bytes, by: int, revision: int) -> None:
        at = bisect_right(self._boundaries, key) - 1
        count = self._counts[at]
        if count != _UNKNOWN:
            count += by
            # Invalidate a segment that has doubled in size. The next count splits it.
            self._counts[at] = count if count <= 2 * self._segment_keys else _UNKNOWN
        if len(key) > COUNT_BOUNDARY_BYTES:
            self._clear_deltas()
            return
        self._deltas.append((key, by))
        self._revisions.append(revision)
        if len(self._deltas) >= 2 * COUNT_CHANGES:
            self._complete_from = self._revisions[COUNT_CHANGES - 1]
            del self._deltas[:COUNT_CHANGES], self._revisions[:COUNT_CHANGES]

    def count(self, txn: ReadTxn, start: bytes, stop: bytes | None, revision: int) -> Job[int]:
        """Counts the keys in [start, stop) of `keys` that are live at `revision` in `txn`."""
        self._in_use = True
        if stop is not None and start >= stop:
            return 0
        total = spent = 0
        position: bytes | None = start
        while position is not None:
            if spent >= SLICE_COUNTED:
                yield
                spent = 0
            # Commits may have happened while the job was suspended.
            cache_valid = self._complete_from <= revision <= self.revision
            at = bisect_left(self._boundaries, position)
            if cache_valid and at < len(self._boundaries) and self._boundaries[at] == position:
                cached, resume = self._sum(at, stop, revision)
                if resume != position:
                    total += cached
                    position = resume
                    continue
            found, resume = self._walk(txn, (position, stop), revision, keep=cache_valid)
            total += found
            # Scanning versions that are not live takes time too.
            spent += max(found, SLICE_COUNTED // 2)
            position = resume
        return total

    def _sum(self, at: int, stop: bytes | None, revision: int) -> tuple[int, bytes | None]:
        """Sums the known counts from boundary `at`. Returns the sum and the position where they
        end."""
        boundaries = self._boundaries
        after = len(boundaries) if stop is None else bisect_right(boundaries, stop) - 1
        if after <= at or self._counts[at] == _UNKNOWN:
            return 0, boundaries[at]
        counts = self._counts[at:after]
        if _UNKNOWN in counts:
            after = at + counts.index(_UNKNOWN)
            counts = self._counts[at:after]
        resume = boundaries[after] if after < len(boundaries) else None
        cached = sum(counts) - self._net_created((boundaries[at], resume), revision)
        return cached, None if resume == stop else resume

    def _net_created(self, span: tuple[bytes, bytes | None], revision: int) -> int:
        """Returns the net number of keys created in a span since `revision`."""
        if revision == self.revision:
            return 0
        start, stop = span
        later = self._deltas[bisect_right(self._revisions, revision) :]
        return sum(by for key, by in later if start <= key and (stop is None or key < stop))

    def _walk(
        self, txn: ReadTxn, span: tuple[bytes, bytes | None], revision: int, *, keep: bool
    ) -> tuple[int, bytes | None]:
        """Counts keys by scanning, at most to the next boundary. Also returns the position
        reached."""
        start, stop = span
        edge = stop
        after = bisect_right(self._boundaries, start)
        if (
            keep
            and after < len(self._boundaries)
            and (stop is None or self._boundaries[after] < stop)
        ):
            edge = self._boundaries[after]
        floor = floor_of(revision)
        found, resume = walk(
            txn, start, edge, floor=floor, want=self._segment_keys, records=SLICE_COUNTED
        )
        if resume is not None and not resume.endswith(AFTER_ALL_STAMPS):
            # The scan stopped among a key's versions, so rewind to the first one. This still makes
            # progress, because STALE_RUN is much smaller than a slice.
            resume = resume[: -len(floor)]
        reached = edge if resume is None else resume
        # A short range is not worth its own segment.
        is_part = reached != stop or self._boundaries[after - 1] == start
        if len(self._boundaries) < COUNT_EXACT_SEGMENTS:
            keep = keep and (is_part or has_versions(found, COUNT_RANGE_KEYS))
        else:
            is_long = is_part or len(found) >= self._segment_keys // 4
            keep = keep and is_long and self._counts[after - 1] == _UNKNOWN
        if keep:
            self._cache_count((start, reached), len(found), revision)
        return len(found), None if reached == stop else reached

    def _cache_count(self, span: tuple[bytes, bytes | None], count: int, revision: int) -> None:
        """Caches the count of a span that lies within one segment."""
        start, stop = span
        at = bisect_right(self._boundaries, start) - 1
        if max(len(start), len(stop or b"")) > COUNT_BOUNDARY_BYTES:
            return
        if self._boundaries[at] != start:
            at += 1
            self._split(at, start)
        if stop is not None and (
            at + 1 == len(self._boundaries) or self._boundaries[at + 1] != stop
        ):
            self._split(at + 1, stop)
        self._counts[at] = count + self._net_created(span, revision)
        if len(self._boundaries) > COUNT_SEGMENTS:
            self._merge()

    def _split(self, at: int, boundary: bytes) -> None:
        self._boundaries.insert(at, boundary)
        self._counts[at - 1 : at] = [_UNKNOWN, _UNKNOWN]

    def _merge(self) -> None:
        """Merges adjacent segments, up to a size at which half as many cover the counted keys."""
        self._segment_keys = max(COUNT_SEGMENT_KEYS, 4 * sum(self._counts) // COUNT_SEGMENTS)
        boundaries, counts = [b""], [self._counts[0]]
        for boundary, count in zip(self._boundaries[1:], self._counts[1:], strict=True):
            last = counts[-1]
            if last == count == _UNKNOWN:
                continue
            if _UNKNOWN not in (last, count) and last + count <= self._segment_keys:
                counts[-1] += count
                continue
            boundaries.append(boundary)
            counts.append(count)
        self._boundaries, self._counts = boundaries, counts
        if len(boundaries) > COUNT_SEGMENTS * 3 // 4:
            self._reset()
