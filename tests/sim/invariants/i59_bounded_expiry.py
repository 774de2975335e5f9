"""I59 (docs/internals/leases.md): slow disks delay an expiry by a few syncs, whatever the TTL.

I38, I42 and I57 reject early expiry. This one rejects late expiry while disks are slow. It applies
to seeds whose only other faults are leadership transfers, because the injected sync time is then an
independent limit for every delay. The fault also delays reads, so each time that the leader had to
read its disk, such as for entries that have left its log cache, counts as another sync.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final

from raft.types import Entry, Role
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.canonical_history import canonical_history_of
from tests.sim.tracking.instances import instances_of

if TYPE_CHECKING:
    from kvstore.store.statemachine import ApplyResult
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("BoundedExpiry",)

_NS: Final = 1_000_000_000
_CHECK_NS: Final = _NS // 4
_SLACK_NS: Final = _NS
"""Covers ticks, the network and ordinary disk latency."""
_LEASE_SYNCS: Final = 6
"""An entry waits for the write in flight and for its own. That applies to the leader's apply of the
grant, to its longest stall, and to the commit of the expiry."""
_INSTANCE_SYNCS: Final = 12
"""The registry also waits for its previous entries: removals, updates and the clock."""


class BoundedExpiry(Invariant):
    """Compares each lease's and instance's age with its TTL while one leader is in charge."""

    number = "I59"
    title = (
        "While disks are slow, a lease expires and an instance is marked DOWN within the TTL, an "
        "election timeout and a few syncs of its last renewal or of the last leader change."
    )
    source = "this project: a slow leader disk once stopped all expiry"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._sync_ns = world.params.slow_sync_ns
        self._canon = canonical_history_of(world)
        self._instances = instances_of(world)
        self._term = 0
        self._elected_ns = 0
        self._checked_ns = 0
        self._renewed_ns: dict[int, int] = {}
        """When each lease was granted, or a leader last received or answered its renewal."""

    def started(self, p: Process) -> None:
        if not self._sync_ns:
            return
        core = p.core
        try_renew, renew = core.try_renew, core.renew

        def locally(lease_id: int) -> int:
            self._renewed((lease_id,))
            return try_renew(lease_id)

        def observed(lease_ids: Sequence[int], done: Callable[..., None], **wait: bool) -> bool:
            return renew(lease_ids, self._timed(lease_ids, done), **wait)

        core.try_renew = locally  # type: ignore[method-assign]
        core.renew = observed  # type: ignore[method-assign]

    def _renewed(self, lease_ids: Iterable[int]) -> None:
        self._renewed_ns.update(dict.fromkeys(lease_ids, self.world.now_ns))

    def _timed(self, lease_ids: Sequence[int], done: Callable[..., None]) -> Callable[..., None]:
        def responded(*response: Any) -> None:
            self._renewed(lease_ids)
            done(*response)

        self._renewed(lease_ids)
        return responded

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
        if self._sync_ns:
            self._instances.record_applied(p, entries, results)
            leases = self._canon.model.leases
            known = self._renewed_ns
            self._renewed_ns = {each: known.get(each, self.world.now_ns) for each in leases}

    def changed(self, p: Process) -> None:
        if p.raft.term > self._term or (p.raft.term == self._term and not self._elected_ns):
            self._term = p.raft.term
            self._elected_ns = self.world.now_ns if p.raft.role is Role.LEADER else 0

    def stepped(self, p: Process) -> None:
        now_ns = self.world.now_ns
        if not (self._sync_ns and self._elected_ns) or now_ns < self._checked_ns + _CHECK_NS:
            return
        if p.raft.role is not Role.LEADER or p.raft.term != self._term or self._canon.alarms:
            return
        self._checked_ns = now_ns
        owned = {each.lease: each for each in self._instances.now().values() if each.owned}
        for lease_id, ttl_s in self._canon.model.leases.items():
            instance = owned.get(lease_id)
            if instance is None:
                self._check(p, lease_id, ttl_s, _LEASE_SYNCS, "still exists")
            elif not (instance.silent or instance.stale):
                self._check(p, lease_id, instance.ttl_s, _INSTANCE_SYNCS, "keeps its instance up")

    def _check(self, leader: Process, lease_id: int, ttl_s: int, syncs: int, fault: str) -> None:
        now_ns = self.world.now_ns
        age_ns = now_ns - max(self._renewed_ns.get(lease_id, now_ns), self._elected_ns)
        syncs += sum(each > now_ns - age_ns for each in leader.disk.slow_reads_ns)
        limit_ns = ttl_s * _NS + self.world.election_ns + syncs * self._sync_ns + _SLACK_NS
        if age_ns > limit_ns:
            raise self.violated(
                f"lease {lease_id:x} {fault} {age_ns / _NS:.1f} s after its last renewal or the "
                f"election of term {self._term}, with a TTL of {ttl_s} s and syncs of "
                f"{self._sync_ns / _NS:.1f} s"
            )
