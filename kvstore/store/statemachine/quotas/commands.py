"""Applies QUOTAS commands, which set and remove quotas and count the keys of new ones.

A new quota may cover millions of keys, and an entry that counted them all would stop every write
meanwhile. Each COUNT therefore takes one step. Writes keep the usage exact for the keys that have
been counted, and the others are counted in the state that they have by then.
"""

from __future__ import annotations

import reprlib
from collections.abc import Sequence
from enum import IntEnum
from typing import Final

import msgpack

from kvstore import errors
from kvstore.errors import Code, EtcdError
from kvstore.store.statemachine.auth.state import ROOT, AuthState
from kvstore.store.statemachine.command import CommandError
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.quotas.census import count_step
from kvstore.store.statemachine.quotas.records import delete_quota, put_quota
from kvstore.store.statemachine.quotas.table import (
    NO_LIMITS,
    QUOTAS_MAX,
    Limits,
    QuotaTable,
    Subject,
    SubjectKind,
    Usage,
)
from kvstore.store.statemachine.write_txn import PendingState

_TOO_MANY: Final = EtcdError(
    Code.FAILED_PRECONDITION,
    f"kvstore: cannot add a quota, because the cluster has the maximum of {QUOTAS_MAX}; remove "
    "one, or use a quota for a role or a shorter prefix instead of many",
)

type LimitChanges = Sequence[int | None]
"""For each field of `Limits`, its new value, or None to keep it."""


class _Action(IntEnum):
    """The values are persisted."""

    SET = 1
    REMOVE = 2
    COUNT = 3


def set_payload(changes: Sequence[tuple[Subject, LimitChanges]]) -> bytes:
    """Encodes a command that changes limits atomically. A subject without any loses its quota."""
    return _payload(_Action.SET, changes)


def remove_payload(subject: Subject) -> bytes:
    """Encodes a command that removes a quota, which must exist."""
    return _payload(_Action.REMOVE, subject)


def count_payload(subject: Subject) -> bytes:
    """Encodes a command that counts more keys of a subject, if any remain."""
    return _payload(_Action.COUNT, subject)


def _payload(action: _Action, argument: object) -> bytes:
    packed: bytes = msgpack.packb([action, argument])
    return packed


def apply_command(pending: PendingState, payload: bytes) -> bytes | Job[bytes]:
    """Applies a QUOTAS command."""
    if pending.permissions is not None:
        pending.permissions.require_admin()
    try:
        request = msgpack.unpackb(payload)
    except (ValueError, TypeError) as error:
        raise CommandError(f"cannot decode a change of quotas: {error}") from error
    match request:
        case [_Action.SET, [*changes]]:
            _set(pending, dict(_changed_limits(pending, each) for each in changes))
            return b""
        case [_Action.REMOVE, fields]:
            subject = _subject(fields)
            if subject not in pending.state.quotas.limits:
                raise EtcdError(Code.NOT_FOUND, f"kvstore: {subject} has no quota")
            _set(pending, {subject: NO_LIMITS})
            return b""
        case [_Action.COUNT, fields]:
            return _count(pending, _subject(fields))
    raise CommandError(f"invalid change of quotas: {reprlib.repr(request)}")


def _subject(fields: object) -> Subject:
    match fields:
        case [int(kind), bytes(name)] if kind in SubjectKind:
            return Subject(kind, name)
    raise CommandError(f"invalid subject of a quota: {reprlib.repr(fields)}")


def _changed_limits(pending: PendingState, change: object) -> tuple[Subject, Limits]:
    match change:
        case [fields, [*values]] if len(values) == len(NO_LIMITS) and all(
            each is None or type(each) is int for each in values
        ):
            subject = _subject(fields)
        case _:
            raise CommandError(f"invalid limits of a quota: {reprlib.repr(change)}")
    if not _exists(pending.state.auth, subject):
        raise errors.USER_NOT_FOUND if subject.kind == SubjectKind.USER else errors.ROLE_NOT_FOUND
    before = pending.state.quotas.limits.get(subject, NO_LIMITS)
    pairs = zip(before, values, strict=True)
    return subject, Limits(*(new if isinstance(new, int) else old for old, new in pairs))


def _exists(auth: AuthState, subject: Subject) -> bool:
    if subject.has_keys:
        return True
    name = subject.name.decode(errors="replace")
    if subject.kind == SubjectKind.ROLE:
        return name == ROOT or name in auth.roles
    acl_token = auth.acl.get(name)
    return name in auth.users or (acl_token is not None and acl_token.key == name)


def _set(pending: PendingState, changed: dict[Subject, Limits]) -> None:
    merged = {**pending.state.quotas.limits, **changed}
    table = QuotaTable({subject: each for subject, each in merged.items() if each != NO_LIMITS})
    if len(table.limits) > QUOTAS_MAX:
        raise _TOO_MANY
    for subject, limits in changed.items():
        if limits == NO_LIMITS:
            delete_quota(pending.txn, subject)
            pending.usage_overlay[subject] = None
        elif not subject.has_keys:
            put_quota(pending.txn, subject, limits, Usage())
        elif subject in pending.state.quotas.limits:
            pending.changed_usage(subject)  # Its record is written with the batch.
        else:
            pending.usage_overlay[subject] = Usage(counted_to=b"")
    pending.state = pending.state._replace(quotas=table)


def _count(pending: PendingState, subject: Subject) -> Job[bytes]:
    has_quota = subject.has_keys and subject in pending.state.quotas.limits
    if has_quota and pending.usage(subject).counted_to is not None:
        usage = pending.changed_usage(subject)
        yield from count_step(pending.txn, pending.revision, subject, usage)
    return b""


def remove_orphans(pending: PendingState) -> None:
    """Removes the quotas of deleted users and roles, which a later namesake must not inherit."""
    auth = pending.state.auth
    orphans = [each for each in pending.state.quotas.limits if not _exists(auth, each)]
    if orphans:
        _set(pending, dict.fromkeys(orphans, NO_LIMITS))
