"""A user's permissions: the key ranges that the user may read and write.

They are the union of the permissions of all the user's roles. Overlapping and adjacent ranges are
merged, so one binary search determines whether they cover a request.

A range is a key and a range end, as in etcd's requests. An empty end means a single key, and an end
of one zero byte means all keys from that key onward.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from typing import Final

from kvstore.errors import (
    AUTH_OLD_REVISION,
    INVALID_AUTH_TOKEN,
    PERMISSION_DENIED,
    USER_EMPTY,
    USER_NOT_FOUND,
    EtcdError,
)
from kvstore.store.statemachine.auth.acl import RuleSet
from kvstore.store.statemachine.auth.denials import (
    Grantee,
    denied_administration,
    denied_lease,
    denied_range,
)
from kvstore.store.statemachine.namespaces import MESH_ROOT, end_of, locate

OPEN: Final = b"\x00"
"""The range end of an open-ended range."""
_NO_END: Final = b""
"""The equivalent of OPEN inside `KeyRanges`. Keys are never empty, so it is unambiguous."""


class KeyRanges:
    """A set of keys: sorted, disjoint ranges, and the mesh resources of some namespaces."""

    __slots__ = ("_ends", "_excluded_kinds", "_starts", "mesh_namespaces")

    def __init__(
        self,
        spans: Iterable[tuple[bytes, bytes]] = (),
        mesh_namespaces: frozenset[bytes] = frozenset(),
        excluded_kinds: frozenset[bytes] = frozenset(),
    ) -> None:
        """Builds the set from (key, range end) pairs. It also has the resources of every kind in
        `mesh_namespaces`, except the `excluded_kinds`."""
        self.mesh_namespaces = mesh_namespaces
        self._excluded_kinds = excluded_kinds
        self._starts: list[bytes] = []
        self._ends: list[bytes] = []
        for start, end in sorted((key, _end(key, range_end)) for key, range_end in spans):
            if self._ends and (self._ends[-1] == _NO_END or start <= self._ends[-1]):
                if self._ends[-1] != _NO_END and (end == _NO_END or end > self._ends[-1]):
                    self._ends[-1] = end
            else:
                self._starts.append(start)
                self._ends.append(end)

    def covers(self, key: bytes, range_end: bytes) -> bool:
        """Returns whether the set contains a whole range. An empty range is tested by its key."""
        end = self.range_end_at(key)
        if end is None:
            return False
        if not range_end or end == _NO_END:
            return True
        return range_end != OPEN and range_end <= end

    def range_end_at(self, key: bytes) -> bytes | None:
        """Returns the end of the range that contains `key`: b"" if open-ended, None if absent."""
        position = bisect_right(self._starts, key) - 1
        end = self._ends[position] if position >= 0 else None
        if end is not None and end != _NO_END and key >= end:
            end = None
        if not (self.mesh_namespaces and key.startswith(MESH_ROOT)) or end == _NO_END:
            return end
        root, namespace = locate(key)
        kind = root[len(MESH_ROOT) :].removesuffix(b"/")
        if namespace not in self.mesh_namespaces or kind in self._excluded_kinds:
            return end
        return max(end or b"", end_of(root + namespace + b"/"))

    def overlaps(self, start: bytes, stop: bytes) -> bool:
        """Returns whether `within` would find anything in [start, stop), which is not empty."""
        position = bisect_left(self._starts, stop) - 1
        return position >= 0 and (self._ends[position] == _NO_END or self._ends[position] > start)

    def within(self, start: bytes, stop: bytes | None) -> list[tuple[bytes, bytes | None]]:
        """Returns the intersection of the ranges with [start, stop). An end of None is unbounded.

        The resources of `mesh_namespaces` are omitted, because their kinds cannot be listed.
        """
        found: list[tuple[bytes, bytes | None]] = []
        for first, end in zip(self._starts, self._ends, strict=True):
            if (stop is not None and first >= stop) or (end != _NO_END and end <= start):
                continue
            ends = [each for each in (stop, end) if each]
            found.append((max(first, start), min(ends) if ends else None))
        return found

    def without(self, prefixes: Iterable[bytes]) -> list[tuple[bytes, bytes]]:
        """Returns the (key, range end) pairs outside sorted prefixes, which end in a slash."""
        found: list[tuple[bytes, bytes | None]] = []
        start = b""
        for prefix in prefixes:
            if start < prefix:
                found += self.within(start, prefix)
            start = max(start, prefix[:-1] + b"0")  # "0" is the byte after "/"
        return [(key, end or OPEN) for key, end in (*found, *self.within(start, None))]


def _end(key: bytes, range_end: bytes) -> bytes:
    if not range_end:
        return key + b"\x00"
    return _NO_END if range_end == OPEN else range_end


_NOTHING: Final = KeyRanges()


class UserPermissions:
    """The permissions of a non-administrator. Administrators are represented by None."""

    __slots__ = (
        "_admin_error",
        "_in_tree",
        "authenticated",
        "error",
        "readable",
        "rules",
        "user",
        "valid",
        "writable",
    )

    def __init__(
        self,
        readable: KeyRanges = _NOTHING,
        writable: KeyRanges = _NOTHING,
        *,
        error: EtcdError = PERMISSION_DENIED,
        admin_error: EtcdError | None = PERMISSION_DENIED,
        authenticated: bool = True,
        valid: bool = True,
        rules: RuleSet | None = None,
        in_tree: UserPermissions | None = None,
        user: Grantee | None = None,
    ) -> None:
        """Creates a permission set.

        `error` is raised for keys outside the ranges. `admin_error` is raised for
        administrative requests, which are allowed if it is None.
        """
        self.readable = readable
        """The readable keys."""
        self.writable = writable
        """The writable keys."""
        self.error = error
        """The error that `read` and `write` raise, without its detail."""
        self._admin_error = admin_error
        self.authenticated = authenticated
        """False for an anonymous request."""
        self.valid = valid
        """False if the credential is outdated or revoked, or its user does not exist."""
        self.rules = rules
        """The rules of an ACL token, or None for a user."""
        self._in_tree = in_tree
        self.user = user
        """The user, or None for an ACL token and for an invalid credential."""

    @property
    def in_tree(self) -> UserPermissions:
        """The permissions for ZooKeeper's operations. Only these enforce the ACLs of nodes, so the
        tree's keys are missing from the permissions for all other requests."""
        return self if self._in_tree is None else self._in_tree

    def read(self, key: bytes, range_end: bytes = b"") -> None:
        """Raises unless the range is readable."""
        if not self.readable.covers(key, range_end):
            raise self.range_denial(key, range_end, False)

    def write(self, key: bytes, range_end: bytes = b"") -> None:
        """Raises unless the range is writable."""
        if not self.writable.covers(key, range_end):
            raise self.range_denial(key, range_end, True)

    def range_denial(self, key: bytes, range_end: bytes, writes: bool) -> EtcdError:
        """Returns the error for a range outside these permissions."""
        if self.user is None:
            return self.error
        has_opposite = (self.readable if writes else self.writable).covers(key, range_end)
        return denied_range(self.user, key, range_end, writes=writes, has_opposite=has_opposite)

    def lease_denial(self, lease_id: int, *, writes: bool) -> EtcdError:
        """Returns the error for a lease with a key outside these permissions."""
        return self.error if self.user is None else denied_lease(self.user, lease_id, writes=writes)

    def admin_denial(self) -> EtcdError:
        """Returns the error for an administrative request."""
        if self.user is None:
            return self._admin_error or self.error
        return denied_administration(self.user)

    def require_admin(self) -> None:
        """Raises unless administrative requests are allowed."""
        if self._admin_error is not None:
            raise self.admin_denial()

    def require_authenticated(self) -> None:
        """Raises if the request is anonymous."""
        if not self.authenticated:
            raise USER_EMPTY

    def outdated(self, *, admin: bool) -> UserPermissions:
        """Returns the permissions for a credential from an older auth revision: no key access."""
        admin_error = None if admin else self._admin_error
        return UserPermissions(error=AUTH_OLD_REVISION, admin_error=admin_error, valid=False)


ANONYMOUS: Final = UserPermissions(error=USER_EMPTY, admin_error=USER_EMPTY, authenticated=False)
UNSIGNED: Final = UserPermissions(error=USER_EMPTY, admin_error=USER_EMPTY, valid=False)
"""The permissions of a token with auth revision 0."""
NAMELESS: Final = UserPermissions(admin_error=USER_EMPTY, valid=False)
"""The permissions of a certificate or token without a user name."""
UNKNOWN: Final = UserPermissions(admin_error=USER_NOT_FOUND, valid=False)
"""The permissions of an unknown or deleted user."""
REVOKED: Final = UserPermissions(error=INVALID_AUTH_TOKEN, valid=False)
"""The permissions of a watch whose long-lived token has been revoked."""
