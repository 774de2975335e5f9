"""I60 (FAST'18): a member that lost entries votes only when it has the committed ones again.

The lost entries are those that were durable before a start that repairs the log from the peers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raft.messages import Message, PreVoteReply, RequestPreVote, RequestVote, VoteReply
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.committed_log import committed_log_of
from tests.sim.tracking.durable import DurableLog, durable_logs

if TYPE_CHECKING:
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("RepairBeforeVoting",)


class RepairBeforeVoting(Invariant):
    """Compares a voter's log with the committed part of each log that it has lost."""

    number = "I60"
    title = "A member that lost entries does not vote or campaign until it has the committed ones."
    source = "FAST'18"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._durable = durable_logs(world)
        self._committed = committed_log_of(world)
        self._lost: dict[str, list[DurableLog]] = {}

    def started(self, p: Process) -> None:
        before = self._durable.before(p.member_id)
        if p.repair_term and before is not None:
            self._lost.setdefault(p.name, []).append(before)

    def sent(self, p: Process, message: Message) -> None:
        is_vote = isinstance(message, VoteReply | PreVoteReply) and message.granted
        if not (is_vote or isinstance(message, RequestVote | RequestPreVote)):
            return
        for lost in self._lost.get(p.name, ()):
            for index in range(p.raft.stable_index + 1, min(lost.last, self._committed.last) + 1):
                if index <= lost.base[0] or lost.term_at(index) == self._committed.term_at(index):
                    raise self.violated(
                        f"{p.name} sent a {type(message).__name__} of term {message.term}, but "
                        f"still lacks committed entry {index}, which it had before its repair"
                    )
