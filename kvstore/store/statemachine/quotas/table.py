"""The quotas of a cluster, and which of them apply to a key or a user."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping
from enum import IntEnum
from typing import Final, NamedTuple

from kvstore.store.statemachine.auth.state import AuthState
from kvstore.store.statemachine.namespaces import SERVICES_ROOT, locate

UNLIMITED: Final = -1
QUOTAS_MAX: Final = 10_000
PREFIX_BYTES_MAX: Final = 1_024


class SubjectKind(IntEnum):
    """What a quota applies to. The values are persisted."""

    PREFIX = 1
    NAMESPACE = 2
    USER = 3
    ROLE = 4
    """All users of the role together."""


class Subject(NamedTuple):
    """A prefix, namespace, user or role."""

    kind: int
    name: bytes

    @property
    def has_keys(self) -> bool:
        """Whether it is a set of keys instead of a set of users."""
        return self.kind in (SubjectKind.PREFIX, SubjectKind.NAMESPACE)

    def __str__(self) -> str:
        name = self.name.decode(errors="backslashreplace")
        return f"{SubjectKind(self.kind).name.lower()} {name!r}"


class Limits(NamedTuple):
    """The limits of a subject. Keys have only the first three, and users only the others."""

    size_bytes: int = UNLIMITED
    """The total length of the live keys and their values. The history does not count."""
    keys: int = UNLIMITED
    instances: int = UNLIMITED
    leases: int = UNLIMITED
    watches: int = UNLIMITED
    requests_per_s: int = UNLIMITED
    """Watches and requests are not replicated, so these two apply on each member."""


NO_LIMITS: Final = Limits()


class Usage:
    """What a set of keys stores, or a change to that."""

    __slots__ = ("counted_to", "instances", "keys", "size_bytes")

    def __init__(
        self,
        size_bytes: int = 0,
        keys: int = 0,
        instances: int = 0,
        counted_to: bytes | None = None,
    ) -> None:
        self.size_bytes = size_bytes
        self.keys = keys
        self.instances = instances
        self.counted_to = counted_to
        """The last key that is included, while the keys of a new quota are being counted."""

    def copy(self) -> Usage:
        return Usage(self.size_bytes, self.keys, self.instances, self.counted_to)

    def includes(self, key: bytes) -> bool:
        """Returns whether a key of the subject has been counted."""
        return self.counted_to is None or key <= self.counted_to

    def change(self, key: bytes, old_bytes: int, new_bytes: int) -> None:
        """Records the change of a key's size, which is 0 if the key does not exist."""
        self.size_bytes += new_bytes - old_bytes
        created = (new_bytes > 0) - (old_bytes > 0)
        if created:
            self.keys += created
            if key.startswith(SERVICES_ROOT):
                self.instances += created


class QuotaTable:
    """The limits of all subjects. It is immutable."""

    def __init__(self, limits: Mapping[Subject, Limits]) -> None:
        self.limits = limits
        self.limits_keys = any(subject.has_keys for subject in limits)
        """Whether any prefix or namespace has a quota."""
        self.limits_leases = any(each.leases != UNLIMITED for each in limits.values())
        self._namespaces = {it.name: it for it in limits if it.kind == SubjectKind.NAMESPACE}
        prefixes = sorted(it for it in limits if it.kind == SubjectKind.PREFIX)
        self._prefixes = [each.name for each in prefixes]
        self._enclosing: list[list[Subject]] = []
        """For each prefix, its own subject and those of the prefixes that it starts with."""
        chain: list[Subject] = []
        for subject in prefixes:
            chain = [subject, *(each for each in chain if subject.name.startswith(each.name))]
            self._enclosing.append(chain)

    def subjects_of_key(self, key: bytes) -> list[Subject]:
        """Returns the prefixes and the namespace with a quota that a key belongs to."""
        subjects: list[Subject] = []
        position = bisect_right(self._prefixes, key)
        if position:
            # Every prefix of the key is also a prefix of the last one that sorts before it.
            subjects = [it for it in self._enclosing[position - 1] if key.startswith(it.name)]
        if self._namespaces:
            subject = self._namespaces.get(locate(key)[1])
            if subject is not None:
                subjects.append(subject)
        return subjects

    def subjects_of_user(self, auth: AuthState, name: str) -> list[Subject]:
        """Returns those of a user and its roles that have a quota."""
        user = auth.users.get(name)
        candidates = [Subject(SubjectKind.USER, name.encode())]
        if user is not None:
            candidates += [Subject(SubjectKind.ROLE, role.encode()) for role in user.roles]
        return [each for each in candidates if each in self.limits]


def users_of(auth: AuthState, subject: Subject) -> list[str]:
    """Returns the users that share the quota of a user or a role."""
    name = subject.name.decode()
    return [name] if subject.kind == SubjectKind.USER else auth.users_with_role(name)


NO_QUOTAS: Final = QuotaTable({})
