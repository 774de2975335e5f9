"""I5 (thesis §3.6.2): a leader commits by counting replicas only for entries of its own term."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raft.types import Role
from tests.sim.checks.observer import Invariant

if TYPE_CHECKING:
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("CommitInOwnTerm",)


class CommitInOwnTerm(Invariant):
    """Checks every advance of a leader's commit index, all of which come from counting replicas."""

    number = "I5"
    title = "A leader advances its commit index only to entries of its own term."
    source = "thesis §3.6.2"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._leaders: dict[str, tuple[int, int]] = {}

    def started(self, p: Process) -> None:
        self._leaders.pop(p.name, None)

    def changed(self, p: Process) -> None:
        raft = p.raft
        if raft.role is not Role.LEADER:
            self._leaders.pop(p.name, None)
            return
        now = (raft.term, raft.commit_index)
        before = self._leaders.get(p.name)
        if now == before:
            return
        self._leaders[p.name] = now
        if before is None or before[0] != now[0]:
            return
        entry_term = raft.term_at(now[1])
        if entry_term is not None and entry_term != now[0]:
            raise self.violated(
                f"{p.name}, leader of term {now[0]}, moved its commit index from {before[1]} to "
                f"{now[1]}, an entry of term {entry_term}"
            )
