"""I12 (reliability R7): with a connected quorum and no faults, a stable leader is elected promptly.

The liveness phase (tests/sim/checks/liveness.py) picks the connected quorum and waits ten election
timeouts for a leader. This invariant checks that the leader is stable. No new faults occur after
the "safety" phase. Process starts and stops, membership changes and leadership transfers can still
cause elections, as can the choice of the quorum shortly after the last start.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from raft.messages import Message, TimeoutNow
from raft.types import Entry, Role
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.internals import is_up

if TYPE_CHECKING:
    from kvstore.store.statemachine import ApplyResult
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("StableLeader",)

_SETTLED_ELECTIONS = 3
"""The number of undisturbed election timeouts after which a leader is considered stable."""
_MS = 1_000_000


class StableLeader(Invariant):
    """Records the leader after a quiet period and checks that it is not replaced."""

    number = "I12"
    title = (
        "With a connected quorum and no faults, a stable leader is elected within 10 election "
        "timeouts; a partially connected minority cannot depose it."
    )
    source = "reliability R7"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._calm = False
        self._since = 0
        """The true time of the last event that may cause an election."""
        self._leader: tuple[str, int] | None = None
        """The stable leader and its term."""

    def _disturbed(self) -> None:
        self._since = self.world.now_ns
        self._leader = None

    def phase_ended(self, name: str) -> None:
        if name == "safety":
            self._calm = True
            self._disturbed()
        elif self._calm:
            self._calm = False
            if name == "liveness" and self._settled() is None:
                raise self.violated(f"no leader at the end of the phase: {self._roles()}")

    def started(self, p: Process) -> None:
        self._disturbed()

    def stopped(self, p: Process, why: str) -> None:
        self._disturbed()

    def sent(self, p: Process, message: Message) -> None:
        if self._calm and isinstance(message, TimeoutNow):
            self._disturbed()

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
        if self._calm and any(result.conf_change is not None for result in results):
            self._disturbed()

    def changed(self, p: Process) -> None:
        if not self._calm or p.raft.role is not Role.LEADER:
            return
        term = p.raft.term
        if self._leader == (p.name, term):
            return
        if self._leader is not None and term > self._leader[1]:
            raise self.violated(
                f"{p.name} is leader of term {term}, although {self._leader[0]} was the stable "
                f"leader of term {self._leader[1]} and nothing has changed since {self._since} ns"
            )
        quiet_ns = self.world.now_ns - self._since
        # Without PreVote, a partitioned member may rejoin with a higher term.
        pre_vote = all(each.config.pre_vote for each in self.world.processes.values())
        long_enough = quiet_ns > _SETTLED_ELECTIONS * self._election_ns()
        if pre_vote and long_enough and self._settled() == p.name:
            self._leader = (p.name, term)

    def _settled(self) -> str | None:
        """Returns the leader of the highest term, if a majority of its voters recognizes it."""
        alive = [p for p in self.world.processes.values() if is_up(p)]
        leaders = [p for p in alive if p.raft.role is Role.LEADER]
        if not leaders:
            return None
        leader = max(leaders, key=lambda p: p.raft.term)
        term, voters = leader.raft.term, leader.raft.conf.voters
        followers = sum(
            p.member_id in voters and p.raft.term == term and p.raft.leader_id == leader.member_id
            for p in alive
        )
        return leader.name if followers > len(voters) // 2 else None

    def _roles(self) -> dict[str, str]:
        return {
            p.name: f"{p.raft.role.name} term {p.raft.term}"
            for p in self.world.processes.values()
            if is_up(p)
        }

    def _election_ns(self) -> int:
        """Returns the longest randomized election timeout, which is twice the configured value."""
        configs = [p.config for p in self.world.processes.values()]
        return 2 * _MS * max((int(config.election_ms) for config in configs), default=1000)
