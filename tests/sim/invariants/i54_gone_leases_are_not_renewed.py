"""I54 (linearizability): renewing an expired or revoked lease never succeeds.

A leader renews leases locally for a short time after a quorum has confirmed its leadership. If
another member could be elected within that time, a client could renew a lease that it knows to be
revoked.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from tests.sim.observer import Invariant

if TYPE_CHECKING:
    from kvstore.errors import EtcdError
    from kvstore.store.machine import Result
    from kvstore.store.node.callbacks import Done
    from raft.types import Entry
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("GoneLeasesAreNotRenewed",)


class GoneLeasesAreNotRenewed(Invariant):
    """Compares the time of each lease's removal with the arrival of its renewals at the leader."""

    number = "I54"
    title = "A renewal that starts after its lease was revoked or expired does not succeed."
    source = "linearizability"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._applied = 0
        """The highest index that any process has applied."""
        self._leases: frozenset[int] = frozenset()
        self._gone: dict[int, int] = {}
        """The true time at which each lease's removal was first applied."""
        self._wrong = ""

    def started(self, p: Process) -> None:
        core = p.core
        renew_lease, renew_many = core.renew_lease, core.renew_many
        renew_at_once = core.renew_at_once

        def at_once(lease_id: int) -> int:
            ttl_s = renew_at_once(lease_id)
            self._look_at(p, self.world.now_ns, (lease_id,), (ttl_s,))
            return ttl_s

        def one(lease_id: int, done: Done[int]) -> bool:
            asked = self.world.now_ns

            def answered(ttl_s: int | None, error: EtcdError | None) -> None:
                self._look_at(p, asked, (lease_id,), (ttl_s or 0,))
                done(ttl_s, error)

            return renew_lease(lease_id, answered)

        def many(lease_ids: Sequence[int], done: Done[list[int]]) -> bool:
            asked = self.world.now_ns

            def answered(ttls_s: list[int] | None, error: EtcdError | None) -> None:
                self._look_at(p, asked, lease_ids, ttls_s or ())
                done(ttls_s, error)

            return renew_many(lease_ids, answered)

        core.renew_at_once = at_once  # type: ignore[method-assign]
        core.renew_lease = one  # type: ignore[method-assign]
        core.renew_many = many  # type: ignore[method-assign]

    def _look_at(
        self, p: Process, asked: int, lease_ids: Sequence[int], ttls_s: Sequence[int]
    ) -> None:
        for lease_id, ttl_s in zip(lease_ids, ttls_s, strict=False):
            gone = self._gone.get(lease_id)
            if ttl_s and gone is not None and gone < asked:
                self._wrong = (
                    f"{p.name} renewed lease {lease_id:x} for a request received at {asked} ns, "
                    f"but it was removed at {gone} ns"
                )

    def stepped(self, p: Process) -> None:
        if self._wrong:
            raise self.violated(self._wrong)

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[Result]) -> None:
        if entries[-1].index <= self._applied:
            return
        self._applied = entries[-1].index
        leases = frozenset(p.machine.leases)
        for lease_id in self._leases - leases:
            self._gone[lease_id] = self.world.now_ns
        for lease_id in leases - self._leases:
            self._gone.pop(lease_id, None)
        self._leases = leases
