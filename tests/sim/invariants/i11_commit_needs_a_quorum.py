"""I11 (openraft): a committed entry is stored on a quorum of the active configuration.

The count includes followers' acknowledgments to this leader in this term (I17 checks that they are
true) and the leader's own disk. A follower's match index must also come from the current term,
because older acknowledgments may refer to overwritten entries.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raft.messages import AppendReply, Message
from raft.types import ConfState, Role
from tests.sim.checks.observer import Invariant
from tests.sim.invariants.i10_quorums_intersect import majority
from tests.sim.tracking.internals import progress_of

if TYPE_CHECKING:
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("CommitNeedsAQuorum",)


_HANDLING_STEPS = 2
"""A process handles a message in the step after it receives it."""


class CommitNeedsAQuorum(Invariant):
    """Checks each advance of a leader's commit index."""

    number = "I11"
    title = (
        "A committed entry is stored on a quorum of the active configuration; a leader outside "
        "that configuration does not count itself."
    )
    source = "openraft"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._acknowledged: dict[tuple[int, int, int], int] = {}
        """The highest acknowledged index, by (term, leader, follower)."""
        self._late: dict[str, int] = {}
        """For each process, the remaining steps in which it may handle a stale acknowledgment."""
        self._leaders: dict[str, tuple[int, int, ConfState]] = {}

    def sent(self, p: Process, message: Message) -> None:
        if isinstance(message, AppendReply) and not message.rejected:
            key = (message.term, message.to, message.sender)
            if message.index > self._acknowledged.get(key, 0):
                self._acknowledged[key] = message.index

    def received(self, p: Process, message: Message) -> None:
        if isinstance(message, AppendReply) and message.term < p.raft.term:
            self._late[p.name] = _HANDLING_STEPS

    def stepped(self, p: Process) -> None:
        left = self._late.get(p.name)
        if left is not None:
            self._check_match_indexes(p)
            if left > 1:
                self._late[p.name] = left - 1
            else:
                del self._late[p.name]

    def _check_match_indexes(self, p: Process) -> None:
        raft = p.raft
        if raft.role is not Role.LEADER:
            return
        for peer, progress in progress_of(p).items():
            acknowledged = self._acknowledged.get((raft.term, p.member_id, peer), 0)
            if peer != p.member_id and progress.match > acknowledged:
                raise self.violated(
                    f"{p.name}, leader of term {raft.term}, has match index {progress.match} for "
                    f"member {peer:x}, which acknowledged only {acknowledged} in this term"
                )

    def started(self, p: Process) -> None:
        self._leaders.pop(p.name, None)

    def changed(self, p: Process) -> None:
        raft = p.raft
        if raft.role is not Role.LEADER:
            self._leaders.pop(p.name, None)
            return
        commit = raft.commit_index
        before = self._leaders.get(p.name)
        if before is not None and before[1] == commit and before[2] is raft.conf:
            return
        self._leaders[p.name] = (raft.term, commit, raft.conf)
        self._check_match_indexes(p)
        if before is None or before[0] != raft.term or commit == before[1]:
            return
        # The configuration may have changed in the same step, before or after the commit.
        if not any(self._on_quorum(p, commit, conf) for conf in (raft.conf, before[2])):
            holders = {
                f"{voter:x}": self._acknowledged.get((raft.term, p.member_id, voter), 0)
                for voter in raft.conf.voters
            }
            raise self.violated(
                f"{p.name}, leader of term {raft.term}, committed {commit} on less than a quorum: "
                f"acknowledged {holders}, own disk {raft.stable_index}"
            )

    def _on_quorum(self, p: Process, index: int, conf: ConfState) -> bool:
        raft, own = p.raft, p.member_id
        acknowledged = self._acknowledged
        count = 0
        for voter in conf.voters:
            has = (
                raft.stable_index if voter == own else acknowledged.get((raft.term, own, voter), 0)
            )
            count += has >= index
        return count >= majority(conf)
