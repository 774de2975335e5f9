"""I10 (thesis §4; reliability R3): any two concurrent quorums share a voter.

All majorities of configurations that can be active at the same time must intersect. Learners never
count toward a quorum, but reply to vote requests like any other member.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raft.messages import Message, RequestVote, VoteReply
from raft.types import NO_NODE, ConfState, Role
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.internals import is_idle, loop_is_running

if TYPE_CHECKING:
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("QuorumsIntersect", "majority", "quorums_intersect")

_REPLY_TIMEOUT_NS = 10_000_000
"""The time that an idle member may take to reply."""
_IN_FLIGHT_NS = 60 * 1_000_000_000
"""The maximum time that a message can be in flight, including clogged links and pauses."""


def majority(conf: ConfState) -> int:
    """Returns the quorum size."""
    return len(conf.voters) // 2 + 1


def quorums_intersect(one: ConfState, other: ConfState) -> bool:
    """Returns whether every majority of `one` intersects every majority of `other`.

    Each majority uses as few shared voters as possible. They must intersect if together they need
    more shared voters than exist.
    """
    common = sum(voter in other.voters for voter in one.voters)
    left_over_one = len(one.voters) - common
    left_over_other = len(other.voters) - common
    need = max(majority(one) - left_over_one, 0) + max(majority(other) - left_over_other, 0)
    return need > common


class QuorumsIntersect(Invariant):
    """Checks each won election and each rejected vote request."""

    number = "I10"
    title = (
        "All majorities of concurrently active configurations intersect; learners never count "
        "toward a quorum, but always reply to vote requests."
    )
    source = "thesis §4; reliability R3"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._votes: dict[tuple[int, int], list[int]] = {}
        """The members that granted a vote, by (term, candidate)."""
        self._candidate_logs: dict[tuple[int, int], tuple[int, int]] = {}
        """The candidate's (last term, last index), by (term, candidate)."""
        self._newest: tuple[int, ConfState] | None = None
        """The term and current configuration of the most recent leader."""
        self._open: dict[tuple[str, int], tuple[RequestVote, int]] = {}
        """Unanswered requests by (process, candidate), with the time since which the process has
        been idle (0 if it is busy)."""
        self._recent: dict[tuple[int, int], list[tuple[int, int]]] = {}
        """The (term, send time) of requests that may still be in flight, by (candidate, voter)."""

    def sent(self, p: Process, message: Message) -> None:
        if isinstance(message, RequestVote):
            key = (message.term, message.sender)
            self._candidate_logs[key] = (message.last_term, message.last_index)
            self._note_request(message)
            votes = self._votes.setdefault(key, [])
            if message.sender not in votes:
                votes.append(message.sender)
        elif isinstance(message, VoteReply):
            self._open.pop((p.name, message.to), None)
            if message.granted:
                votes = self._votes.setdefault((message.term, message.to), [])
                if message.sender not in votes:
                    votes.append(message.sender)
            else:
                self._check_rejection(p, message)

    def _note_request(self, request: RequestVote) -> None:
        pair = (request.sender, request.to)
        now = self.world.now_ns
        recent = [item for item in self._recent.get(pair, ()) if item[1] > now - _IN_FLIGHT_NS]
        self._recent[pair] = [*recent, (request.term, now)]

    def _check_rejection(self, p: Process, reply: VoteReply) -> None:
        raft = p.raft
        candidate_log = self._candidate_logs.get((reply.term, reply.to))
        if candidate_log is None or raft.term != reply.term:
            return
        if raft.repairing:
            return  # I60
        # A stale request is rejected with the current term, so this reply may belong to one.
        recent = self._recent.get((reply.to, reply.sender), ())
        if any(term != reply.term for term, _ in recent):
            return
        free = raft.vote in (NO_NODE, reply.to) and raft.leader_id == NO_NODE
        own = (raft.term_at(raft.last_index) or 0, raft.last_index)
        if free and candidate_log >= own:
            role = "learner" if p.member_id in raft.conf.learners else "member"
            raise self.violated(
                f"{p.name}, a {role}, rejected the vote request of member {reply.to:x} in term "
                f"{reply.term} without cause: it has not voted, and its log ends at {own}, the "
                f"candidate's at {candidate_log}"
            )

    def received(self, p: Process, message: Message) -> None:
        # The member may learn the term from this message after legitimately ignoring a request.
        # Another candidate's request excuses only those whose term it has not entered yet.
        is_request = isinstance(message, RequestVote) and message.to == p.member_id
        for key, (request, _) in list(self._open.items()):
            if (
                key[0] == p.name
                and message.term >= request.term
                and (not is_request or p.raft.term < request.term)
            ):
                del self._open[key]
        if is_request:
            assert isinstance(message, RequestVote)
            self._open[p.name, message.sender] = (message, 0)

    def stopped(self, p: Process, why: str) -> None:
        self._open = {key: item for key, item in self._open.items() if key[0] != p.name}

    def stepped(self, p: Process) -> None:
        if not self._open:
            return
        for key, (request, since) in list(self._open.items()):
            if key[0] == p.name:
                self._check_reply(p, key, request, since)

    def _check_reply(
        self, p: Process, key: tuple[str, int], request: RequestVote, since: int
    ) -> None:
        """Checks that a member of any role replies to a request that advanced its term."""
        raft = p.raft
        if not loop_is_running(p) or not is_idle(p):
            self._open[key] = (request, 0)
        elif raft.term != request.term or raft.leader_id != NO_NODE or raft.vote == p.member_id:
            # No reply is required: it has a leader, is in another term, or is a candidate itself.
            del self._open[key]
        elif not since:
            self._open[key] = (request, self.world.now_ns)
        elif self.world.now_ns - since > _REPLY_TIMEOUT_NS:
            role = "learner" if p.member_id in raft.conf.learners else "member"
            raise self.violated(
                f"{p.name}, a {role}, advanced to term {request.term} on a vote request from "
                f"member {request.sender:x} but did not reply"
            )

    def changed(self, p: Process) -> None:
        raft = p.raft
        if raft.role is not Role.LEADER:
            return
        newest = self._newest
        if newest is not None and raft.term < newest[0]:
            return
        conf = raft.conf
        if newest is None or raft.term > newest[0]:
            self._check_election(p, conf)
            if newest is not None and not quorums_intersect(newest[1], conf):
                raise self.violated(
                    f"{p.name} is leader of term {raft.term} with voters {_hex(conf)}, whose "
                    f"quorum may be disjoint from that of term {newest[0]} with voters "
                    f"{_hex(newest[1])}"
                )
        elif conf is newest[1]:
            return
        self._newest = (raft.term, conf)

    def _check_election(self, p: Process, conf: ConfState) -> None:
        votes = self._votes.get((p.raft.term, p.member_id), [])
        counted = sum(voter in votes or voter == p.member_id for voter in conf.voters)
        if counted < majority(conf):
            raise self.violated(
                f"{p.name} is leader of term {p.raft.term} with only {counted} votes from voters "
                f"{_hex(conf)}; granted by {[f'{voter:x}' for voter in votes]}"
            )


def _hex(conf: ConfState) -> str:
    return "[" + " ".join(f"{voter:x}" for voter in conf.voters) + "]"
