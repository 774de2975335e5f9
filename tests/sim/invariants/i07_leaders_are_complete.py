"""I7 (thesis §3.6.3): every committed entry is in the log of every later leader."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raft.types import Role
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.committed_log import committed_log_of
from tests.sim.tracking.internals import log_of

if TYPE_CHECKING:
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("LeadersAreComplete",)


class LeadersAreComplete(Invariant):
    """Checks each new leader once.

    Only the last entry committed in an earlier term is compared, because I6 covers the entries
    before it. A leader need not have entries that were committed in later terms.
    """

    number = "I7"
    title = "Every entry ever reported committed is in the log (or snapshot) of each later leader."
    source = "thesis §3.6.3"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._committed = committed_log_of(world)
        self._seen: set[int] = set()

    def changed(self, p: Process) -> None:
        raft = p.raft
        if raft.role is not Role.LEADER or raft.term in self._seen:
            return
        self._seen.add(raft.term)
        index = self._committed.committed_before(raft.term)
        log = log_of(p)
        if index <= log.floor_index:
            return  # Covered by a snapshot, whose contents I15 and I26 check.
        expected, actual = self._committed.term_at(index), log.term_at(index)
        if expected is not None and actual != expected:
            raise self.violated(
                f"{p.name} is leader of term {raft.term} without committed entry {index} of term "
                f"{expected}: its log "
                f"{'is too short' if actual is None else 'has a different entry'}"
            )
