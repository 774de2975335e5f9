"""The replicated log: its in-memory suffix and the indexes that track each stage.

    floor <= applied <= applying <= min(commit, stable)     stable, commit <= last
    floor <= base <= stable
    (between accepting a snapshot and installing it, applied is below floor)

- floor: entries up to here are compacted and no longer available on this node.
- base: entries up to here are not in memory. Those after the floor are in the caller's log files,
  and `fetching` requests them. Their terms are known (`terms`), so comparing logs needs no I/O.
- applied: applied to the state machine.
- applying: returned to the caller for applying.
- commit: stored by a quorum (thesis 3.5).
- stable: on this node's disk.
- in_flight: returned to the caller for writing. They become stable when the write completes, unless
  they were overwritten in the meantime, since the disk then has the old entries (R10).
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from operator import itemgetter
from typing import Final

from raft.errors import InvariantBroken, LogLost
from raft.limits import (
    BACKLOG_FETCH_BYTES,
    ENTRY_MEMORY_BYTES,
    ENTRY_OVERHEAD_BYTES,
    UNAPPLIED_BYTES_MAX,
)
from raft.terms import Terms
from raft.types import Entry, EntryKind, UnloadedLog

__all__ = ("RaftLog", "cut_slice")

_TERM_OF: Final = itemgetter(1)
_KIND_OF: Final = itemgetter(2)
_DATA_OF: Final = itemgetter(3)


class RaftLog:
    """A node's log, owned by its state. Indexes start at 1, and 0 denotes the empty log."""

    __slots__ = (
        "_entries",
        "_read_back",
        "_slice",
        "_terms",
        "_unapplied",
        "_unapplied_bytes",
        "applied",
        "applying",
        "base_index",
        "base_term",
        "commit",
        "in_flight",
        "last_index",
        "resolved",
        "stable",
        "unresolved",
    )

    def __init__(
        self,
        base: tuple[int, int],
        entries: Sequence[Entry],
        *,
        commit: int,
        applied: int,
        unloaded: UnloadedLog | None = None,
    ) -> None:
        """Restores a log from disk. Raises InvariantBroken if its parts are inconsistent.

        `unloaded` describes the part of the log up to `base` that is in the caller's files, if any.
        """
        self.base_index, self.base_term = base
        self._terms = Terms(base) if unloaded is None else Terms(unloaded.floor, unloaded.terms)
        floor = self._terms.floor[0]
        assert floor <= base[0], f"the log files start at {floor}, after {base[0]}"
        assert self._terms.last == base[1], f"the log files do not end at {base}"

        # The entries must be contiguous and cover the applied and committed indexes.
        self._entries = list(entries)
        previous = base
        for entry in self._entries:
            if entry.index != previous[0] + 1 or entry.term < previous[1]:
                raise InvariantBroken(
                    f"entry {entry.index} of term {entry.term} cannot follow "
                    f"entry {previous[0]} of term {previous[1]}"
                )
            previous = (entry.index, entry.term)
        self.last_index = last = previous[0]
        """The index of the last entry, whether or not it is on disk."""
        if not floor <= applied <= last:
            raise InvariantBroken(
                f"log and state do not match: the state machine is at {applied}, but the log "
                f"covers {floor} to {last}"
            )
        if commit > last:
            raise InvariantBroken(
                f"entry {commit} was committed, but the log ends at {last}: entries were lost"
            )
        self.applied = self.applying = applied
        # The commit index is persisted lazily, but every applied entry was committed.
        self.commit = max(commit, applied)
        self.stable = self.in_flight = last

        # Track membership changes until they are applied.
        changes = [e.index for e in self._entries if e.kind == EntryKind.CONF_CHANGE]
        if unloaded is not None:
            changes = [*unloaded.changes, *changes]
        self.unresolved: deque[int] = deque(index for index in changes if index > applied)
        """The indexes of membership changes in the log that are not yet applied or rejected."""
        self.resolved = max((index for index in changes if index <= applied), default=0)
        """The index of the latest applied or rejected membership change; 0 if it predates the
        log."""

        # Entries being delivered to the state machine.
        self._read_back: list[Entry] = []
        """Committed entries read from the caller's files, to be returned next."""
        self._unapplied: deque[tuple[int, int]] = deque()
        """The last index and memory size of each batch that was returned but not yet applied."""
        self._unapplied_bytes = 0
        self._slice: tuple[int, int, list[Entry], int] | None = None

    @property
    def first_index(self) -> int:
        """The first index in memory, or last_index + 1 if there is none."""
        return self.base_index + 1

    @property
    def floor_index(self) -> int:
        """The last compacted index. Later entries are in memory or in the log files."""
        return self._terms.floor[0]

    @property
    def last_term(self) -> int:
        """The term of the last entry."""
        return self._entries[-1][1] if self._entries else self.base_term

    @property
    def commit_term(self) -> int:
        """The term of the latest committed entry."""
        term = self.term_at(self.commit)
        assert term is not None, f"committed entry {self.commit} is outside the log"
        return term

    def term_at(self, index: int) -> int | None:
        """Returns the term of the entry at `index`, or None if it is compacted or beyond the
        log."""
        offset = index - self.base_index - 1
        if 0 <= offset < len(self._entries):
            return self._entries[offset][1]
        return self._terms.at(index) if offset < 0 else None

    def is_up_to_date(self, last_index: int, last_term: int) -> bool:
        """Returns whether a log with this last entry is at least as up to date as this one."""
        return (last_term, last_index) >= (self.last_term, self.last_index)

    def meeting_point(self, index: int, term: int) -> tuple[int, int]:
        """Returns the highest (index, term) at or below `index` whose term is at most `term`.

        Leader and follower both use it after a mismatch to skip whole terms that the other log
        cannot have there. Terms never decrease along the log, which allows a binary search.
        """
        index = min(index, self.last_index)
        offset = index - self.base_index
        if offset > 0:
            offset = bisect_right(self._entries, term, hi=offset, key=_TERM_OF)
        if offset <= 0:
            return self._terms.meeting_point(min(index, self.base_index), term)
        return (self.base_index + offset, self._entries[offset - 1][1])

    def append(self, entries: list[Entry]) -> None:
        """Leader: appends entries. Use `append_conf` for a membership change."""
        self._entries += entries
        self.last_index += len(entries)
        self._slice = None

    def append_conf(self, entry: Entry) -> None:
        """Leader: appends a membership change."""
        self.append([entry])
        self.unresolved.append(entry.index)

    def try_append(self, prev_index: int, prev_term: int, entries: Sequence[Entry]) -> int | None:
        """Follower: appends the leader's entries if the log contains the preceding entry.

        Returns the last index up to which the logs are known to match, or None on a mismatch.
        Existing entries that match are left in place, so a delayed append cannot truncate what a
        later one added.
        """
        if self.term_at(prev_index) != prev_term:
            return None
        last_new = prev_index + len(entries)
        if prev_index == self.last_index:
            self._extend(entries)
            return last_new
        for position, entry in enumerate(entries):
            term = self.term_at(entry[0])
            if term != entry[1]:
                if term is not None:
                    self._truncate(entry[0])
                self._extend(entries[position:])
                break
        return last_new

    def check_committed(self, index: int, term: int, entries: Sequence[Entry] = ()) -> None:
        """Raises InvariantBroken if the leader's entries conflict with locally committed ones.

        Checks the entry at `index` and the `entries` after it. Compacted entries cannot be
        compared.
        """
        self._check_committed(index, term)
        for entry in entries:
            if entry[0] > self.commit:
                return
            self._check_committed(entry[0], entry[1])

    def _check_committed(self, index: int, term: int) -> None:
        if index <= self.commit and (own := self.term_at(index)) not in (None, term):
            raise InvariantBroken(
                f"the leader's entry {index} has term {term}, but this member committed it with "
                f"term {own}: one of them has lost data or has data from before a restore. "
                "Determine which, and replace that member"
            )

    def _extend(self, entries: Sequence[Entry]) -> None:
        self._entries += entries
        self.last_index += len(entries)
        self._slice = None
        if any(map(_KIND_OF, entries)):
            self.unresolved.extend(e.index for e in entries if e.kind == EntryKind.CONF_CHANGE)

    def _truncate(self, index: int) -> None:
        """Drops the entries from `index` onward, which conflict with a new leader's."""
        assert index > self.commit, f"entry {index} is committed and would be replaced"
        if index > self.base_index:
            del self._entries[index - self.base_index - 1 :]
        else:
            self._entries.clear()
            self._terms.cut(index)
            self.base_index, self.base_term = index - 1, self._terms.last
        self.last_index = index - 1
        self.stable = min(self.stable, index - 1)
        self.in_flight = min(self.in_flight, index - 1)
        while self.unresolved and self.unresolved[-1] >= index:
            self.unresolved.pop()

    def commit_to(self, index: int) -> bool:
        """Advances the commit index to `index`. Returns whether it changed."""
        if index <= self.commit:
            return False
        if index > self.last_index:
            raise LogLost(
                f"the leader expects entry {index} on this node, but the log ends at "
                f"{self.last_index}: this node has lost entries that it acknowledged"
            )
        self.commit = index
        return True

    def slice_from(self, start: int, max_bytes: int) -> tuple[list[Entry], int]:
        """Returns in-memory entries from `start`, at least one and up to `max_bytes`, and their
        size.

        The last result is cached, because followers at the same position need the same slice.
        """
        cached = self._slice
        if cached is not None and cached[0] == start and cached[1] == max_bytes:
            return cached[2], cached[3]
        entries, size = cut_slice(self._entries, start - self.base_index - 1, max_bytes)
        self._slice = (start, max_bytes, entries, size)
        return entries, size

    def take_unstable(self) -> list[Entry]:
        """Returns the entries to write next and marks them as in flight."""
        entries = self._entries[self.stable - self.base_index :]
        self.in_flight = self.last_index
        return entries

    def written(self) -> None:
        """Marks the in-flight entries as stable, except those overwritten since (R10)."""
        self.stable = max(self.stable, self.in_flight)

    def has_committed(self) -> bool:
        """Returns whether committed, locally stable entries are waiting to be returned."""
        if self._unapplied_bytes >= UNAPPLIED_BYTES_MAX:
            return False  # Leaving them in the log costs no extra memory.
        if self.applying < self.base_index:
            return bool(self._read_back)
        return self.applying < self.commit and self.applying < self.stable

    def take_committed(self, max_count: int) -> list[Entry]:
        """Returns the next entries to apply. Each entry is returned once."""
        if not self.has_committed():
            return []
        if self.applying < self.base_index:
            entries, self._read_back = self._read_back, []
        else:
            end = min(self.commit, self.stable, self.applying + max_count)
            entries = self._entries[self.applying - self.base_index : end - self.base_index]
        size_bytes = _bytes_in_memory(entries)
        if size_bytes > UNAPPLIED_BYTES_MAX and self.applying >= self.base_index:
            entries, _ = cut_slice(entries, 0, UNAPPLIED_BYTES_MAX)
            size_bytes = _bytes_in_memory(entries)
        self.applying = entries[-1].index
        self._unapplied.append((self.applying, size_bytes))
        self._unapplied_bytes += size_bytes
        return entries

    def backlog(self) -> tuple[int, int] | None:
        """Returns the first and last index of the entries that must be read from disk to be
        applied.

        Returns None if there are none, or if enough entries are already waiting to be applied.
        """
        last = min(self.commit, self.stable, self.base_index)
        if self.applying >= last or self._read_back or self._unapplied_bytes > BACKLOG_FETCH_BYTES:
            return None
        return (self.applying + 1, last)

    def read_back(self, entries: list[Entry]) -> None:
        """Accepts backlog entries read from the caller's files, unless they are stale."""
        if entries and self.applying + 1 == entries[0].index and self.holds(entries[-1]):
            self._read_back = entries

    def holds(self, entry: Entry) -> bool:
        """Returns whether the log contains this entry, and thus all before it (Log Matching)."""
        return self.term_at(entry.index) == entry.term

    def applied_to(self, index: int) -> None:
        """Records that the state machine has reached `index`."""
        assert index <= self.applying, f"applied {index}, but only {self.applying} was handed out"
        if index > self.applied:
            self.applied = index
            unapplied = self._unapplied
            while unapplied and unapplied[0][0] <= index:
                self._unapplied_bytes -= unapplied.popleft()[1]
            while self.unresolved and self.unresolved[0] <= index:
                self.resolved = self.unresolved.popleft()

    def resolve_conf_change(self) -> None:
        """Marks the oldest membership change returned to the caller as applied or rejected."""
        if self.unresolved and self.unresolved[0] <= self.applying:
            self.resolved = self.unresolved.popleft()

    def has_unapplied_committed_change(self) -> bool:
        """Returns whether the current configuration is known to be outdated (R2)."""
        return bool(self.unresolved) and self.unresolved[0] <= self.commit

    def unload(self, index: int) -> None:
        """Evicts entries up to `index` from memory. They remain in the caller's files.

        The remaining references are moved once.
        """
        assert index <= self.stable, f"unload up to {index}, but only {self.stable} is on disk"
        count = index - self.base_index
        if count <= 0:
            return
        entries, at = self._entries, 0
        while (at := bisect_right(entries, self._terms.last, at, count, key=_TERM_OF)) < count:
            self._terms.add(entries[at].index, entries[at].term)
        self.base_index, self.base_term = index, self._terms.last
        del entries[:count]
        self._slice = None

    def compact(self, index: int) -> None:
        """Discards entries up to `index`, which the caller has removed from its files."""
        assert index <= self.applied, f"compact to {index}, but only {self.applied} is applied"
        if index > self.floor_index:
            self.unload(index)
            self._terms.forget(index)

    def restore(self, index: int, term: int) -> None:
        """Restarts the log after a snapshot, discarding everything in flight."""
        assert index > self.commit, f"snapshot at {index}, but {self.commit} is committed"
        self.base_index, self.base_term = index, term
        self._terms = Terms((index, term))
        self._entries = []
        self._read_back = []
        self._unapplied.clear()
        self._unapplied_bytes = 0
        self._slice = None
        self.unresolved.clear()
        self.commit = self.applying = self.stable = self.in_flight = self.last_index = index


def cut_slice(entries: list[Entry], begin: int, max_bytes: int) -> tuple[list[Entry], int]:
    """Returns entries from offset `begin`, at least one and up to `max_bytes`, and their size."""
    end, size = begin, 0
    while end < len(entries):
        size_with = size + ENTRY_OVERHEAD_BYTES + len(entries[end][3])
        if size_with > max_bytes and end > begin:
            break
        size = size_with
        end += 1
    return entries[begin:end], size


def _bytes_in_memory(entries: list[Entry]) -> int:
    return len(entries) * ENTRY_MEMORY_BYTES + sum(map(len, map(_DATA_OF, entries)))
