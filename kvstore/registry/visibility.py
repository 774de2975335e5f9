"""Decides which services a list or a watch shows to a user who may read only some of them.

A user who may read none of the requested services gets an error, because clients take an empty list
as the truth.
"""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import dataclass
from operator import itemgetter
from typing import TYPE_CHECKING

from kvstore.model.names import SERVICES_PREFIX, ServiceName, service_prefix

if TYPE_CHECKING:
    from kvstore.store.member.users import AuthState, UserPermissions


@dataclass(frozen=True, slots=True)
class ServiceFilter:
    """The services that a user may read. Users with equal filters share feeds and responses."""

    ranges: tuple[tuple[bytes, bytes], ...]
    """The sorted and disjoint ranges of readable keys."""

    def includes(self, service: ServiceName) -> bool:
        """Returns whether all instances of a service are readable."""
        prefix = service_prefix(service)
        position = bisect_right(self.ranges, prefix, key=itemgetter(0)) - 1
        return position >= 0 and _end_of(prefix) <= self.ranges[position][1]


def service_filter(
    permissions: UserPermissions | None, namespace: str = "", prefix: str = ""
) -> ServiceFilter | None:
    """Returns the filter for the services in one namespace whose names have a prefix, or for all
    services if `namespace` is empty. It is None if all of them are readable.

    Raises EtcdError if none of them is readable.
    """
    if permissions is None:
        return None
    start = SERVICES_PREFIX + f"{namespace}/{prefix}".encode() if namespace else SERVICES_PREFIX
    end = _end_of(start)
    ranges = _service_ranges(permissions, start, end)
    if ranges and ranges != ((start, end),):
        return ServiceFilter(ranges)
    permissions.read(start, end)
    return None


def may_read_any_service(permissions: UserPermissions, namespace: str) -> bool:
    """Returns whether the permissions cover a service of a namespace, even if it has no
    instances."""
    start = SERVICES_PREFIX + f"{namespace}/".encode()
    end = _end_of(start)
    return permissions.readable.covers(start, end) or bool(_service_ranges(permissions, start, end))


def _service_ranges(
    permissions: UserPermissions, start: bytes, end: bytes
) -> tuple[tuple[bytes, bytes], ...]:
    """Returns the readable parts of a range that can hold a whole service."""
    parts = [(first, stop or end) for first, stop in permissions.readable.within(start, end)]
    return tuple(each for each in parts if _can_hold_service(*each))


def _can_hold_service(start: bytes, end: bytes) -> bool:
    """Returns False for a single key, and for a part of one service's instances."""
    match start.removeprefix(SERVICES_PREFIX).split(b"/", 2):
        case [_, _, b""]:
            return end >= _end_of(start)
        case [_, _, instance_id]:
            return end > _end_of(start.removesuffix(instance_id))
    return end != start + b"\0"


def _end_of(prefix: bytes) -> bytes:
    """Returns the first key after all keys with a prefix, which must be valid UTF-8."""
    return prefix[:-1] + bytes((prefix[-1] + 1,))


class GrantHistory:
    """Remembers the store revision at which permissions last changed.

    A client that resumes a watch from before that change may have seen other services than it sees
    now, so the missed events would not bring it up to date.
    """

    def __init__(self, auth: AuthState, revision: int) -> None:
        """Earlier changes are unknown, so one is assumed at `revision` if there are users."""
        self._auth = auth
        self._changed_at = revision if auth.users else 0

    def record(self, auth: AuthState, revision: int) -> bool:
        """Takes each new state. Returns whether the permissions of a user may have changed."""
        before, self._auth = self._auth, auth
        has_changed = auth.enabled != before.enabled or (
            auth.enabled and _have_grants_changed(before, auth)
        )
        if has_changed:
            self._changed_at = revision
        return has_changed

    def has_changed_since(self, revision: int) -> bool:
        """Returns whether permissions may have changed after a client saw a revision. Such changes
        have no revision of their own."""
        return 0 < revision <= self._changed_at


def _have_grants_changed(before: AuthState, after: AuthState) -> bool:
    if after.roles != before.roles:
        return True
    return after.users is not before.users and any(
        user.roles != before.users[name].roles
        for name, user in after.users.items()
        if name in before.users
    )
