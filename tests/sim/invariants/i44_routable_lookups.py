"""I44 (Consul #3687, CoreDNS): lookups return the correct instances.

DNS and healthy-only lookups return instances that are routable at the response's revision. Other
lookups return all instances at that revision.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from tests.sim.checks.observer import Invariant
from tests.sim.tracking.instances import instances_of
from tests.sim.tracking.routability import routable
from tests.sim.workloads.registry_history import Shown

if TYPE_CHECKING:
    from kvstore.store.statemachine import ApplyResult
    from raft.types import Entry
    from tests.sim.process import Process
    from tests.sim.workloads.registry_history import Reading
    from tests.sim.world import World

__all__ = ("RoutableLookups",)


class RoutableLookups(Invariant):
    """Compares each response with the committed history at its revision."""

    number = "I44"
    title = (
        "DNS and healthy-only lookups return only instances that were routable at the response's "
        "revision."
    )
    source = "stale lookup results in Consul and CoreDNS"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._history = instances_of(world)

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
        self._history.record_applied(p, entries, results)

    def registry_read(self, p: Process, reading: Reading) -> None:
        if not self._history.complete:
            return
        instances = self._history.at(reading.service, reading.revision)
        if reading.how == "dns":
            addresses = {state.address for state in routable(instances).values()}
            wrong = sorted(set(reading.shown) - addresses)
            if wrong:
                raise self.violated(
                    f"DNS on {p.name} returned {wrong} for {reading.service} at revision "
                    f"{reading.revision}; the routable addresses are {sorted(addresses)}"
                )
            return
        expected = {
            name: Shown(state.revision, state.status)
            for name, state in (routable(instances) if reading.healthy else instances).items()
        }
        if reading.shown != expected:
            raise self.violated(
                f"{p.name} returned {reading.shown} for {reading.service} (healthy: "
                f"{reading.healthy}) at revision {reading.revision}; expected {expected}"
            )
