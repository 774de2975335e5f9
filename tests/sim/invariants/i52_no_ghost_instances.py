"""I52 (ghost instances in Nacos and Eureka): only a registration recreates a removed instance.

Each creation of an instance requires a registration request in flight at that time. Heartbeats,
status reports, drains and health checks never create one.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from tests.linear.history import Outcome
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.instances import instances_of

if TYPE_CHECKING:
    from kvstore.store.statemachine import ApplyResult
    from raft.types import Entry
    from tests.sim.process import Process
    from tests.sim.workloads.registry_history import RegistryCall
    from tests.sim.world import World

__all__ = ("NoGhostInstances",)


class NoGhostInstances(Invariant):
    """Tracks the registration requests that may still take effect."""

    number = "I52"
    title = "A deregistered or expired instance does not come back without a new registration."
    source = "ghost instances in Eureka's replication and in Nacos"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._history = instances_of(world)
        self._seen = 0
        self._open: dict[str, int] = {}
        """The number of pending or indeterminate registrations per instance."""

    def registry_invoked(self, call: RegistryCall) -> None:
        if call.kind == "register":
            self._open[call.name] = self._open.get(call.name, 0) + 1

    def registry_completed(self, call: RegistryCall) -> None:
        if call.kind == "register" and call.outcome is not Outcome.UNKNOWN:
            self._open[call.name] -= 1

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
        steps = self._history.record_applied(p, entries, results)
        new_changes, self._seen = steps[self._seen :], len(steps)
        for step in new_changes:
            created = step.before is None and step.after is not None
            if created and step.by_registry and not self._open.get(step.name):
                raise self.violated(
                    f"{step.name} was created at revision {step.revision} ({step.reason}) without "
                    "a pending registration"
                )
