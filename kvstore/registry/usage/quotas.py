"""Validates and proposes changes to quotas, and decides who may see a subject."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from kvstore.model.names import ValidationError, check_label
from kvstore.store.member.maintenance.team_upkeep import complete_count
from kvstore.store.statemachine import CommandKind, Principal, UserPermissions, prefix_end
from kvstore.store.statemachine.features import AUTH, TEAMS
from kvstore.store.statemachine.namespaces import DATA_ROOT, SERVICES_ROOT
from kvstore.store.statemachine.quotas.commands import LimitChanges, remove_payload, set_payload
from kvstore.store.statemachine.quotas.table import (
    NO_LIMITS,
    PREFIX_BYTES_MAX,
    UNLIMITED,
    Limits,
    Subject,
    SubjectKind,
)

if TYPE_CHECKING:
    from kvstore.store.member.member import Member

__all__ = (
    "LIMIT_NAMES",
    "NO_LIMITS",
    "UNLIMITED",
    "Limits",
    "Subject",
    "SubjectKind",
    "checked_subject",
    "may_see",
    "remove_quota",
    "set_quotas",
)

LIMIT_NAMES: Final = ("bytes", "keys", "instances", "leases", "watches", "rate")
"""The names that users know for the fields of `Limits`."""
_KEY_LIMITS: Final = LIMIT_NAMES[:3]
_COUNT_WAIT_S: Final = 2.0
"""How long a request counts the keys of its new quotas. The leader does the rest."""


def checked_subject(kind: int, name: bytes) -> Subject:
    """Returns a subject, or raises ValidationError."""
    if kind not in SubjectKind:
        raise ValidationError("a quota needs a prefix, a namespace, a user or a role")
    label = SubjectKind(kind).name.lower()
    if not 0 < len(name) <= PREFIX_BYTES_MAX:
        raise ValidationError(f"the {label} has {len(name)} bytes: use 1 to {PREFIX_BYTES_MAX}")
    if kind != SubjectKind.PREFIX and name.decode(errors="replace").encode() != name:
        raise ValidationError(f"the {label} {name!r} is not UTF-8")
    if kind == SubjectKind.NAMESPACE:
        check_label(name.decode(), "namespace")
    return Subject(kind, name)


async def set_quotas(
    member: Member, changes: Sequence[tuple[Subject, LimitChanges]], principal: Principal | None
) -> None:
    """Changes limits atomically. Raises ValidationError or EtcdError."""
    if not changes or len(dict(changes)) != len(changes):
        raise ValidationError("the request must have at least one quota, and one for each subject")
    for subject, values in changes:
        _check_limits(subject, values)
    # With AUTH, entries show which writes are the members' own, even while it is disabled.
    await member.maintenance.features.demand(TEAMS)
    await member.maintenance.features.demand(AUTH)
    await member.write_async(CommandKind.QUOTAS, set_payload(changes), principal)
    deadline = member.clock() + _COUNT_WAIT_S
    for subject, _ in changes:
        await complete_count(member, subject, deadline)


def _check_limits(subject: Subject, values: LimitChanges) -> None:
    given = {name: it for name, it in zip(LIMIT_NAMES, values, strict=True) if it is not None}
    if not given:
        raise ValidationError(f"the quota of {subject} has no limit: set at least one")
    for name, value in given.items():
        if (name in _KEY_LIMITS) != subject.has_keys:
            subjects = "a user or a role" if subject.has_keys else "a prefix or a namespace"
            raise ValidationError(f"cannot limit the {name} of {subject}: use {subjects}")
        if value < UNLIMITED:
            raise ValidationError(f"invalid limit on {name}: {value}; use -1 for no limit")


async def remove_quota(member: Member, subject: Subject, principal: Principal | None) -> bool:
    """Removes a quota. Returns False if the cluster has never had any."""
    if TEAMS not in member.machine.features:
        return False
    await member.write_async(CommandKind.QUOTAS, remove_payload(subject), principal)
    return True


def may_see(
    principal: Principal | None, permissions: UserPermissions | None, subject: Subject
) -> bool:
    """Returns whether a client may see the quota and the usage of a subject."""
    if permissions is None:
        return True
    if subject.kind == SubjectKind.USER:
        return principal is not None and subject.name == principal.user.encode()
    if subject.kind == SubjectKind.ROLE:
        return permissions.user is not None and subject.name.decode() in permissions.user.roles
    prefixes = [subject.name]
    if subject.kind == SubjectKind.NAMESPACE:
        prefixes = [root + subject.name + b"/" for root in (SERVICES_ROOT, DATA_ROOT)]
    return all(permissions.readable.covers(it, prefix_end(it) or b"\x00") for it in prefixes)
