"""Decides what must change here, so that this registry shows what another one shows. Pure.

A copy is an instance without heartbeats that says where it comes from (`imported_from`). Only
copies are changed and removed. If a program registers here by itself under the id of its copy, it
takes that place for good, because its instance has no such mark. If it registers under another id,
it is recognized by its address and port, and its copy is removed.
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
    """An instance as it is here."""

    instance: Instance
    revision: int


class Change(NamedTuple):
    """A change to make if the instance is still at this revision. 0 means: if
    there is no instance."""

    name: InstanceName
    revision: int
    after: Instance | None
    """The new instance. None means that it is removed."""


@dataclass(slots=True)
class Plan:
    """The changes, and what happens to all other instances."""

    changes: list[Change] = field(default_factory=list)
    same: int = 0
    """How many copies are already as they should be."""
    moved: list[InstanceName] = field(default_factory=list)
    """Instances whose programs have registered here."""
    left_out: dict[str, str] = field(default_factory=dict)
    """Instances that cannot be registered here, each with the reason."""
    doubtful: list[InstanceName] = field(default_factory=list)
    """Copies that stay although the other registry does not show them. Perhaps
    we may not see them."""


def is_copy(instance: Instance, origin: str = "") -> bool:
    """Whether an instance is a copy. If there is an `origin`, it must come from there."""
    mark = instance.extra.get(_MARK)
    return mark == origin if origin else isinstance(mark, str)


def shown(name: InstanceName) -> str:
    """The name of an instance for use in a sentence."""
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
    """Makes the plan.

    `moved` has instances that have registered here before. They are no longer copied, even if they
    are gone again. `first` says that no instance was seen there yet, so that an empty list may
    mean a wrong token.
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
    """Removes all copies. If there is an `origin`, only those from there."""
    copies = [(name, each) for name, each in here.items() if is_copy(each.instance, origin)]
    return Plan([Change(name, each.revision, None) for name, each in copies])


def _place(instance: Instance) -> tuple[str, str, str, int]:
    return instance.namespace, instance.service, instance.address, instance.port


def _copy(instance: Instance, before: Instance | None, origin: str, now_ms: int) -> Instance:
    """The instance as it must be stored, or `before` if nothing changes. Raises Invalid."""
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
    return after._replace(reason=Reason(code, f"as {origin} shows it"))
