"""Computes the changes that make this registry match a source registry. Performs no I/O.

A copy is an instance without heartbeats that is marked with its origin (`imported_from`). Only
copies are ever changed or removed. An application that registers directly under its copy's ID
replaces the copy permanently, because its instance lacks the mark. One that uses another ID is
recognized by its address and port, and its copy is removed.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from kvstore.agent.importer.source import SourceSnapshot
from kvstore.model.instances import (
    ROUTABLE,
    Instance,
    Reason,
    check,
    ports_in_order,
)
from kvstore.model.names import InstanceName, ValidationError, check_instance_id, check_label
from kvstore.model.registration import after_register

_MARK: Final = "imported_from"


class LocalInstance(NamedTuple):
    """A local instance and its revision."""

    instance: Instance
    revision: int


class InstanceChange(NamedTuple):
    """A write that is conditional on the instance's revision. Revision 0 means that it must not
    exist."""

    name: InstanceName
    revision: int
    after: Instance | None
    """The new instance, or None to remove it."""


@dataclass(slots=True)
class ImportPlan:
    """The changes to apply, and the disposition of all other instances."""

    changes: list[InstanceChange] = field(default_factory=list)
    unchanged: int = 0
    """Number of copies that are up to date."""
    moved: list[InstanceName] = field(default_factory=list)
    """Instances that are now registered directly."""
    skipped: dict[str, str] = field(default_factory=dict)
    """Instances that cannot be imported, with the reason for each."""
    retained: list[InstanceName] = field(default_factory=list)
    """Copies that are missing from the source but retained, because permissions may be hiding
    them."""


def is_copy(instance: Instance, origin: str = "") -> bool:
    """Returns whether an instance is an imported copy, from `origin` if that is set."""
    mark = instance.extra.get(_MARK)
    return mark == origin if origin else isinstance(mark, str)


def display_name(name: InstanceName) -> str:
    """Returns an instance's display name."""
    return f"{name.service}/{name.id}"


def plan(
    snapshot: SourceSnapshot,
    local: Mapping[InstanceName, LocalInstance],
    origin: str,
    now_ms: int,
    moved: Collection[InstanceName] = (),
    *,
    first: bool,
) -> ImportPlan:
    """Returns the plan for one round.

    `moved` lists instances that have registered directly before. They are not imported again, even
    if they have since deregistered. `first` means that the source has never returned an instance,
    so an empty list may indicate a wrong token.
    """
    result = ImportPlan(skipped=dict(snapshot.skipped))
    direct_endpoints = {
        _endpoint(each.instance)
        for each in local.values()
        if not is_copy(each.instance) and each.instance.port
    }
    desired = set()
    for instance in snapshot.instances:
        name = instance.name
        before = local.get(name)
        registered = before is not None and not is_copy(before.instance)
        # A routable copy stays, because the new agent may not have registered its service yet.
        switched = name in snapshot.switched and (before is None or instance.status not in ROUTABLE)
        if registered or switched or name in moved or _endpoint(instance) in direct_endpoints:
            result.moved.append(name)
            continue
        desired.add(name)
        try:
            after = _copy(instance, before.instance if before else None, origin, now_ms)
        except ValidationError as error:
            result.skipped[display_name(name)] = str(error)
            continue
        if before and after is before.instance:
            result.unchanged += 1
        else:
            result.changes.append(InstanceChange(name, before.revision if before else 0, after))
    missing = [
        name
        for name, each in local.items()
        if name not in desired and is_copy(each.instance, origin)
    ]
    is_authoritative = snapshot.complete and (snapshot.instances or snapshot.skipped or not first)
    for name in missing:
        if is_authoritative or name in result.moved:
            result.changes.append(InstanceChange(name, local[name].revision, None))
        else:
            result.retained.append(name)
    return result


def plan_removal(local: Mapping[InstanceName, LocalInstance], origin: str = "") -> ImportPlan:
    """Returns a plan that removes all copies, or only those from `origin` if that is set."""
    copies = [(name, each) for name, each in local.items() if is_copy(each.instance, origin)]
    return ImportPlan([InstanceChange(name, each.revision, None) for name, each in copies])


def _endpoint(instance: Instance) -> tuple[str, str, str, int]:
    return instance.namespace, instance.service, instance.address, instance.port


def _copy(instance: Instance, before: Instance | None, origin: str, now_ms: int) -> Instance:
    """Returns the copy to store, or `before` if nothing changes. Raises ValidationError."""
    check_label(instance.service, "service")
    check_instance_id(instance.id)
    desired = instance._replace(
        ports=ports_in_order(instance.ports),
        ttl_s=0,
        grace_s=0,
        lease=0,
        extra={**instance.extra, _MARK: origin},
    )
    check(desired, before)
    after = after_register(desired, before, now_ms)
    if after is before:
        return after
    code = "registered"
    if before is not None:
        code = "updated"
        if (after.status in ROUTABLE) != (before.status in ROUTABLE):
            code = "recovered" if after.status in ROUTABLE else "check_failed"
    return after._replace(reason=Reason(code, f"imported from {origin}"))
