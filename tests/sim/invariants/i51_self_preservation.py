"""I51 (Eureka's self-preservation): protected instances do not expire.

While self-preservation holds a service, no instance that was not already DOWN is removed, and none
is marked DOWN unless the others can replace it. Self-preservation never brings back an instance
that is DOWN. Only instances with registry-granted leases are ever marked stale, marked DOWN or
removed by expiry.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from tests.sim.checks.observer import Invariant
from tests.sim.tracking.instances import InstanceChange, instances_of

if TYPE_CHECKING:
    from kvstore.store.statemachine import ApplyResult
    from raft.types import Entry
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("SelfPreservationHolds",)

_HOLDS = "holding"
_EXPIRY_REASONS = ("stale", "missed_heartbeat", "confirmed", "expired")


class SelfPreservationHolds(Invariant):
    """Checks each instance change against the preceding self-preservation state."""

    number = "I51"
    title = (
        "While self-preservation is active, held instances are neither removed nor marked DOWN; "
        "it never applies to leases that the registry did not grant."
    )
    source = "Eureka's self-preservation, spring-cloud-netflix #2115 and similar"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._history = instances_of(world)
        self._seen = 0

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
        steps = self._history.record_applied(p, entries, results)
        new_changes, self._seen = steps[self._seen :], len(steps)
        for step in new_changes:
            self._check(step)

    def _check(self, step: InstanceChange) -> None:
        before, after = step.before, step.after
        if before is None or not step.by_registry:
            return
        code = step.reason.partition(":")[0]
        if code not in _EXPIRY_REASONS:
            return
        if not before.owned:
            raise self.violated(
                f"{step.name} uses client lease {before.lease}, but the expiry manager wrote "
                f"{step.reason} at revision {step.revision}"
            )
        if before.silent and after is not None and not after.silent:
            raise self.violated(
                f"{step.name} was DOWN, but the expiry manager brought it back without a "
                f"heartbeat at revision {step.revision}: {step.reason}"
            )
        # Self-preservation does not protect instances that were already DOWN.
        expires = not before.silent and (after is None or after.silent)
        state = self._history.self_preservation_at(step.service, step.revision - 1)
        if (
            expires
            and state == _HOLDS
            and self._history.self_preservation_at(step.service, step.revision) == _HOLDS
            and (after is None or not self._was_replaceable(step))
        ):
            raise self.violated(
                f"self-preservation is active for {step.service}, but at revision {step.revision} "
                f"the expiry manager changed {step.name}: {step.reason}"
            )

    def _was_replaceable(self, step: InstanceChange) -> bool:
        """Returns whether the live instances had half of the weight without this one, at some
        revision of the hold."""
        for revision in range(step.revision - 1, 0, -1):
            states = self._history.at(step.service, revision)
            is_held = self._history.self_preservation_at(step.service, revision) == _HOLDS
            if step.name not in states or not is_held:
                return False
            healthy = [(name, each) for name, each in states.items() if each.routable]
            weights = [each.weight for _, each in healthy]
            if not any(weights):
                weights = [1] * len(healthy)
            live = sum(
                weight
                for weight, (name, each) in zip(weights, healthy, strict=True)
                if not each.stale and name != step.name
            )
            if live and 2 * live >= sum(weights):
                return True
        return False
