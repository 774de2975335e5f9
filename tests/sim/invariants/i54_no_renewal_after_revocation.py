"""I54 (linearizability): renewing an expired or revoked lease never succeeds.

A leader renews leases locally for a short time after a quorum has confirmed its leadership. If
another member could be elected within that time, a client could renew a lease that it knows to be
revoked.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from tests.sim.checks.observer import Invariant

if TYPE_CHECKING:
    from kvstore.errors import EtcdError
    from kvstore.store.member.callbacks import Done
    from kvstore.store.statemachine import ApplyResult
    from raft.types import Entry
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("NoRenewalAfterRevocation",)


class NoRenewalAfterRevocation(Invariant):
    """Compares the time of each lease's removal with the arrival of its renewals at the leader."""

    number = "I54"
    title = "A renewal that starts after its lease was revoked or expired does not succeed."
    source = "linearizability"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._applied = 0
        """The highest index that any process has applied."""
        self._leases: frozenset[int] = frozenset()
        self._removed_ns: dict[int, int] = {}
        """The true time at which each lease's removal was first applied."""
        self._failure = ""

    def started(self, p: Process) -> None:
        core = p.core
        renew = core.renew
        original_renew = core.try_renew

        def renew_locally(lease_id: int) -> int:
            ttl_s = original_renew(lease_id)
            self._check(p, self.world.now_ns, (lease_id,), (ttl_s,))
            return ttl_s

        def observed(lease_ids: Sequence[int], done: Done[list[int]], **wait: bool) -> bool:
            received_ns = self.world.now_ns

            def responded(ttls_s: list[int] | None, error: EtcdError | None) -> None:
                self._check(p, received_ns, lease_ids, ttls_s or ())
                done(ttls_s, error)

            return renew(lease_ids, responded, **wait)

        core.try_renew = renew_locally  # type: ignore[method-assign]
        core.renew = observed  # type: ignore[method-assign]

    def _check(
        self, p: Process, received_ns: int, lease_ids: Sequence[int], ttls_s: Sequence[int]
    ) -> None:
        for lease_id, ttl_s in zip(lease_ids, ttls_s, strict=False):
            removed_ns = self._removed_ns.get(lease_id)
            if ttl_s > 0 and removed_ns is not None and removed_ns < received_ns:
                self._failure = (
                    f"{p.name} renewed lease {lease_id:x} for a request received at {received_ns} "
                    f"ns, but it was removed at {removed_ns} ns"
                )

    def stepped(self, p: Process) -> None:
        if self._failure:
            raise self.violated(self._failure)

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
        if entries[-1].index <= self._applied:
            return
        self._applied = entries[-1].index
        leases = frozenset(p.machine.leases)
        for lease_id in self._leases - leases:
            self._removed_ns[lease_id] = self.world.now_ns
        for lease_id in leases - self._leases:
            self._removed_ns.pop(lease_id, None)
        self._leases = leases
