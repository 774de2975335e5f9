"""Combines what keys, leases and members count into one row for each subject."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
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


type _Roles = tuple[str, ...]
"""Stands for all users that have exactly these roles."""


@dataclass(frozen=True, slots=True)
class _Counts[K]:
    """The leases of each user or group of users, and its activity on each member."""

    leases: Mapping[K, int]
    unused_leases: Mapping[K, int]
    activity: Sequence[Mapping[K, Activity]]

    def add_to(self, row: UsageRow, keys: Collection[K]) -> None:
        """Adds the counts of some users or groups to a row."""
        for key in keys:
            row.leases += self.leases.get(key, 0)
            row.unused_leases += self.unused_leases.get(key, 0)
        for by_key in self.activity:
            if activities := [by_key[key] for key in keys if key in by_key]:
                total = _total(activities)
                row.watches += total.watches
                row.requests_per_s += total.requests_per_s
                row.member_watches = max(row.member_watches, total.watches)
                row.member_requests_per_s = max(row.member_requests_per_s, total.requests_per_s)
                row.delayed += total.delayed
                row.rejected += total.rejected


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
        self._unowned_leases = len(machine.leases) - sum(machine.lease_counts.values())
        leases = {**machine.lease_counts, "": self._unowned_leases}
        self._by_user = _Counts(leases, unused_leases, activity)
        self._by_roles = _by_roles(machine.auth, self._by_user)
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
            self._by_roles.add_to(row, self._writers.get(subject.name.decode(), ()))
        elif not subject.has_keys:
            self._by_user.add_to(row, users_of(machine.auth, subject))
        return row


def _total(activities: Sequence[Activity]) -> Activity:
    return Activity._make(map(sum, zip(*activities, strict=True)))


def _by_roles(auth: AuthState, counts: _Counts[str]) -> _Counts[_Roles]:
    """Adds up the users with the same roles once, instead of for each of their namespaces."""
    return _Counts(
        _merged(auth, counts.leases, sum),
        _merged(auth, counts.unused_leases, sum),
        [_merged(auth, each, _total) for each in counts.activity],
    )


def _merged[T](
    auth: AuthState, by_user: Mapping[str, T], total: Callable[[list[T]], T]
) -> dict[_Roles, T]:
    groups: dict[_Roles, list[T]] = {}
    for name, value in by_user.items():
        if (user := auth.users.get(name)) is not None:
            groups.setdefault(user.roles, []).append(value)
    return {roles: total(values) for roles, values in groups.items()}


def _writers_by_namespace(auth: AuthState) -> dict[str, set[_Roles]]:
    writers: dict[str, set[_Roles]] = {}
    for role in auth.roles.values():
        groups = {auth.users[name].roles for name in auth.users_with_role(role.name)}
        for namespace, is_writable in role.namespaces:
            if is_writable:
                writers.setdefault(namespace, set()).update(groups)
    return writers
