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

from kvstore.agent.importer.source import Seen
from kvstore.model.instances import (
    ROUTABLE,
    Instance,
    Reason,
    check,
    ports_in_order,
)
from kvstore.model.names import InstanceName, Invalid, check_instance_id, check_label
from kvstore.model.registration import after_register

__all__ = ("Change", "Here", "Plan", "is_copy", "plan", "plan_removal", "shown")

_MARK: Final = "imported_from"


class Here(NamedTuple):
    """A local instance and its revision."""

    instance: Instance
    revision: int


class Change(NamedTuple):
    """A write that is conditional on the instance's revision. Revision 0 means that it must not
    exist."""

    name: InstanceName
    revision: int
    after: Instance | None
    """The new instance, or None to remove it."""


@dataclass(slots=True)
class Plan:
    """The changes to apply, and the disposition of all other instances."""

    changes: list[Change] = field(default_factory=list)
    same: int = 0
    """Number of copies that are up to date."""
    moved: list[InstanceName] = field(default_factory=list)
    """Instances that are now registered directly."""
    left_out: dict[str, str] = field(default_factory=dict)
    """Instances that cannot be imported, with the reason for each."""
    doubtful: list[InstanceName] = field(default_factory=list)
    """Copies that are missing from the source but retained, because permissions may be hiding
    them."""


def is_copy(instance: Instance, origin: str = "") -> bool:
    """Returns whether an instance is an imported copy, from `origin` if that is set."""
    mark = instance.extra.get(_MARK)
    return mark == origin if origin else isinstance(mark, str)


def shown(name: InstanceName) -> str:
    """Returns an instance's display name."""
    return f"{name.service}/{name.id}"


def plan(
    seen: Seen,
    here: Mapping[InstanceName, Here],
    origin: str,
    now_ms: int,
    moved: Collection[InstanceName] = (),
    *,
    first: bool,
) -> Plan:
    """Returns the plan for one round.

    `moved` lists instances that have registered directly before. They are not imported again, even
    if they have since deregistered. `first` means that the source has never returned an instance,
    so an empty list may indicate a wrong token.
    """
    made = Plan(left_out=dict(seen.left_out))
    places = {
        _place(each.instance)
        for each in here.values()
        if not is_copy(each.instance) and each.instance.port
    }
    wanted = set()
    for instance in seen.instances:
        name = instance.name
        before = here.get(name)
        registered = before is not None and not is_copy(before.instance)
        if registered or name in moved or _place(instance) in places:
            made.moved.append(name)
            continue
        wanted.add(name)
        try:
            after = _copy(instance, before.instance if before else None, origin, now_ms)
        except Invalid as error:
            made.left_out[shown(name)] = str(error)
            continue
        if before and after is before.instance:
            made.same += 1
        else:
            made.changes.append(Change(name, before.revision if before else 0, after))
    gone = [
        name for name, each in here.items() if name not in wanted and is_copy(each.instance, origin)
    ]
    believed = seen.complete and (seen.instances or not first)
    for name in gone:
        if believed or name in made.moved:
            made.changes.append(Change(name, here[name].revision, None))
        else:
            made.doubtful.append(name)
    return made


def plan_removal(here: Mapping[InstanceName, Here], origin: str = "") -> Plan:
    """Returns a plan that removes all copies, or only those from `origin` if that is set."""
    copies = [(name, each) for name, each in here.items() if is_copy(each.instance, origin)]
    return Plan([Change(name, each.revision, None) for name, each in copies])


def _place(instance: Instance) -> tuple[str, str, str, int]:
    return instance.namespace, instance.service, instance.address, instance.port


def _copy(instance: Instance, before: Instance | None, origin: str, now_ms: int) -> Instance:
    """Returns the copy to store, or `before` if nothing changes. Raises Invalid."""
    check_label(instance.service, "service")
    check_instance_id(instance.id)
    wanted = instance._replace(
        ports=ports_in_order(instance.ports),
        ttl_s=0,
        grace_s=0,
        lease=0,
        extra={**instance.extra, _MARK: origin},
    )
    check(wanted, before)
    after = after_register(wanted, before, now_ms)
    if after is before:
        return after
    code = "registered"
    if before is not None:
        code = "updated"
        if (after.status in ROUTABLE) != (before.status in ROUTABLE):
            code = "recovered" if after.status in ROUTABLE else "check_failed"
    return after._replace(reason=Reason(code, f"imported from {origin}"))
