"""Encodes ZNODES commands and their results.

A payload is one byte for `keys_named`, followed by the msgpack array [action, prefix, session ID,
arguments...].
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple, TypeAlias

import msgpack

from kvstore.store.statemachine.command import CommandError
from kvstore.store.statemachine.quota import PUT_OVERHEAD_BYTES
from kvstore.store.statemachine.znodes.records import new_tuple
from kvstore.store.statemachine.znodes.types import (
    OPEN_ACL,
    Acl,
    Check,
    Create,
    Delete,
    Identity,
    Import,
    Operation,
    OpResult,
    Outcome,
    Reap,
    SetAcl,
    SetData,
    Stat,
)


class Writes(NamedTuple):
    """See `writes_payload`."""

    prefix: bytes
    session_id: int
    epoch: int
    time_ms: int
    identities: Sequence[Identity]
    writes: Sequence[Sequence[Operation]]


class OpenSession(NamedTuple):
    """See `open_session_payload`."""

    prefix: bytes
    session_id: int
    timeout_ms: int
    ttl_s: int
    secret: bytes


class MoveSession(NamedTuple):
    """See `move_session_payload`."""

    prefix: bytes
    session_id: int
    timeout_ms: int
    ttl_s: int


class CloseSession(NamedTuple):
    """See `close_session_payload`."""

    prefix: bytes
    session_id: int
    epoch: int


Request: TypeAlias = Writes | OpenSession | MoveSession | CloseSession

# The position of a class in its tuple is persisted. Each letter is the type of a field: see
# `_field`.
_REQUESTS: Final = (
    (Writes, "bqqqIO"),
    (OpenSession, "bqiqb"),
    (MoveSession, "bqiq"),
    (CloseSession, "bqq"),
)
_OPERATIONS: Final = (
    (Create, "sdAiq"),
    (Delete, "si"),
    (SetData, "sdi"),
    (SetAcl, "sAi"),
    (Check, "si"),
    (Reap, "s"),
    (Import, "sdAqqiiiiqq"),
)
_SCALAR_LETTERS: Final[dict[type, str]] = {str: "s", bytes: "bd", type(None): "d"}
_KEYS_PER_OPERATION: Final = 4
"""A node, its index entry, its counters and its parent's counters."""
_TAGS: Final[dict[type, int]] = {
    kind: tag for table in (_REQUESTS, _OPERATIONS) for tag, (kind, _) in enumerate(table)
}


def write_payload(
    prefix: bytes,
    time_ms: int,
    session_id: int,
    identities: Sequence[Identity],
    operations: Sequence[Operation],
    epoch: int = 0,
) -> bytes:
    """Encodes a write or a multi, which is applied atomically.

    Session 0 is the member itself, which cannot create ephemeral nodes. A nonzero `epoch` must
    equal the session's, or the write fails with SESSION_MOVED.
    """
    return writes_payload(prefix, time_ms, session_id, identities, [operations], epoch)


def writes_payload(
    prefix: bytes,
    time_ms: int,
    session_id: int,
    identities: Sequence[Identity],
    writes: Sequence[Sequence[Operation]],
    epoch: int = 0,
) -> bytes:
    """Like `write_payload`, for pipelined writes. Each has its own revision and outcome."""
    tagged = [[(_TAGS[type(each)], *each) for each in operations] for operations in writes]
    keys = _KEYS_PER_OPERATION * sum(map(len, writes))
    fields = prefix, session_id, epoch, time_ms, identities, tagged
    return _encode(Writes, fields, keys if keys < 256 else 0)


def open_session_payload(
    prefix: bytes, session_id: int, timeout_ms: int, ttl_s: int, secret: bytes
) -> bytes:
    """Encodes the grant of a lease and its session key. The result's revision is the epoch."""
    return _encode(OpenSession, (prefix, session_id, timeout_ms, ttl_s, secret))


def move_session_payload(
    prefix: bytes, session_id: int, timeout_ms: int = 0, ttl_s: int = 0
) -> bytes:
    """Encodes a reconnect, which fences earlier connections. The result's revision is the epoch.

    A `timeout_ms` or `ttl_s` of 0 keeps the current value.
    """
    return _encode(MoveSession, (prefix, session_id, timeout_ms, ttl_s))


