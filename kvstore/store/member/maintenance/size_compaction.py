"""Measures a store's history, and chooses the revision for a compaction by size."""

from __future__ import annotations

from collections import deque
from typing import Final

from kvstore.store.member.limits import HISTORY_READ_CHANGES, HISTORY_SLICE_CHANGES, HISTORY_SPANS
from kvstore.store.statemachine import Job, StateView
from kvstore.store.statemachine.quota import VERSION_OVERHEAD_BYTES
from kvstore.store.statemachine.results import DELETE

_MEASURED_SHARE: Final = 0.5
"""The share of the quota above which the history is measured, whatever its limit."""


class SizeCompaction:
    """Limits the history to a percentage of the part of the quota that live data does not use.

    The history is measured in the store, each revision once, so a restart loses nothing.
    """

    def __init__(self, quota_bytes: int, percent: int) -> None:
        self._quota_bytes = quota_bytes
        self._share = percent / 100
        self._spans: deque[tuple[int, int]] = deque()
        """Ascending revisions, each with the bytes superseded since the previous one."""
        self._retained_bytes = 0
        """The history within `measured_revision`, which only a later compaction frees."""
        self.measured_revision = 0

    def may_be_due(self, used_bytes: int) -> bool:
        """Returns whether the store is large enough for its history to be worth measuring."""
        return used_bytes > self._quota_bytes * min(self._share, _MEASURED_SHARE)

    def measure(self, view: StateView) -> Job[None]:
        """Measures some more revisions: few, because a view prevents the reuse of pages."""
        span_bytes = self._quota_bytes // HISTORY_SPANS
        start = max(self.measured_revision + 1, view.compact_revision)
        last = size = work = 0
        written: dict[bytes, int] = {}  # a revision can change a key several times
        for count, change in enumerate(view.changes(start, view.revision + 1), 1):
            if change.revision > last:
                if last and (work > span_bytes or count > HISTORY_READ_CHANGES):
                    break
                size, self._retained_bytes = size + self._retained_bytes, 0
                written.clear()
            last = change.revision
            record_bytes = len(change.key) + VERSION_OVERHEAD_BYTES
            if change.key in written:
                self._retained_bytes += written.pop(change.key) + record_bytes
            elif not change.created and (old := view.previous(change.key, last - 1)):
                size, work = size + len(old) + record_bytes, work + len(old)
            if change.kind == DELETE:
                self._retained_bytes += len(change.key) + record_bytes
            else:
                written[change.key] = len(change.kv)
            work += len(change.kv)
            if count % HISTORY_SLICE_CHANGES == 0:
                yield
        else:
            last = view.revision
        self.measured_revision = last
        if size:
            if self._spans and self._spans[-1][1] + size < span_bytes:
                size += self._spans.pop()[1]
            self._spans.append((last, size))

    def history_bytes(self, compact_revision: int) -> int:
        """Returns the measured size of what compactions can free."""
        while self._spans and self._spans[0][0] <= compact_revision:
            self._spans.popleft()
        return sum(size for _, size in self._spans) + self._retained_bytes

    def target(self, used_bytes: int, compact_revision: int) -> int:
        """Returns 0 within the limit, or else the revision that frees a quarter of it."""
        history = self.history_bytes(compact_revision) - self._retained_bytes
        limit = (history + max(self._quota_bytes - used_bytes, 0)) * self._share
        return self.revision_freeing(history - limit * 3 / 4) if history > limit else 0

    def revision_freeing(self, size_bytes: float) -> int:
        """Returns the oldest revision whose compaction frees this much, or else as much as is known
        to be possible. Returns 0 if that is nothing."""
        for revision, size in self._spans:
            size_bytes -= size
            if size_bytes <= 0:
                return revision
        return self._spans[-1][0] if self._spans else 0
