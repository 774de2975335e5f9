"""I4 (thesis §3.6.3): a leader never overwrites or deletes its own entries."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raft.types import Entry, Role
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.internals import entry_at, log_of, newest_entry

if TYPE_CHECKING:
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("LeadersOnlyAppend",)


class _LeaderLog(NamedTuple):
    term: int
    last: int
    newest: Entry | None
    marked: Entry | None


class LeadersOnlyAppend(Invariant):
    """Compares a leader's last entry, and one earlier entry, with the previous step.

    Whenever the log grows, the previous last entry becomes the marked entry, so changes below the
    end are detected soon.
    """

    number = "I4"
    title = "A leader never overwrites or deletes its own entries."
    source = "thesis §3.6.3"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._leaders: dict[str, _LeaderLog] = {}

    def started(self, p: Process) -> None:
        self._leaders.pop(p.name, None)

    def changed(self, p: Process) -> None:
        raft = p.raft
        if raft.role is not Role.LEADER:
            if p.name in self._leaders:
                del self._leaders[p.name]
            return
        log = log_of(p)
        last, newest, term = log.last_index, newest_entry(log), raft.term
        before = self._leaders.get(p.name)
        if before is None or before.term != term:
            self._leaders[p.name] = _LeaderLog(term, last, newest, newest)
            return
        if last == before.last and newest is before.newest:
            return
        if last < before.last:
            raise self.violated(
                f"{p.name}, leader of term {term}, truncated its log from {before.last} to {last}"
            )
        for entry in (before.newest, before.marked):
            if entry is not None:
                actual = entry_at(log, entry.index)
                if actual is not entry and actual is not None and actual != entry:
                    raise self.violated(
                        f"{p.name}, leader of term {term}, replaced its entry {entry.index} of "
                        f"term {entry.term} with one of term {actual.term}"
                    )
        self._leaders[p.name] = _LeaderLog(term, last, newest, before.newest)