def close_session_payload(prefix: bytes, session_id: int, epoch: int = 0) -> bytes:
    """Encodes the deletion of a session's lease, key and ephemeral nodes. It is idempotent."""
    return _encode(CloseSession, (prefix, session_id, epoch))


def write_cost(operations: Sequence[Operation]) -> int:
    """Returns the bytes to charge to the quota; 0 if the write is allowed in a full store."""
    cost = 0
    for operation in operations:
        if isinstance(operation, (Create, SetData, Import)):
            cost += len(operation.data or b"")
        elif not isinstance(operation, SetAcl):
            continue
        cost += PUT_OVERHEAD_BYTES + len(operation.path)
    return cost


def _encode(kind: type, fields: tuple[object, ...], keys: int = 0) -> bytes:
    """Raises CommandError for a payload that would stop the members that apply it."""
    try:
        payload: bytes = bytes((keys,)) + msgpack.packb((_TAGS[kind], *fields))
    except (ValueError, OverflowError) as error:
        raise CommandError(f"cannot encode a ZooKeeper command: {error}") from error
    read_payload(payload)
    return payload


def read_payload(payload: bytes) -> Request:
    """Decodes a payload. Raises CommandError if it is invalid."""
    try:
        request: Request = _tagged(_REQUESTS, msgpack.unpackb(payload[1:], use_list=False))
    except (ValueError, TypeError) as error:
        raise CommandError(f"invalid ZooKeeper command: {error}") from error
    return request


def _tagged(table: Sequence[tuple[Any, str]], values: Any) -> Any:
    tag, *fields = _array(values)
    if type(tag) is not int or not 0 <= tag < len(table):
        raise ValueError(f"unknown tag {tag!r:.100}")
    kind, letters = table[tag]
    return _fields(kind, letters, fields)


def _fields(kind: Any, letters: str, values: Sequence[Any]) -> Any:
    """Builds a named tuple from values that must match `letters` (see `_field`)."""
    if len(values) != len(letters):
        raise ValueError(f"expected the fields of {kind.__name__}: {values!r:.100}")
    return new_tuple(kind, [_field(letters[at], value) for at, value in enumerate(values)])


def _field(letter: str, value: Any) -> object:
    """Checks a field: s (str), b (bytes), d (bytes or None), i (32 bits), q (64 bits), or an array
    of A (ACL entries), I (identities) or O (arrays of operations)."""
    actual = type(value)
    if actual is int:
        limit = 0x80000000 if letter == "i" else 0x8000000000000000 if letter == "q" else 0
        if -limit <= value < limit:
            return value
    elif actual is tuple:
        if letter == "A":
            if value == OPEN_ACL and type(value[0][0]) is int:
                return OPEN_ACL
            return tuple([_fields(Acl, "iss", _array(entry)) for entry in value])
        if letter == "I":
            return [_fields(Identity, "ss", _array(entry)) for entry in value]
        if letter == "O":
            return [[_tagged(_OPERATIONS, each) for each in _array(write)] for write in value]
    elif letter in _SCALAR_LETTERS.get(actual, ""):
        return value
    raise ValueError(f"expected a field of type {letter}: {value!r:.100}")


def _array(value: Any) -> tuple[Any, ...]:
    if type(value) is not tuple:
        raise TypeError(f"expected an array: {value!r:.100}")
    return value


def outcomes_body(outcomes: Sequence[Outcome]) -> bytes:
    """Encodes the result of a command."""
    body: bytes = msgpack.packb(outcomes)
    return body


def read_outcomes(body: bytes) -> list[Outcome]:
    """Decodes an `outcomes_body`: one outcome per executed write, or one for a session command."""
    outcomes: list[Outcome] = []
    for code, results, zxid in msgpack.unpackb(body):
        for at, (each, path, stat) in enumerate(results):
            results[at] = new_tuple(OpResult, (each, path, stat and new_tuple(Stat, stat)))
        outcomes.append(new_tuple(Outcome, (code, results, zxid)))
    return outcomes


def read_outcome(body: bytes) -> Outcome:
    """Like `read_outcomes`, for a single write or a session command."""
    return read_outcomes(body)[0]
