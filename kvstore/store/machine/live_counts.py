"""Counts the keys in a range without scanning all of them.

The `keys` table is divided into segments of a few hundred keys. A segment's count is cached once it
is known, and updated by every commit that creates or deletes a key in it. The count of a large
range is then a sum, and only the segments at its two ends are scanned.

Recent creations and deletions are also tracked individually. This gives correct counts for a view
that is older than the last commit, and for a count that spans many slices while writes continue.
For an even older revision, the whole range is scanned.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from typing import Final

from kvstore.store.machine.jobs import Job
from kvstore.store.machine.limits import (
    COUNT_CHANGES,
    COUNT_PLACE_BYTES,
    COUNT_STRETCH_KEYS,
    COUNT_STRETCHES,
    SLICE_COUNTED,
)
from kvstore.store.machine.mvcc import walk
from kvstore.store.machine.results import DELETE, Change
from kvstore.store.machine.tables import AFTER_ALL_STAMPS, floor_of, ordered_key
from kvstore.store.storage.store import ReadTxn

__all__ = ("LiveCounts",)

_UNKNOWN: Final = -1


class LiveCounts:
    """Key counts for segments of `keys`, as of `revision`.

    The segments are contiguous and cover the whole table. Counts are computed on demand.
    """

    __slots__ = (
        "_asked",
        "_births",
        "_complete_from",
        "_counts",
        "_places",
        "_revisions",
        "_stretch_keys",
        "revision",
    )

    def __init__(self, revision: int) -> None:
        self.revision = revision
        self._asked = False
        """Whether any count has been requested. Until then, writes incur no overhead."""
        self._stretch_keys = COUNT_STRETCH_KEYS
        self._forget()

    def _forget(self) -> None:
        self._places = [b""]
        """The start of each segment. A boundary never splits the versions of one key."""
        self._counts = [_UNKNOWN]
        self._lose_births()

    def _lose_births(self) -> None:
        self._births: list[tuple[bytes, int]] = []
        """The ordered keys that were created (1) or deleted (-1), parallel to `_revisions`."""
        self._revisions: list[int] = []
        self._complete_from = self.revision
        """All creations and deletions after this revision are listed."""

    def committed(self, changes: Iterable[Change] | None, revision: int) -> None:
        """Updates the counts after a commit. `changes` is None if there were too many to list."""
        self.revision = revision
        if changes is None:
            self._forget()
        elif not self._asked:
            self._complete_from = revision
        else:
            for change in changes:
                if change.created:
                    self._change(ordered_key(change.key), 1, change.revision)
                elif change.kind == DELETE:
                    self._change(ordered_key(change.key), -1, change.revision)

    def _change(self, key: bytes, by: int, revision: int) -> None:
        at = bisect_right(self._places, key) - 1
        count = self._counts[at]
        if count != _UNKNOWN:
            count += by
            # Invalidate a segment that has doubled in size. The next count splits it.
            self._counts[at] = count if count <= 2 * self._stretch_keys else _UNKNOWN
        if len(key) > COUNT_PLACE_BYTES:
            self._lose_births()
            return
        self._births.append((key, by))
        self._revisions.append(revision)
        if len(self._births) >= 2 * COUNT_CHANGES:
            self._complete_from = self._revisions[COUNT_CHANGES - 1]
            del self._births[:COUNT_CHANGES], self._revisions[:COUNT_CHANGES]

    def count(self, txn: ReadTxn, start: bytes, stop: bytes | None, revision: int) -> Job[int]:
        """Counts the keys in [start, stop) of `keys` that are live at `revision` in `txn`."""
        self._asked = True
        if stop is not None and start >= stop:
            return 0
        total = spent = 0
        position: bytes | None = start
        while position is not None:
            if spent >= SLICE_COUNTED:
                yield
                spent = 0
            # Commits may have happened while the job was suspended.
            fits = self._complete_from <= revision <= self.revision
            at = bisect_left(self._places, position)
            if fits and at < len(self._places) and self._places[at] == position:
                known, resume = self._sum(at, stop, revision)
                if resume != position:
                    total += known
                    position = resume
                    continue
            found, resume = self._walk(txn, (position, stop), revision, keep=fits)
            total += found
            # Scanning versions that are not live takes time too.
            spent += max(found, SLICE_COUNTED // 2)
            position = resume
        return total

    def _sum(self, at: int, stop: bytes | None, revision: int) -> tuple[int, bytes | None]:
        """Sums the known counts from boundary `at`. Returns the sum and the position where they
        end."""
        places = self._places
        after = len(places) if stop is None else bisect_right(places, stop) - 1
        if after <= at or self._counts[at] == _UNKNOWN:
            return 0, places[at]
        counts = self._counts[at:after]
        if _UNKNOWN in counts:
            after = at + counts.index(_UNKNOWN)
            counts = self._counts[at:after]
        resume = places[after] if after < len(places) else None
        known = sum(counts) - self._born((places[at], resume), revision)
        return known, None if resume == stop else resume

    def _born(self, span: tuple[bytes, bytes | None], revision: int) -> int:
        """Returns the net number of keys created in a span since `revision`."""
        if revision == self.revision:
            return 0
        start, stop = span
        later = self._births[bisect_right(self._revisions, revision) :]
        return sum(by for key, by in later if start <= key and (stop is None or key < stop))

    def _walk(
        self, txn: ReadTxn, span: tuple[bytes, bytes | None], revision: int, *, keep: bool
    ) -> tuple[int, bytes | None]:
        """Counts keys by scanning, at most to the next boundary. Also returns the position
        reached."""
        start, stop = span
        edge = stop
        after = bisect_right(self._places, start)
        if keep and after < len(self._places) and (stop is None or self._places[after] < stop):
            edge = self._places[after]
        floor = floor_of(revision)
        want = self._stretch_keys
        found, resume = walk(txn, start, edge, floor=floor, want=want, records=SLICE_COUNTED)
        if resume is not None and not resume.endswith(AFTER_ALL_STAMPS):
            # The scan stopped among a key's versions, so rewind to the first one. This still makes
            # progress, because STALE_RUN is much smaller than a slice.
            resume = resume[: -len(floor)]
        count = len(found)
        reached = edge if resume is None else resume
        # A short range is not worth its own segment.
        if keep and (edge != stop or resume is not None or count >= want // 4):
            self._keep((start, reached), count, revision)
        return count, None if reached == stop else reached

    def _keep(self, span: tuple[bytes, bytes | None], count: int, revision: int) -> None:
        """Caches the count of a span that lies within one segment whose count is unknown."""
        start, stop = span
        at = bisect_right(self._places, start) - 1
        if self._counts[at] != _UNKNOWN or len(start) > COUNT_PLACE_BYTES:
            return
        if stop is not None and len(stop) > COUNT_PLACE_BYTES:
            return
        if self._places[at] != start:
            at += 1
            self._cut(at, start)
        if stop is not None and (at + 1 == len(self._places) or self._places[at + 1] != stop):
            self._cut(at + 1, stop)
        self._counts[at] = count + self._born(span, revision)
        if len(self._places) > COUNT_STRETCHES:
            self._merge()

    def _cut(self, at: int, place: bytes) -> None:
        self._places.insert(at, place)
        self._counts.insert(at, _UNKNOWN)

    def _merge(self) -> None:
        """Doubles the segment size and merges adjacent segments."""
        self._stretch_keys *= 2
        places, counts = [b""], [self._counts[0]]
        for place, count in zip(self._places[1:], self._counts[1:], strict=True):
            last = counts[-1]
            if last == count == _UNKNOWN:
                continue
            if _UNKNOWN not in (last, count) and last + count <= self._stretch_keys:
                counts[-1] += count
                continue
            places.append(place)
            counts.append(count)
        self._places, self._counts = places, counts
        if len(places) > COUNT_STRETCHES * 3 // 4:
            self._forget()
