"""The reference log: committed entries by index, as first reported by any process."""

from __future__ import annotations

from bisect import insort
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from raft.types import ConfState, Entry, EntryKind
from tests.sim.tracking.internals import entries_between, entry_at, log_of
from tests.sim.tracking.singletons import shared

if TYPE_CHECKING:
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("Conflict", "CommittedLog", "committed_log_of")


class Conflict(NamedTuple):
    """Two different entries committed at the same index."""

    process: str
    actual: Entry
    expected: Entry


class CommittedLog:
    """The committed log, extended after every process step."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.entries: dict[int, Entry] = {}
        self.last = 0
        """The highest index that any process has reported as committed."""
        self.reported: dict[int, int] = {}
        """For each term, the highest index first reported as committed in that term."""
        self.changes: list[int] = []
        """Indexes of committed membership changes, ascending."""
        self.confs: dict[int, ConfState] = {}
        """The configuration after each membership change, by index."""
        self.conflict: Conflict | None = None
        self._commit: dict[str, int] = {}
        self._probe: dict[str, int] = {}

    def reset(self, p: Process) -> None:
        """Resets a restarted process's position, so that its committed entries are checked
        again."""
        self._commit[p.name] = 0
        self._probe.pop(p.name, None)

    def record_commits(self, p: Process) -> None:
        """Records the entries that this process considers committed. Idempotent."""
        log = log_of(p)
        commit = log.commit
        before = self._commit.get(p.name, 0)
        if commit == before:
            return
        self._commit[p.name] = commit
        for entry in entries_between(log, before + 1, commit):
            expected = self.entries.setdefault(entry.index, entry)
            if expected is not entry and expected != entry:
                self.conflict = self.conflict or Conflict(p.name, entry, expected)
        self._note(p, entries_between(log, self.last + 1, commit), commit)

    def record_applied(self, p: Process, entries: Sequence[Entry]) -> None:
        """Records applied entries as committed, because they may be compacted before the next
        step."""
        for entry in entries:
            expected = self.entries.setdefault(entry.index, entry)
            if expected is not entry and expected != entry:
                self.conflict = self.conflict or Conflict(p.name, entry, expected)
        self._note(p, entries, entries[-1].index)

    def _note(self, p: Process, entries: Sequence[Entry], commit: int) -> None:
        for entry in entries:
            if entry.kind == EntryKind.CONF_CHANGE and entry.index not in self.changes:
                insort(self.changes, entry.index)
        if commit > self.last:
            self.last = commit
            term = p.raft.term
            self.reported[term] = max(self.reported.get(term, 0), commit)

    def probe(self, p: Process) -> None:
        """Rechecks one older committed entry, a different one on each call."""
        log = log_of(p)
        at = self._probe.get(p.name, 0) - 1
        if at <= log.base_index:
            at = log.commit
        self._probe[p.name] = at
        actual, expected = entry_at(log, at), self.entries.get(at)
        if actual is not None and expected is not None and actual != expected:
            self.conflict = self.conflict or Conflict(p.name, actual, expected)

    def term_at(self, index: int) -> int | None:
        """Returns the term of a committed entry, or None if it has not been reported."""
        entry = self.entries.get(index)
        return None if entry is None else entry.term

    def committed_before(self, term: int) -> int:
        """Returns the highest index known to be committed in a term before `term`."""
        return max(
            (index for reported_term, index in self.reported.items() if reported_term < term),
            default=0,
        )

    def adopt(self, index: int, conf: ConfState) -> None:
        """Records a recovered configuration that was never observed. A single voter can crash
        between its store commit and its next step."""
        if index not in self.entries:
            if index not in self.changes:
                insort(self.changes, index)
            self.confs.setdefault(index, conf)

    def conf_at(self, index: int) -> ConfState | None:
        """Returns the configuration in effect after `index`, or None if it was not observed."""
        change = max((at for at in self.changes if at <= index), default=0)
        return self.confs.get(change)


def committed_log_of(world: World) -> CommittedLog:
    """Returns the committed log shared by the world's invariants."""
    return shared(CommittedLog, world)
