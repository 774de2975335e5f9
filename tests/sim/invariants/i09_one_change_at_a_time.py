"""I9 (raft-dev 2015 and etcd #7625): configuration changes happen one at a time.

A leader's log has at most one unapplied change. A leader accepts no change before its first commit
in the term. No node campaigns while a committed change is unapplied.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from raft.types import Entry, EntryKind, Role
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.internals import log_of
from tests.sim.tracking.tails import LogTails

if TYPE_CHECKING:
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("OneChangeAtATime",)

_CAMPAIGNS = frozenset((Role.PRE_CANDIDATE, Role.CANDIDATE))


class OneChangeAtATime(Invariant):
    """Tracks the unapplied configuration changes in each log."""

    number = "I9"
    title = (
        "At most one configuration change is unapplied in a leader's log; none was accepted "
        "before that term's first commit; no node campaigns with a committed change unapplied."
    )
    source = "reliability R1, R2; etcd #7625"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._tails = LogTails()
        self._changes: dict[str, list[tuple[int, int]]] = {}
        self._term_starts: dict[str, tuple[int, int]] = {}
        """For each leader, its term and the index of the term's first entry."""

    def started(self, p: Process) -> None:
        self._tails.reset(p)
        self._term_starts.pop(p.name, None)
        self._changes[p.name] = []
        self.changed(p)

    def changed(self, p: Process) -> None:
        update = self._tails.new_entries(p)
        changes = self._changes.setdefault(p.name, [])
        if update is not None:
            self._record_entries(p, changes, *update)
        if not changes:
            return
        raft = p.raft
        applied = raft.applied_index
        while changes and changes[0][0] <= applied:
            del changes[0]
        if raft.role is Role.LEADER and len(changes) > 1:
            raise self.violated(
                f"{p.name}, leader of term {raft.term}, has several unapplied configuration "
                f"changes: {[index for index, _ in changes]}"
            )
        if raft.role in _CAMPAIGNS and changes and changes[0][0] <= raft.commit_index:
            raise self.violated(
                f"{p.name} campaigns in term {raft.term} although the committed configuration "
                f"change {changes[0][0]} is unapplied (applied: {applied})"
            )

    def _record_entries(
        self, p: Process, changes: list[tuple[int, int]], start: int, entries: Sequence[Entry]
    ) -> None:
        raft = p.raft
        while changes and changes[-1][0] >= start:
            changes.pop()
        leads = raft.role is Role.LEADER
        term_start = self._term_starts.get(p.name, (0, 0))
        for entry in entries:
            if leads and entry.term == raft.term != term_start[0]:
                term_start = self._term_starts[p.name] = (entry.term, entry.index)
            if entry.kind != EntryKind.CONF_CHANGE:
                continue
            changes.append((entry.index, entry.term))
            if leads and term_start[0] == entry.term and log_of(p).commit < term_start[1]:
                raise self.violated(
                    f"{p.name} accepted configuration change {entry.index} in term {entry.term} "
                    f"before committing the term's first entry {term_start[1]}"
                )
