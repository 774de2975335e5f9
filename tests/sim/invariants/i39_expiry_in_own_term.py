"""I39 (etcd #15247, #12528): an expiry proposed in one term has no effect in a later one.

Only leaders propose expiries. The entry's request ID identifies the proposer, and its payload holds
the proposer's term.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from kvstore.store.statemachine.command import CommandKind, decode, read_expiry
from raft.types import Entry, Role
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.canonical_history import canonical_history_of

if TYPE_CHECKING:
    from kvstore.store.statemachine import ApplyResult
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("ExpiryInOwnTerm",)

_MEMBER_BITS = 0xFFFF
_MEMBER_SHIFT = 48


class ExpiryInOwnTerm(Invariant):
    """Records the leader of each term and checks every LEASE_EXPIRE entry."""

    number = "I39"
    title = (
        "An expiry proposed in one term has no effect in a later one; a follower never proposes "
        "one."
    )
    source = "etcd #15247, #12528"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._canon = canonical_history_of(world)
        self._leaders: dict[int, int] = {}

    def changed(self, p: Process) -> None:
        raft = p.raft
        if raft.role is Role.LEADER:
            self._leaders[raft.term] = p.member_id

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
        for item in self._canon.read(p, entries, results):
            if item.canon.kind != CommandKind.LEASE_EXPIRE:
                continue
            _, request_id, payload = decode(item.entry.data)
            term, leases, _ = read_expiry(payload)
            if term != item.entry.term and item.changes:
                raise self.violated(
                    f"{p.name}: entry {item.entry.index} of term {item.entry.term} applied an "
                    f"expiry of {leases} proposed in term {term}"
                )
            leader = self._leaders.get(term)
            proposer = request_id >> _MEMBER_SHIFT & _MEMBER_BITS
            if leader is not None and proposer != leader & _MEMBER_BITS:
                raise self.violated(
                    f"the expiry of {leases} in entry {item.entry.index} was proposed by member "
                    f"…{proposer:x} in term {term}, whose leader was {leader:x}"
                )
