"""I14 (thesis §3.4): the commit and applied indexes never decrease while a process runs.

The commit index is persisted lazily and may be lower after a restart, but the state machine must
contain only committed entries.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.sim.checks.observer import Invariant
from tests.sim.tracking.committed_log import committed_log_of

if TYPE_CHECKING:
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("MonotonicIndexes",)


class MonotonicIndexes(Invariant):
    """Tracks both indexes per process, and checks them against the committed log at startup."""

    number = "I14"
    title = (
        "Commit and applied indexes never decrease while a process runs; after a restart, applied "
        "is at most commit."
    )
    source = "thesis §3.4"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._committed = committed_log_of(world)
        self._now: dict[str, tuple[int, int]] = {}

    def started(self, p: Process) -> None:
        machine = p.machine
        applied, committed = machine.applied_index, self._committed
        self._now[p.name] = (p.raft.commit_index, applied)
        if applied > p.raft.commit_index:
            raise self.violated(
                f"{p.name} restarted with applied index {applied} and commit index "
                f"{p.raft.commit_index}"
            )
        if committed.last and applied > committed.last:
            raise self.violated(
                f"{p.name} restarted with applied index {applied}, but the highest committed "
                f"index is {committed.last}"
            )
        committed_term = committed.term_at(applied)
        if committed_term is not None and committed_term != machine.applied_term:
            raise self.violated(
                f"{p.name} restarted with entry {applied} of term {machine.applied_term} applied, "
                f"but the committed entry has term {committed_term}"
            )

    def changed(self, p: Process) -> None:
        now = (p.raft.commit_index, p.machine.applied_index)
        before = self._now.get(p.name)
        if now == before:
            return
        self._now[p.name] = now
        if before is not None and (now[0] < before[0] or now[1] < before[1]):
            raise self.violated(
                f"{p.name} regressed from commit {before[0]}, applied {before[1]} to commit "
                f"{now[0]}, applied {now[1]}"
            )
