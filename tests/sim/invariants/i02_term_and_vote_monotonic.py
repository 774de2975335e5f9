"""I2 (thesis §3.3): a node's term and vote never regress, even across restarts.

The in-memory state is checked while a process runs. After a restart, only the term and vote that it
sent to others must survive, because an unpersisted term may be lost if it was never sent.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raft.messages import (
    Append,
    AppendReply,
    CommitNotice,
    Heartbeat,
    InstallSnapshot,
    Message,
    RequestVote,
    VoteReply,
)
from raft.types import NO_NODE
from tests.sim.checks.observer import Invariant

if TYPE_CHECKING:
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("MonotonicTermAndVote",)

_AS_LEADER_OR_CANDIDATE = frozenset((Append, CommitNotice, Heartbeat, InstallSnapshot, RequestVote))


class MonotonicTermAndVote(Invariant):
    """Tracks each process's last (term, vote) and the highest that each member has sent."""

    number = "I2"
    title = "A node's term and vote never regress, even across restarts."
    source = "thesis §3.3"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._now: dict[str, tuple[int, int]] = {}
        self._promised: dict[int, tuple[int, int]] = {}

    def started(self, p: Process) -> None:
        term, vote = p.recovered_hard_state[:2]
        promised_term, promised_vote = self._promised.get(p.member_id, (0, NO_NODE))
        forgot_vote = promised_vote not in (NO_NODE, vote)
        if term < promised_term or (term == promised_term and forgot_vote):
            raise self.violated(
                f"{p.name} restarted with term {term} and vote {vote:x}, but had promised term "
                f"{promised_term} with vote {promised_vote:x}"
            )
        self._now[p.name] = (term, vote)

    def changed(self, p: Process) -> None:
        raft = p.raft
        now = (raft.term, raft.vote)
        before = self._now.get(p.name, now)
        if now == before:
            return
        self._now[p.name] = now
        if now[0] < before[0] or (now[0] == before[0] and before[1] != NO_NODE):
            raise self.violated(
                f"{p.name} went from term {before[0]}, vote {before[1]:x} "
                f"to term {now[0]}, vote {now[1]:x}"
            )

    def sent(self, p: Process, message: Message) -> None:
        kind = type(message)
        if kind in _AS_LEADER_OR_CANDIDATE:
            promise = (message.term, message.sender)
        elif isinstance(message, VoteReply) and message.granted:
            promise = (message.term, message.to)
        elif isinstance(message, AppendReply) and not message.rejected:
            promise = (message.term, NO_NODE)
        else:
            return
        previous = self._promised.get(p.member_id, (0, NO_NODE))
        if promise[0] > previous[0] or (promise[0] == previous[0] and previous[1] == NO_NODE):
            self._promised[p.member_id] = promise
