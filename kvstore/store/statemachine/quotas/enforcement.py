"""Decides whether a request fits the quotas, before its first write.

A request is rejected only if it increases a kind of usage and leaves that above its limit. Deleting
or shrinking therefore always works, also after a limit has been lowered. What a member writes for
itself is exempt, except for new instances, which it creates only on behalf of clients. What
it writes as `MEMBER_FOR_CLIENT` or as a client's delegate is not exempt.
"""

from __future__ import annotations

import shlex
from typing import Final

from kvstore.errors import QUOTA_EXCEEDED, Code, EtcdError
from kvstore.store.statemachine.auth.permissions import KeyRanges
from kvstore.store.statemachine.auth.principal import user_of
from kvstore.store.statemachine.features import TEAMS
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.limits import SLICE_BYTES, SLICE_VALUES
from kvstore.store.statemachine.mvcc import walk
from kvstore.store.statemachine.quotas.table import (
    UNLIMITED,
    Subject,
    SubjectKind,
    Usage,
    users_of,
)
from kvstore.store.statemachine.tables import floor_of, key_of, ordered_key
from kvstore.store.statemachine.write_txn import PendingState

_KEY_WORK_BYTES: Final = SLICE_BYTES // SLICE_VALUES


class Growth:
    """What one request would change in the prefixes and namespaces that have a quota."""

    __slots__ = ("_by_subject", "_pending", "_sizes", "_slice_bytes")

    def __init__(self, pending: PendingState) -> None:
        self._pending = pending
        self._by_subject: dict[Subject, Usage] = {}
        self._sizes: dict[bytes, int] = {}
        """The sizes that the request has given to keys so far."""
        self._slice_bytes = 0

    def write(self, key: bytes, size_bytes: int) -> None:
        """Adds a put of a key and value of this total size, or a deletion for 0."""
        subjects = self._pending.state.quotas.subjects_of_key(key)
        if subjects:
            old_bytes = self._sizes.get(key)
            self._add(subjects, key, old_bytes, size_bytes)
            self._sizes[key] = size_bytes

    def _add(
        self, subjects: list[Subject], key: bytes, old_bytes: int | None, size_bytes: int
    ) -> None:
        if old_bytes is None:
            old_bytes = self._pending.size_of(self._pending.newest(key))
            self._slice_bytes += old_bytes
        for subject in subjects:
            change = self._by_subject.get(subject)
            if change is None:
                change = self._by_subject[subject] = Usage()
            change.change(key, old_bytes, size_bytes)

    def must_yield(self) -> bool:
        """Counts the work for one key, and returns whether a time slice has ended."""
        self._slice_bytes += _KEY_WORK_BYTES
        if self._slice_bytes < SLICE_BYTES:
            return False
        self._slice_bytes = 0
        return True

    def delete_ranges(self, ranges: KeyRanges) -> Job[None]:
        """Adds deletions, after all puts. A key that is also put keeps its new size."""
        pending = self._pending
        floor = floor_of(pending.revision)
        for start, end in ranges.within(b"", None):
            if end is not None and end <= start:
                continue
            position: bytes | None = ordered_key(start)
            stop = None if end is None else ordered_key(end)
            while position is not None:
                found, position = walk(
                    pending.txn, position, stop, floor=floor, want=None, records=SLICE_VALUES
                )
                for record_key, _ in found:
                    key = key_of(record_key)
                    subjects = pending.state.quotas.subjects_of_key(key)
                    if subjects and key not in self._sizes:
                        self._add(subjects, key, None, 0)
                    if self.must_yield():
                        yield
                if position is not None:
                    yield

    def error(self) -> EtcdError | None:
        """Returns the error for the first limit that the request exceeds, or None."""
        pending = self._pending
        for subject, change in self._by_subject.items():
            limits, usage = pending.state.quotas.limits[subject], pending.usage(subject)
            if _exceeds(usage.instances, change.instances, limits.instances):
                return exceeded(subject, "instances", usage.instances, limits.instances)
            if pending.is_member:
                continue
            if _exceeds(usage.keys, change.keys, limits.keys):
                return exceeded(subject, "keys", usage.keys, limits.keys, change.keys)
            if _exceeds(usage.size_bytes, change.size_bytes, limits.size_bytes):
                limit, more = limits.size_bytes, change.size_bytes
                return exceeded(subject, "bytes", usage.size_bytes, limit, more)
        return None


def _exceeds(used: int, more: int, limit: int) -> bool:
    return more > 0 and limit != UNLIMITED and used + more > limit


def put_error(pending: PendingState, key: bytes, value_bytes: int) -> EtcdError | None:
    """Returns the error for a single put that exceeds a quota, or None."""
    if not pending.state.quotas.limits_keys:
        return None
    growth = Growth(pending)
    growth.write(key, len(key) + value_bytes)
    return growth.error()


def lease_owner(pending: PendingState) -> str:
    """Returns the owner of the leases that the current entry grants."""
    has_user = pending.auth_enabled and bool(pending.principal) and TEAMS in pending.state.features
    return user_of(pending.principal) if has_user else ""


def lease_error(pending: PendingState) -> EtcdError | None:
    """Returns the error if the current user may not own another lease, or None."""
    quotas, auth = pending.state.quotas, pending.state.auth
    if not quotas.limits_leases or not (owner := lease_owner(pending)):
        return None
    for subject in quotas.subjects_of_user(auth, owner):
        limit = quotas.limits[subject].leases
        if limit != UNLIMITED:
            used = sum([pending.leases_owned_by(name) for name in users_of(auth, subject)])
            if used >= limit:
                return exceeded(subject, "leases", used, limit)
    return None


_REMEDIES: Final = {
    "bytes": "delete keys",
    "keys": "delete keys",
    "instances": "deregister instances",
    "leases": "revoke leases",
    "watches": "cancel watches",
}


def exceeded(subject: Subject, unit: str, used: int, limit: int, more: int = 1) -> EtcdError:
    """Returns the error for a request that needs `more` of a unit, such as "keys"."""
    return EtcdError(
        Code.RESOURCE_EXHAUSTED,
        f"{QUOTA_EXCEEDED}{subject} uses {used} of {limit} {unit}, and the request needs {more} "
        f"more; {_REMEDIES[unit]}, or have an administrator run `{raising_command(subject, unit)}`",
    )


def raising_command(subject: Subject, option: str) -> str:
    """Returns the command that raises one limit of a subject."""
    name = shlex.quote(subject.name.decode(errors="backslashreplace"))
    flag = "of-user" if subject.kind == SubjectKind.USER else SubjectKind(subject.kind).name.lower()
    return f"kvstore quota set --{flag} {name} --{option} N"
