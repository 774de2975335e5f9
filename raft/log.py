"""The replicated log: its newest part in memory, and an index for how far each stage has got.

    floor <= applied <= handed <= min(commit, stable)     stable, commit <= last
    floor <= base <= stable
    (from an accepted snapshot until it is installed, applied stays behind floor)

- floor: the entries up to here are compacted. This node does not have them any more.
- base: the entries up to here are not in memory. Those behind the floor are in the caller's files,
  and `fetching` asks for them. Their terms are known (`terms`), so logs are compared without
  reading.
- applied: the state machine has them. handed: they were handed out to be applied.
- commit: a quorum has them (thesis 3.5). stable: this node's disk has them.
- in_flight: they were handed out to be written, and become stable when the write is reported.
  Entries that were overwritten meanwhile do not, for the disk got the old ones (R10).
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from operator import itemgetter
from typing import Final

from raft.errors import InvariantBroken
from raft.limits import (
    BACKLOG_FETCH_BYTES,
    ENTRY_MEMORY_BYTES,
    ENTRY_OVERHEAD_BYTES,
    UNAPPLIED_BYTES_MAX,
)
from raft.terms import Terms
from raft.types import Entry, EntryKind, Filed

__all__ = ("RaftLog", "cut_slice")

_TERM_OF: Final = itemgetter(1)
_KIND_OF: Final = itemgetter(2)
_DATA_OF: Final = itemgetter(3)


class RaftLog:
    """Mutable; owned by the node's state. Indexes count from 1; 0 is the empty log."""

    __slots__ = (
        "_entries",
        "_read_back",
        "_slice",
        "_terms",
        "_unapplied",
        "_unapplied_bytes",
        "applied",
        "base_index",
        "base_term",
        "commit",
        "handed",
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
        filed: Filed | None = None,
    ) -> None:
        """A log as it was found on disk; raises InvariantBroken if the parts do not fit.

        `filed`: the part of the log up to `base` that is in the caller's files; None if there is
        none.
        """
        self.base_index, self.base_term = base
        self._terms = Terms(base) if filed is None else Terms(filed.floor, filed.terms)
        floor = self._terms.floor[0]
        assert floor <= base[0], f"the files begin at {floor}, behind {base[0]}"
        assert self._terms.last == base[1], f"the files do not lead up to {base}"

        # The entries have to follow one another, and to reach as far as was promised.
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
        """The index of the last entry, on disk or not."""
        if not floor <= applied <= last:
            raise InvariantBroken(
                f"the state machine is at {applied}, but the log covers "
                f"{floor} to {last}: log and state do not belong together"
            )
        if commit > last:
            raise InvariantBroken(
                f"entry {commit} was committed, but the log ends at {last}: entries were lost"
            )
        self.applied = self.handed = applied
        # Everything that was applied was committed. The commit index itself is written lazily.
        self.commit = max(commit, applied)
        self.stable = self.in_flight = last

        # Membership changes matter until they are applied.
        changes = [e.index for e in self._entries if e.kind == EntryKind.CONF_CHANGE]
        if filed is not None:
            changes = [*filed.changes, *changes]
        self.unresolved: deque[int] = deque(index for index in changes if index > applied)
        """Indexes of membership changes that are in the log and not yet applied or refused."""
        self.resolved = max((index for index in changes if index <= applied), default=0)
        """The newest membership change that is applied or refused; 0 if that was long ago."""

        # Entries on their way to the state machine.
        self._read_back: list[Entry] = []
        """Committed entries from the caller's files, to be handed out next."""
        self._unapplied: deque[tuple[int, int]] = deque()
        """Last index and bytes in memory of each batch that was handed out and is not applied."""
        self._unapplied_bytes = 0
        self._slice: tuple[int, int, list[Entry], int] | None = None

    @property
    def first_index(self) -> int:
        """The first index whose entry is still held; last_index + 1 when none is."""
        return self.base_index + 1

    @property
    def floor_index(self) -> int:
        """The last index that is compacted. Later entries are in memory or in the files."""
        return self._terms.floor[0]

    @property
    def last_term(self) -> int:
        """The term of the last entry."""
        return self._entries[-1][1] if self._entries else self.base_term

    @property
    def commit_term(self) -> int:
        """The term of the newest committed entry."""
        term = self.term_at(self.commit)
        assert term is not None, f"committed entry {self.commit} is outside the log"
        return term

    def term_at(self, index: int) -> int | None:
        """The term of the entry at `index`; None if it is compacted or not there yet."""
        offset = index - self.base_index - 1
        if 0 <= offset < len(self._entries):
            return self._entries[offset][1]
        return self._terms.at(index) if offset < 0 else None

    def is_up_to_date(self, last_index: int, last_term: int) -> bool:
        """Whether a log that ends there holds everything this one may have helped commit."""
        return (last_term, last_index) >= (self.last_term, self.last_index)

    def meeting_point(self, index: int, term: int) -> tuple[int, int]:
        """The highest (index, term) at or below `index` whose term is at most `term`.

        Both sides use it after a mismatch: the entries in between are of a term the other log
        does not have there, so whole terms are skipped at once. Terms never fall along the log,
        hence the binary search.
        """
        index = min(index, self.last_index)
        offset = index - self.base_index
        if offset > 0:
            offset = bisect_right(self._entries, term, hi=offset, key=_TERM_OF)
        if offset <= 0:
            return self._terms.meeting_point(min(index, self.base_index), term)
        return (self.base_index + offset, self._entries[offset - 1][1])

    def append(self, entries: list[Entry]) -> None:
        """Leader: adds entries at the end. A membership change takes `append_conf`."""
        self._entries += entries
        self.last_index += len(entries)
        self._slice = None

    def append_conf(self, entry: Entry) -> None:
        """Leader: adds a membership change at the end."""
        self.append([entry])
        self.unresolved.append(entry.index)

    def try_append(self, prev_index: int, prev_term: int, entries: Sequence[Entry]) -> int | None:
        """Follower: adds the leader's entries, if its log has the entry before them.

        Returns the last index up to which both logs are now known to be equal, or None on a
        mismatch. Entries that are there already are left alone: a late append must not cut off what
        a later one has added.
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
        """Raises InvariantBroken if a leader's entry at `index`, or one of `entries` behind it,
        contradicts what is committed here. Compacted entries cannot be compared."""
        self._check_committed(index, term)
        for entry in entries:
            if entry[0] > self.commit:
                return
            self._check_committed(entry[0], entry[1])

    def _check_committed(self, index: int, term: int) -> None:
        if index <= self.commit and (own := self.term_at(index)) not in (None, term):
            raise InvariantBroken(
                f"the leader has an entry {index} of term {term}, where this member has one of "
                f"term {own} that is committed: one of the two has lost data, or has those of "
                "before a restore. Find out which, and replace that member"
            )

    def _extend(self, entries: Sequence[Entry]) -> None:
        self._entries += entries
        self.last_index += len(entries)
        self._slice = None
        if any(map(_KIND_OF, entries)):
            self.unresolved.extend(e.index for e in entries if e.kind == EntryKind.CONF_CHANGE)

    def _truncate(self, index: int) -> None:
        """Drops the entries from `index` on: a new leader has others in their place."""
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
        """A quorum has everything up to `index`; True when that is news."""
        if index <= self.commit:
            return False
        if index > self.last_index:
            raise InvariantBroken(
                f"the leader counts entry {index} as held here, but the log ends at "
                f"{self.last_index}: this node has lost entries that it acknowledged"
            )
        self.commit = index
        return True

    def slice_from(self, start: int, max_bytes: int) -> tuple[list[Entry], int]:
        """Entries from `start` (in memory) on, at most `max_bytes`, at least one, and their size.

        Followers that are level ask for the same slice, so the last one is kept.
        """
        kept = self._slice
        if kept is not None and kept[0] == start and kept[1] == max_bytes:
            return kept[2], kept[3]
        entries, size = cut_slice(self._entries, start - self.base_index - 1, max_bytes)
        self._slice = (start, max_bytes, entries, size)
        return entries, size

    def take_unstable(self) -> list[Entry]:
        """The entries to be written next; they are in flight from now on."""
        entries = self._entries[self.stable - self.base_index :]
        self.in_flight = self.last_index
        return entries

    def written(self) -> None:
        """Everything in flight is on disk now, except what has been overwritten since (R10)."""
        self.stable = max(self.stable, self.in_flight)

    def has_committed(self) -> bool:
        """Whether there are entries to hand out: committed, on this disk, not handed out yet."""
        if self._unapplied_bytes >= UNAPPLIED_BYTES_MAX:
            return False  # In the log they wait without taking more memory.
        if self.handed < self.base_index:
            return bool(self._read_back)
        return self.handed < self.commit and self.handed < self.stable

    def take_committed(self, max_count: int) -> list[Entry]:
        """The next entries to apply, each handed out once."""
        if not self.has_committed():
            return []
        if self.handed < self.base_index:
            entries, self._read_back = self._read_back, []
        else:
            end = min(self.commit, self.stable, self.handed + max_count)
            entries = self._entries[self.handed - self.base_index : end - self.base_index]
        size_bytes = _bytes_in_memory(entries)
        if size_bytes > UNAPPLIED_BYTES_MAX and self.handed >= self.base_index:
            entries, _ = cut_slice(entries, 0, UNAPPLIED_BYTES_MAX)
            size_bytes = _bytes_in_memory(entries)
        self.handed = entries[-1].index
        self._unapplied.append((self.handed, size_bytes))
        self._unapplied_bytes += size_bytes
        return entries

    def backlog(self) -> tuple[int, int] | None:
        """First and last index of the entries that have to be read back, to be applied.

        None if there are none, or if enough other entries already wait to be applied.
        """
        last = min(self.commit, self.stable, self.base_index)
        if self.handed >= last or self._read_back or self._unapplied_bytes > BACKLOG_FETCH_BYTES:
            return None
        return (self.handed + 1, last)

    def read_back(self, entries: list[Entry]) -> None:
        """Takes entries of the backlog from the caller's files, unless they are out of date."""
        if entries and self.handed + 1 == entries[0].index and self.holds(entries[-1]):
            self._read_back = entries

    def holds(self, entry: Entry) -> bool:
        """Whether the log has this very entry, and so all that came before it (Log Matching)."""
        return self.term_at(entry.index) == entry.term

    def applied_to(self, index: int) -> None:
        """The state machine has reached `index`."""
        assert index <= self.handed, f"applied {index}, but only {self.handed} was handed out"
        if index > self.applied:
            self.applied = index
            unapplied = self._unapplied
            while unapplied and unapplied[0][0] <= index:
                self._unapplied_bytes -= unapplied.popleft()[1]
            while self.unresolved and self.unresolved[0] <= index:
                self.resolved = self.unresolved.popleft()

    def resolve_conf_change(self) -> None:
        """The oldest membership change that was handed out is applied or refused."""
        if self.unresolved and self.unresolved[0] <= self.handed:
            self.resolved = self.unresolved.popleft()

    def has_unapplied_committed_change(self) -> bool:
        """Whether the configuration in use is known to be out of date (rule R2)."""
        return bool(self.unresolved) and self.unresolved[0] <= self.commit

    def unload(self, index: int) -> None:
        """Drops the entries up to `index` from memory: the caller's files have them.

        This moves the remaining references once.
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
        """Forgets the entries up to `index`: the caller's files no longer have them, either."""
        assert index <= self.applied, f"compact to {index}, but only {self.applied} is applied"
        if index > self.floor_index:
            self.unload(index)
            self._terms.forget(index)

    def restore(self, index: int, term: int) -> None:
        """The log starts again behind a snapshot; nothing that was in flight counts any more."""
        assert index > self.commit, f"snapshot at {index}, but {self.commit} is committed"
        self.base_index, self.base_term = index, term
        self._terms = Terms((index, term))
        self._entries = []
        self._read_back = []
        self._unapplied.clear()
        self._unapplied_bytes = 0
        self._slice = None
        self.unresolved.clear()
        self.commit = self.handed = self.stable = self.in_flight = self.last_index = index


def cut_slice(entries: list[Entry], begin: int, max_bytes: int) -> tuple[list[Entry], int]:
    """Entries from place `begin` on, at most `max_bytes` but at least one, and their size."""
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
