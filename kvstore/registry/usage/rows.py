"""Combines what keys, leases and members count into one row for each subject."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from kvstore.store.statemachine import AuthState, StateMachine
from kvstore.store.statemachine.quotas.table import (
    NO_LIMITS,
    Limits,
    Subject,
    SubjectKind,
    Usage,
    users_of,
)


class Activity(NamedTuple):
    """What one user does on one member."""

    watches: int
    requests_per_s: float
    delayed: int
    rejected: int


type MemberActivity = Mapping[str, Activity]
"""The activity on one member, by user."""


@dataclass(slots=True)
class UsageRow:
    """The usage of a subject, beside its limits."""

    subject: Subject
    limits: Limits
    stored: Usage = field(default_factory=Usage)
    leases: int = 0
    unused_leases: int = 0
    watches: int = 0
    requests_per_s: float = 0.0
    member_watches: int = 0
    member_requests_per_s: float = 0.0
    """The highest values on one member."""
    delayed: int = 0
    rejected: int = 0


class RowBuilder:
    """Builds rows from the current state of a member."""

    def __init__(
        self,
        machine: StateMachine,
        activity: Sequence[MemberActivity],
        counted: Mapping[bytes, Usage],
        unused_leases: Mapping[str, int],
    ) -> None:
        """`counted` is the usage of namespaces without a quota, and `unused_leases` is by owner."""
        self._machine = machine
        self._activity = activity
        self._counted = counted
        self._unused_leases = unused_leases
        self._unowned_leases = len(machine.leases) - sum(machine.lease_counts.values())
        self._writers = _writers_by_namespace(machine.auth)

    def users(self) -> list[Subject]:
        """Returns all users, and other names that own leases or are active, such as ACL tokens."""
        names = {*self._machine.auth.users, *self._machine.lease_counts}
        for activity in self._activity:
            names.update(name for name, each in activity.items() if any(each[:2]))
        if self._unowned_leases or not self._machine.auth.enabled:
            names.add("")
        return [Subject(SubjectKind.USER, name.encode()) for name in names]

    def row(self, subject: Subject) -> UsageRow:
        """Returns the row of any subject."""
        machine = self._machine
        row = UsageRow(subject, machine.quotas.limits.get(subject, NO_LIMITS))
        if subject.has_keys:
            row.stored = machine.usage.get(subject) or self._counted.get(subject.name) or row.stored
        if subject.kind == SubjectKind.NAMESPACE:
            self._add_users(row, self._writers.get(subject.name.decode(), ()))
        elif not subject.has_keys:
            self._add_users(row, users_of(machine.auth, subject))
        return row

    def _add_users(self, row: UsageRow, names: Collection[str]) -> None:
        counts = self._machine.lease_counts
        for name in names:
            row.leases += counts.get(name, 0) if name else self._unowned_leases
            row.unused_leases += self._unused_leases.get(name, 0)
        for by_user in self._activity:
            activities = [by_user[name] for name in names if name in by_user]
            watches = sum(each.watches for each in activities)
            requests_per_s = sum(each.requests_per_s for each in activities)
            row.watches += watches
            row.requests_per_s += requests_per_s
            row.member_watches = max(row.member_watches, watches)
            row.member_requests_per_s = max(row.member_requests_per_s, requests_per_s)
            row.delayed += sum(each.delayed for each in activities)
            row.rejected += sum(each.rejected for each in activities)


def _writers_by_namespace(auth: AuthState) -> dict[str, set[str]]:
    writers: dict[str, set[str]] = {}
    for role in auth.roles.values():
        for namespace, is_writable in role.namespaces:
            if is_writable:
                writers.setdefault(namespace, set()).update(auth.users_with_role(role.name))
    return writers
