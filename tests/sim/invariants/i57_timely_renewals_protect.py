"""I57 (etcd's lessor): a lease that is renewed on time never expires, however late the response.

I38 counts the renewals that a client saw succeed. This one counts those that reached the leader.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

from kvstore.pb.rpc_pb2 import LeaseGrantRequest
from kvstore.store.statemachine.command import CommandKind
from raft.types import Entry, Role
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.canonical_history import canonical_history_of
from tests.sim.tracking.internals import command_in

if TYPE_CHECKING:
    from kvstore.store.statemachine import ApplyResult
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("TimelyRenewalsProtect",)

_SHORTEST_SECOND_NS: Final = 1_000_000_000 * 100 // 110
"""One second of the fastest clock, in true time."""


class TimelyRenewalsProtect(Invariant):
    """Keeps a lower bound on each leader's deadline for each lease."""

    number = "I57"
    title = (
        "A leader does not expire a lease while a renewal that reached it before the deadline is "
        "pending, nor within the TTL after that renewal arrived."
    )
    source = "etcd lessor"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._canon = canonical_history_of(world)
        self._grants: dict[int, tuple[int, int]] = {}
        """Lease → the time of its grant and its TTL, in nanoseconds."""
        self._elected: dict[int, int] = {}
        """Term → when its leader was elected."""
        self._renewed: dict[tuple[int, int], int] = {}
        """(term, lease) → when the last timely renewal arrived."""
        self._pending: Counter[tuple[int, int]] = Counter()
        """(term, lease) → timely renewals that have no response yet."""

    def changed(self, p: Process) -> None:
        if p.raft.role is Role.LEADER:
            self._elected.setdefault(p.raft.term, self.world.now_ns)

    def started(self, p: Process) -> None:
        core = p.core
        renew = core.renew
        original_renew = core.try_renew

        def renew_locally(lease_id: int) -> int:
            ttl_s = original_renew(lease_id)
            if ttl_s:
                self._renewed[core.term, lease_id] = self.world.now_ns
            return ttl_s

        def observed(lease_ids: Sequence[int], done: Callable[..., None], **wait: bool) -> bool:
            return renew(lease_ids, self.arrived(core.term, lease_ids, done), **wait)

        core.try_renew = renew_locally  # type: ignore[method-assign]
        core.renew = observed  # type: ignore[method-assign]

    def arrived(
        self, term: int, lease_ids: Sequence[int], done: Callable[..., None]
    ) -> Callable[..., None]:
        """Records renewals at the leader of `term`; returns the callback for their response."""
        timely = [(term, lease_id) for lease_id in lease_ids if self._is_live(term, lease_id)]
        self._pending.update(timely)
        self._renewed.update(dict.fromkeys(timely, self.world.now_ns))

        def responded(*response: Any) -> None:
            self._pending.subtract(timely)
            done(*response)

        return responded

    def _is_live(self, term: int, lease_id: int) -> bool:
        """Whether the leader of `term` certainly may not expire the lease now."""
        if lease_id not in self._grants:
            return False
        granted_ns, ttl_ns = self._grants[lease_id]
        key = (term, lease_id)
        # With checkpoints, a new leader need not restart the TTL. I38 covers that case.
        elected_ns = 0 if self.world.params.lease_checkpoints else self._elected.get(term, 0)
        since_ns = max(granted_ns, elected_ns, self._renewed.get(key, 0))
        return self._pending[key] > 0 or self.world.now_ns < since_ns + ttl_ns

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
        for item in self._canon.read(p, entries, results):
            kind, expected, term = item.canon.kind, item.canon.expected, item.entry.term
            if not item.first or expected is None:
                continue
            if kind == CommandKind.LEASE_GRANT and item.result.error is None:
                command, _ = command_in(item.entry)
                assert command is not None
                grant = LeaseGrantRequest.FromString(command.payload)
                self._grants[grant.ID] = (self.world.now_ns, grant.TTL * _SHORTEST_SECOND_NS)
            elif kind == CommandKind.ZNODES:
                for session in expected.leases - self._grants.keys():
                    if ttl_s := self._canon.model.leases.get(session):
                        self._grants[session] = (self.world.now_ns, ttl_s * _SHORTEST_SECOND_NS)
            for lease_id in expected.revoked:
                if kind == CommandKind.LEASE_EXPIRE and self._is_live(term, lease_id):
                    raise self.violated(
                        f"entry {item.entry.index} of term {term} expired lease {lease_id} at "
                        f"{self.world.now_ns} ns; a timely renewal reached the leader at "
                        f"{self._renewed.get((term, lease_id))} ns, and "
                        f"{self._pending[term, lease_id]} are pending"
                    )
                self._grants.pop(lease_id, None)
