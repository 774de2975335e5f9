"""I26 (etcd 3.5's postmortem): a store reflects exactly the entries up to its applied index.

A crash never leaves the data inconsistent with the index. All keys and leases are compared with the
history at startup and after each snapshot install.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.sim.checks.observer import Invariant
from tests.sim.tracking.canonical_history import canonical_history_of
from tests.sim.tracking.store_reads import pairs_at

if TYPE_CHECKING:
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("StateMatchesAppliedIndex",)


class StateMatchesAppliedIndex(Invariant):
    """Compares a store with the canonical state at its applied index."""

    number = "I26"
    title = (
        "The store equals the result of applying entries 1…applied index; a crash never leaves "
        "data and index inconsistent."
    )
    source = "etcd 3.5 postmortem"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._canon = canonical_history_of(world)

    def started(self, p: Process) -> None:
        self._check(p, "restarted")

    def installed(self, p: Process, index: int, term: int) -> None:
        if p.machine.applied_index < index:
            raise self.violated(
                f"{p.name} installed a snapshot at {index}, but its applied index is "
                f"{p.machine.applied_index}"
            )
        self._check(p, "installed a snapshot")

    def _check(self, p: Process, action: str) -> None:
        canon, machine = self._canon, p.machine
        index = machine.applied_index
        revision = canon.revision_at(index)
        if revision is None:
            return
        if machine.revision != revision:
            raise self.violated(
                f"{p.name} {action} with entry {index} applied at revision {machine.revision}, but "
                f"other members have revision {revision}"
            )
        actual, expected = pairs_at(p, revision), canon.state_at(revision)
        if actual != expected:
            wrong = [
                key for key in sorted({*actual, *expected}) if actual.get(key) != expected.get(key)
            ]
            raise self.violated(
                f"{p.name} {action} with entry {index} applied, but {wrong[0]!r} is "
                f"{actual.get(wrong[0])} instead of {expected.get(wrong[0])}"
            )
        leases = canon.leases_at(index)
        if leases is not None and frozenset(machine.leases) != leases:
            raise self.violated(
                f"{p.name} {action} with entry {index} applied and leases "
                f"{sorted(machine.leases)}; expected {sorted(leases)}"
            )
