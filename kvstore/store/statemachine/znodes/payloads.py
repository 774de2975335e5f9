"""Encodes ZNODES commands and their results.

A payload is one byte for `keys_named`, followed by the msgpack array [action, prefix, session ID,
arguments...].
"""

from __future__ import annotations

import reprlib
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple, cast

import msgpack

from kvstore.store.statemachine.command import CommandError
from kvstore.store.statemachine.jobs import Job, run
from kvstore.store.statemachine.limits import ZNODE_KEYS_MAX
from kvstore.store.statemachine.quota import PUT_OVERHEAD_BYTES
from kvstore.store.statemachine.znodes.paths import Keys, shared_keys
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


type Request = Writes | OpenSession | MoveSession | CloseSession
type _Table = tuple[tuple[Any, list[str]], ...]

# The position of a class in its tuple is persisted. Each letter is the type of a field: see
# `_field`. Compiled code would allocate a letter each time that it indexes a string.
_REQUESTS: Final[_Table] = (
    (Writes, list("bqqqIO")),
    (OpenSession, list("bqiqb")),
    (MoveSession, list("bqiq")),
    (CloseSession, list("bqq")),
)
_OPERATIONS: Final[_Table] = (
    (Create, list("sdAiq")),
    (Delete, list("si")),
    (SetData, list("sdi")),
    (SetAcl, list("sAi")),
    (Check, list("si")),
    (Reap, list("s")),
    (Import, list("sdAqqiiiiqq")),
)
_ACL_FIELDS: Final = list("iss")
_IDENTITY_FIELDS: Final = list("ss")
_SLICE_ITEMS: Final = 1024
"""The operations, ACL entries or results that are converted per slice."""
_SLICE_BYTES: Final = 20 * 1024
"""Larger results are unpacked one by one, and larger payloads are not cached."""
_CACHED_PAYLOADS: Final = 32
_HELD_READS_MAX: Final = 2
"""A held batch cannot yield, and one large node with a long ACL can exceed a time slice."""
_HELD_ACL_ENTRIES_MAX: Final = 32
_TAGS: Final[dict[type, int]] = {
    kind: tag for table in (_REQUESTS, _OPERATIONS) for tag, (kind, _) in enumerate(table)
}
_pack: Final = msgpack.Packer().pack
_unpack: Final = msgpack.unpackb


def payload_weight(payload: bytes, is_cached: Callable[[bytes], bool]) -> int:
    """Returns the number of keys that a payload counts as in a held batch.

    An operation counts as one, and a check as none. The others that it may change, its index entry
    and counters, mostly share their pages with those of the neighboring operations. A SetAcl counts
    as 64, because it rewrites up to a megabyte that is not in the payload.

    The result is 0 if the operations may read too many nodes from the store, or if they set a long
    ACL: its node is not cached, although `is_cached` has accepted it for the rest of the batch.
    """
    count, is_small = payload[0] // ZNODE_KEYS_MAX, len(payload) <= _SLICE_BYTES
    if not count or not (is_small or count == 1):
        return 0
    request = cast("Writes", _decode_small(payload) if is_small else run(_decode(payload)))
    # An `auth` entry is expanded to one for each identity.
    acl_max = _HELD_ACL_ENTRIES_MAX // max(len(request.identities), 1) if is_small else 0
    keys, weight = shared_keys(request.prefix), 0
    reads: set[tuple[int, str]] = set()
    for at, operations in enumerate(cast("list[list[Any]]", request.writes)):
        # A write reads each of its nodes once. A create that finds its own node ends the write.
        for each in operations:
            kind, path = type(each), cast("tuple[str, ...]", each)[0]
            if (acl := _acl(each)) is not OPEN_ACL and len(acl) > acl_max:
                return 0
            weight += 64 if kind is SetAcl else 0 if kind is Check else 1
            if kind is not Create and _needs_read(keys, path, is_cached):
                reads.add((at, path))
            has_parent = kind is Create or kind is Delete
            if has_parent and _needs_read(keys, parent := keys.parent(path), is_cached):
                reads.add((at, parent))
    return max(weight, 1) if len(reads) <= _HELD_READS_MAX else 0


def _needs_read(keys: Keys, path: str, is_cached: Callable[[bytes], bool]) -> bool:
    found = keys.find(path)
    return found is not None and not is_cached(found.node)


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
    return run(encode_writes(Writes(prefix, session_id, epoch, time_ms, identities, writes)))


def encode_writes(request: Writes) -> Job[bytes]:
    """Like `writes_payload`, in slices."""
    return _encode(Writes, request[:-1], request.writes)


