"""I49 (reliability): messages from a removed member have no effect.

Raft allows two exceptions. A removed leader keeps leading its current term, which is how the others
learn of the removal. A member that has its removal in its log, but does not know that it is
committed, may be elected by members that do not know either. It commits the removal first, so
members that have applied it may follow it until then. No other removed member gets a vote or a
follower.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from raft.messages import AppendReply, Message, VoteReply
from raft.types import ConfChangeKind, Entry
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.internals import is_up

if TYPE_CHECKING:
    from kvstore.store.statemachine import ApplyResult
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("FormerMembersExcluded",)


class FormerMembersExcluded(Invariant):
    """Tracks which removals each process has applied, and when."""

    number = "I49"
    title = "Messages from a removed member have no effect."
    source = "reliability"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._removed: dict[str, dict[int, tuple[int, int]]] = {}
        """The (term, index) at which each process learned of each removal."""
        self._own_removal_terms: dict[int, int] = {}
        """The term in which each removed member learned of its own removal."""

    def started(self, p: Process) -> None:
        self._removed[p.name] = {}
        self._read(p, p.machine.applied_index)

    def installed(self, p: Process, index: int, term: int) -> None:
        self._read(p, index)

    def _read(self, p: Process, index: int) -> None:
        for member_id in sorted(p.machine.removed_members):
            self._note(p, member_id, index)

    def _note(self, p: Process, member_id: int, index: int) -> None:
        self._removed.setdefault(p.name, {}).setdefault(member_id, (p.raft.term, index))
        if member_id == p.member_id:
            self._own_removal_terms.setdefault(member_id, p.raft.term)

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
        for entry, result in zip(entries, results, strict=True):
            change = result.conf_change
            if change is not None and result.conf_valid and change.kind == ConfChangeKind.REMOVE:
                self._note(p, change.node_id, entry.index)

    def _may_act(self, member_id: int, term: int, index: int) -> bool:
        """Returns whether a removed member may be a candidate or leader in `term`."""
        if term > self._own_removal_terms.get(member_id, term):
            return False
        others = [q for q in self.world.processes.values() if q.member_id == member_id]
        return not any(is_up(q) and q.raft.last_index < index for q in others)

    def changed(self, p: Process) -> None:
        removed = self._removed.get(p.name)
        leader = p.raft.leader_id
        if not removed or leader not in removed or leader == p.member_id:
            return
        since, index = removed[leader]
        if p.raft.term > since and not self._may_act(leader, p.raft.term, index):
            raise self.violated(
                f"{p.name} follows member {leader:x} in term {p.raft.term}, though it had applied "
                f"its removal, entry {index}, in term {since}"
            )

    def sent(self, p: Process, message: Message) -> None:
        removed = self._removed.get(p.name)
        if not removed or message.to not in removed:
            return
        since, index = removed[message.to]
        if self._may_act(message.to, message.term, index):
            return
        if isinstance(message, VoteReply) and message.granted:
            raise self.violated(
                f"{p.name} voted in term {message.term} for member {message.to:x}, whose "
                "removal it had applied"
            )
        later = message.term > since
        if later and isinstance(message, AppendReply) and not message.rejected:
            raise self.violated(
                f"{p.name} accepted entries up to {message.index} in term {message.term} from "
                f"member {message.to:x}, whose removal it had applied"
            )
