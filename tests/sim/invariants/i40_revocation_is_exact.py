"""I40 (etcd): a revocation deletes exactly the keys attached at that moment, in one revision.

A key that was rewritten without the lease or with a different one survives. Attaching a key to an
unknown lease fails without effect. All nodes have the same leases.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from kvstore.store.statemachine.command import CommandKind
from raft.types import Entry
from tests.sim.checks.observer import Invariant
from tests.sim.invariants.i30_atomic_transactions import difference
from tests.sim.tracking.canonical_history import canonical_history_of

if TYPE_CHECKING:
    from kvstore.store.statemachine import ApplyResult
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("RevocationIsExact",)

_KINDS = frozenset((CommandKind.LEASE_GRANT, CommandKind.LEASE_REVOKE, CommandKind.LEASE_EXPIRE))


class RevocationIsExact(Invariant):
    """Compares first applications with the model, and checks the lease set on every process."""

    number = "I40"
    title = (
        "Revocation deletes exactly the keys attached at that moment, in one revision, on all "
        "nodes; a key re-put without the lease, or with another, survives; attaching to an "
        "unknown lease fails and changes nothing."
    )
    source = "etcd"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._canon = canonical_history_of(world)

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
        touched = False
        for item in self._canon.read(p, entries, results):
            if item.canon.kind not in _KINDS:
                continue
            touched = True
            if item.first:
                mismatch = difference(item)
                if mismatch is not None:
                    raise self.violated(f"{p.name}: lease entry {item.entry.index}: {mismatch}")
        if touched:
            self._check_leases(p, entries[-1].index)

    def _check_leases(self, p: Process, index: int) -> None:
        expected = self._canon.leases_at(index)
        if expected is not None and frozenset(p.machine.leases) != expected:
            raise self.violated(
                f"{p.name} has leases {sorted(p.machine.leases)} after entry {index}; expected "
                f"{sorted(expected)}"
            )