def open_session_payload(
    prefix: bytes, session_id: int, timeout_ms: int, ttl_s: int, secret: bytes
) -> bytes:
    """Encodes the grant of a lease and its session key. The result's revision is the epoch."""
    return run(_encode(OpenSession, (prefix, session_id, timeout_ms, ttl_s, secret)))


def move_session_payload(
    prefix: bytes, session_id: int, timeout_ms: int = 0, ttl_s: int = 0
) -> bytes:
    """Encodes a reconnect, which fences earlier connections. The result's revision is the epoch.

    A `timeout_ms` or `ttl_s` of 0 keeps the current value.
    """
    return run(_encode(MoveSession, (prefix, session_id, timeout_ms, ttl_s)))


def close_session_payload(prefix: bytes, session_id: int, epoch: int = 0) -> bytes:
    """Encodes the deletion of a session's lease, key and ephemeral nodes. It is idempotent."""
    return run(_encode(CloseSession, (prefix, session_id, epoch)))


def write_cost(operations: Sequence[Operation]) -> int:
    """Returns the bytes to charge to the quota; 0 if the write is allowed in a full store."""
    cost = 0
    for operation in operations:
        if type(operation) is SetData or type(operation) is Create or type(operation) is Import:
            cost += len(operation.data or b"")
        elif type(operation) is not SetAcl:
            continue
        cost += PUT_OVERHEAD_BYTES + len(operation.path)
    return cost


def _encode(
    kind: Any, fields: tuple[object, ...], writes: Sequence[Sequence[Any]] = ()
) -> Job[bytes]:
    """Raises CommandError for a payload that would stop the members that apply it."""
    packer = msgpack.Packer(autoreset=False)
    pack, pack_header = packer.pack, packer.pack_array_header
    keys = items = 0
    try:
        pack_header(1 + len(kind._fields))
        for field in (_TAGS[kind], *fields):
            pack(field)
        if kind is Writes:
            pack_header(len(writes))
        for operations in writes:
            keys += ZNODE_KEYS_MAX * len(operations)
            pack_header(len(operations))
            for each in operations:
                if items >= _SLICE_ITEMS:
                    items = 0
                    yield
                pack((_TAGS[type(each)],) + each)  # Unpacking is slower.
                items += 1 + len(_acl(each))
    except (ValueError, OverflowError) as error:
        raise CommandError(f"cannot encode a ZooKeeper command: {error}") from error
    payload: bytes = bytes((keys if keys < 256 else 0,)) + packer.bytes()
    yield from decode_payload(payload)
    return payload


def decode_payload(payload: bytes) -> Job[Request]:
    """Decodes a payload. Raises CommandError if it is invalid. Do not modify the result."""
    return _decode_small(payload) if len(payload) <= _SLICE_BYTES else (yield from _decode(payload))


@lru_cache(maxsize=_CACHED_PAYLOADS)
def _decode_small(payload: bytes) -> Request:
    """Is cached, because a member decodes a payload to validate, to weigh and to apply it."""
    try:
        return cast("Request", _tagged(_REQUESTS, _unpack(payload[1:], use_list=False)))
    except (ValueError, TypeError) as error:
        raise CommandError(f"invalid ZooKeeper command: {error}") from error


def _decode(payload: bytes) -> Job[Request]:
    unpacker = msgpack.Unpacker(use_list=False, max_buffer_size=len(payload) + 16)
    unpacker.feed(payload[1:])
    unpack, unpack_header = unpacker.unpack, unpacker.read_array_header
    items = 0
    try:
        count = unpack_header()
        has_writes = count == 1 + len(Writes._fields)
        head = [unpack() for _ in range(count - has_writes)]
        request = _tagged(_REQUESTS, (*head, []) if has_writes else tuple(head))
        for _ in range(unpack_header() if has_writes else 0):
            request.writes.append(operations := [])
            for _ in range(unpack_header()):
                if items >= _SLICE_ITEMS:
                    items = 0
                    yield
                operations.append(_tagged(_OPERATIONS, unpack()))
                items += 1 + len(_acl(operations[-1]))
        if unpacker.tell() != len(payload) - 1:
            raise ValueError("unexpected data after the command")
    except (ValueError, TypeError, msgpack.OutOfData) as error:
        raise CommandError(f"invalid ZooKeeper command: {error}") from error
    return cast("Request", request)


def acl_schemes(writes: Sequence[Sequence[Operation]]) -> set[str]:
    """Returns the schemes of the ACLs that the writes set, ignoring `OPEN_ACL`."""
    schemes: set[str] = set()
    for operations in writes:
        for operation in operations:
            if (acl := _acl(operation)) is not OPEN_ACL:
                for entry in acl:
                    schemes.add(entry.scheme)
    return schemes


