"""A resolver's cached view of a service, and how updates change it. Does no I/O."""

from __future__ import annotations

from dataclasses import dataclass, replace

from kvstore.client.registry.results import Update
from kvstore.client.registry.values import (
    Health,
    Instance,
    InstanceName,
    Selection,
    SelfPreservationState,
    Status,
)
from kvstore.model.routability import routable

__all__ = ("EMPTY", "Change", "View", "apply_update")


@dataclass(frozen=True, slots=True)
class View:
    """An immutable snapshot of a service's instances."""

    instances: tuple[Instance, ...] = ()
    """All matching instances: those in the preferred zone first, then by ID."""
    candidates: tuple[Instance, ...] = ()
    """The instances that are eligible for requests."""
    revision: int = 0
    """The revision of the snapshot, or 0 before the first update."""
    stale: bool = True
    """Whether the view may be outdated, because the cluster is unreachable or has no leader."""
    guard: SelfPreservationState | None = None

    @property
    def ready(self) -> bool:
        """Whether at least one update has been received."""
        return self.revision > 0

    def as_stale(self) -> View:
        """Returns a copy that is marked as stale."""
        return replace(self, stale=True)


EMPTY = View()


@dataclass(frozen=True, slots=True)
class Change:
    """The new view of a service, and how it differs from the previous one."""

    view: View
    joined: tuple[Instance, ...] = ()
    changed: tuple[Instance, ...] = ()
    left: tuple[Instance, ...] = ()
    """The removed instances, in their last known state."""

    def __bool__(self) -> bool:
        return bool(self.joined or self.changed or self.left)


def apply_update(view: View, update: Update, selection: Selection) -> Change:
    """Applies an update to a view and returns the change."""
    before = {each.name: each for each in view.instances}
    after = {each.name: each for each in update.snapshot} if update.is_snapshot else dict(before)
    left: dict[InstanceName, Instance] = {}
    for event in update.events:
        name = event.instance.name
        if event.left:
            after.pop(name, None)
            left[name] = event.instance
        else:
            after[name] = event.instance
    new = View(
        revision=update.revision,
        stale=update.header.no_leader,
        # Progress notifications do not carry the self-preservation state.
        guard=view.guard if update.is_progress else update.guard,
    )
    if after == before:
        # Reuse the tuples, because balancers cache data by their identity.
        return Change(replace(new, instances=view.instances, candidates=view.candidates))
    instances = tuple(
        sorted(after.values(), key=lambda i: (i.zone != selection.prefer_zone, i.name))
    )
    new = replace(new, instances=instances, candidates=_candidates(instances, selection))
    return Change(
        new,
        joined=tuple(each for name, each in after.items() if name not in before),
        changed=tuple(each for name, each in after.items() if before.get(name, each) != each),
        left=tuple(left.get(name, each) for name, each in before.items() if name not in after),
    )


def _candidates(instances: tuple[Instance, ...], selection: Selection) -> tuple[Instance, ...]:
    eligible = tuple(
        each
        for each in instances
        if each.routable or (selection.unknown_is_healthy and each.status is Status.UNKNOWN)
    )
    if eligible or selection.health is not Health.HEALTHY_OR_ELSE_ALL:
        # Older members, and selections of all instances, also return those on standby.
        return eligible if selection.include_standby else tuple(routable(eligible))
    return instances
