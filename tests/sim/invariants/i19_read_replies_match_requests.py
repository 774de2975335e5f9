"""I19 (etcd #20418; reliability R6): a ReadIndex reply matches the request that it confirms.

A member never reuses a request ID, even across restarts. The reply comes from the same leader and
term that the request was sent to, and its index is at least the highest known commit index at the
time of the request. The leader replies only after a majority has acknowledged the heartbeat round
started for those reads, or if it forms a majority with the requester.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raft.messages import ForwardRead, Heartbeat, HeartbeatReply, Message, ReadReply
from tests.sim.checks.observer import Invariant
from tests.sim.invariants.i10_quorums_intersect import majority
from tests.sim.tracking.committed_log import committed_log_of
from tests.sim.tracking.internals import state_of

if TYPE_CHECKING:
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("ReadRepliesMatchRequests",)


class _Attempt(NamedTuple):
    term: int
    leader: int
    committed: int


class _Rounds(NamedTuple):
    """The heartbeat rounds of one leader in one term."""

    of_read: dict[tuple[int, int], list[int]]
    """The rounds that may confirm each (requester, request ID)."""
    confirmed: dict[int, set[int]]
    """The members that acknowledged each round, including the leader."""


class ReadRepliesMatchRequests(Invariant):
    """Records every forwarded read request."""

    number = "I19"
    title = "A ReadIndex reply is used only for its own request, with the same term and leader."
    source = "etcd #20418; reliability R6"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._committed = committed_log_of(world)
        self._rounds: dict[tuple[int, int], _Rounds] = {}
        """The heartbeat rounds by (leader, term)."""
        self._attempts: dict[int, dict[int, _Attempt]] = {}

    def sent(self, p: Process, message: Message) -> None:
        if isinstance(message, ForwardRead):
            attempts = self._attempts.setdefault(message.sender, {})
            for context in message.contexts:
                if context in attempts:
                    raise self.violated(
                        f"member {message.sender:x} reused read request ID {context} in term "
                        f"{message.term}, first used in term {attempts[context].term}"
                    )
                attempts[context] = _Attempt(message.term, message.to, self._committed.last)
        elif isinstance(message, Heartbeat):
            if message.read_id:
                self._record_round(p, message)
        elif isinstance(message, HeartbeatReply):
            rounds = self._rounds.get((message.to, message.term))
            if rounds is not None and message.read_id:
                rounds.confirmed.setdefault(message.read_id, set()).add(message.sender)
        elif isinstance(message, ReadReply):
            self._check_round(p, message)
            attempts = self._attempts.get(message.to, {})
            for context in message.contexts:
                attempt = attempts.get(context)
                if attempt is not None:
                    self._check(message, context, attempt)

    def _record_round(self, p: Process, message: Heartbeat) -> None:
        """Records which reads a round confirms when its first heartbeat is sent."""
        rounds = self._rounds.setdefault((message.sender, message.term), _Rounds({}, {}))
        if message.read_id not in rounds.confirmed:
            rounds.confirmed[message.read_id] = {message.sender}
            for read in state_of(p).reads.round_reads:
                rounds.of_read.setdefault(read, []).append(message.read_id)

    def _check_round(self, p: Process, reply: ReadReply) -> None:
        rounds = self._rounds.get((reply.sender, reply.term), _Rounds({}, {}))
        conf = p.raft.conf
        # The request itself shows that its sender was in this term.
        if len({reply.sender, reply.to} & set(conf.voters)) >= majority(conf):
            return
        for context in reply.contexts:
            # A duplicated request may be in two rounds.
            numbers = rounds.of_read.get((reply.to, context), [])
            confirmed = [
                sum(voter in rounds.confirmed[number] for voter in conf.voters)
                for number in numbers
            ]
            if max(confirmed, default=0) < majority(conf):
                raise self.violated(
                    f"{p.name}, leader of term {reply.term}, confirmed read {context} of member "
                    f"{reply.to:x}, but rounds {numbers} were acknowledged by only {confirmed} of "
                    f"{len(conf.voters)} voters"
                )

    def _check(self, reply: ReadReply, context: int, attempt: _Attempt) -> None:
        if (reply.term, reply.sender) != (attempt.term, attempt.leader):
            raise self.violated(
                f"member {reply.sender:x} in term {reply.term} confirmed read {context} of member "
                f"{reply.to:x}, which was sent to {attempt.leader:x} in term {attempt.term}"
            )
        if reply.index < attempt.committed:
            raise self.violated(
                f"read {context} of member {reply.to:x} was confirmed at entry {reply.index}, "
                f"although {attempt.committed} was committed when it was sent"
            )