def _acl(operation: Any) -> tuple[Acl, ...]:
    kind = type(operation)
    return operation.acl if kind is Create or kind is SetAcl or kind is Import else ()


def _tagged(table: _Table, array: Any) -> Any:
    values = _array(array)
    tag = values[0] if values else None
    if type(tag) is not int or not 0 <= tag < len(table):
        raise ValueError(f"unknown tag {reprlib.repr(tag)}")
    kind, letters = table[tag]
    return _fields(kind, letters, values[1:])


def _fields(kind: Any, letters: list[str], values: tuple[Any, ...]) -> Any:
    """Builds a named tuple from values that must match `letters` (see `_field`)."""
    if len(values) != len(letters):
        raise ValueError(f"expected the fields of {kind.__name__}: {reprlib.repr(values)}")
    for at, value in enumerate(values):
        if (field := _field(letters[at], value)) is not value:
            values = (*values[:at], field, *values[at + 1 :])
    return new_tuple(kind, values)


def _field(letter: str, value: Any) -> object:
    """Checks a field: s (str), b (bytes), d (bytes or None), i (32 bits), q (64 bits), or an array
    of A (ACL entries), I (identities) or O (arrays of operations; `_decode` passes a list)."""
    actual = type(value)
    if actual is str:
        is_valid = letter == "s"
    elif actual is int:
        number: int = value  # msgpack has none below -2**63.
        is_valid = -(2**31) <= number < 2**31 if letter == "i" else letter == "q" and number < 2**63
    elif actual is list:
        is_valid = letter == "O"
    elif actual is not tuple:
        is_valid = letter in ("b", "d") if actual is bytes else letter == "d" and value is None
    elif letter == "A":
        if value == OPEN_ACL and type(value[0][0]) is int:
            return OPEN_ACL
        return tuple([_fields(Acl, _ACL_FIELDS, _array(entry)) for entry in value])
    elif letter == "I":
        return [_fields(Identity, _IDENTITY_FIELDS, _array(entry)) for entry in value]
    elif letter == "O":
        return [[_tagged(_OPERATIONS, each) for each in _array(write)] for write in _array(value)]
    else:
        is_valid = False
    if not is_valid:
        raise ValueError(f"expected a field of type {letter}: {reprlib.repr(value)}")
    return value


def _array(value: Any) -> tuple[Any, ...]:
    if type(value) is not tuple:
        raise TypeError(f"expected an array: {reprlib.repr(value)}")
    return value


def encode_outcomes(outcomes: Sequence[Outcome]) -> Job[bytes]:
    """Encodes the result of a command, as a msgpack array."""
    if sum([len(each.results) for each in outcomes]) <= _SLICE_ITEMS:
        return cast("bytes", _pack(outcomes))
    packer = msgpack.Packer(autoreset=False)
    packer.pack_array_header(len(outcomes))
    for code, results, zxid in outcomes:
        packer.pack_array_header(len(Outcome._fields))
        packer.pack(code)
        packer.pack_array_header(len(results))
        for at, result in enumerate(results, 1):
            packer.pack(result)
            if at % _SLICE_ITEMS == 0:
                yield
        packer.pack(zxid)
    return bytes(packer.bytes())


def decode_outcomes(body: bytes) -> Job[list[Outcome]]:
    """Decodes the result of a command: one outcome per executed write, or one for a session
    command."""
    if len(body) <= _SLICE_BYTES:
        return [
            new_tuple(Outcome, (each[0], [_result(fields) for fields in each[1]], each[2]))
            for each in cast("list[list[Any]]", _unpack(body))
        ]
    unpacker = msgpack.Unpacker(max_buffer_size=len(body) + 16)
    unpacker.feed(body)
    outcomes: list[Outcome] = []
    for _ in range(unpacker.read_array_header()):
        unpacker.read_array_header()
        code = unpacker.unpack()
        results: list[OpResult] = []
        for at in range(1, unpacker.read_array_header() + 1):
            results.append(_result(unpacker.unpack()))
            if at % _SLICE_ITEMS == 0:
                yield
        outcomes.append(new_tuple(Outcome, (code, results, unpacker.unpack())))
    return outcomes


def _result(fields: list[Any]) -> Any:
    fields[2] = fields[2] and new_tuple(Stat, fields[2])
    return new_tuple(OpResult, fields)


def read_outcomes(body: bytes) -> list[Outcome]:
    """Like `decode_outcomes`, without yielding."""
    return run(decode_outcomes(body))


def read_outcome(body: bytes) -> Outcome:
    """Like `read_outcomes`, for a single write or a session command."""
    return read_outcomes(body)[0]
