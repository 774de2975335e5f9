"""I1 (thesis §3.6.3): at most one node is ever leader in a term."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raft.messages import (
    Append,
    CommitNotice,
    Heartbeat,
    InstallSnapshot,
    Message,
    ReadReply,
    TimeoutNow,
)
from raft.types import Role
from tests.sim.checks.observer import Invariant

if TYPE_CHECKING:
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("OneLeaderPerTerm",)

_LEADER_MESSAGES = frozenset(
    (Append, CommitNotice, Heartbeat, InstallSnapshot, ReadReply, TimeoutNow)
)


class OneLeaderPerTerm(Invariant):
    """Checks messages as well as roles, because even a short-lived leader sends something."""

    number = "I1"
    title = "At most one node is ever leader in a term."
    source = "thesis §3.6.3"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._leaders: dict[int, int] = {}

    def changed(self, p: Process) -> None:
        raft = p.raft
        if raft.role is Role.LEADER:
            self._record(raft.term, p.member_id)

    def sent(self, p: Process, message: Message) -> None:
        # A member that repairs its log sends TimeoutNow to depose a leader of an earlier term.
        if type(message) in _LEADER_MESSAGES and not (
            type(message) is TimeoutNow and p.raft.repairing
        ):
            self._record(message.term, message.sender)

    def _record(self, term: int, member_id: int) -> None:
        first = self._leaders.setdefault(term, member_id)
        if first != member_id:
            raise self.violated(
                f"members {first:x} and {member_id:x} are both leaders in term {term}"
            )
