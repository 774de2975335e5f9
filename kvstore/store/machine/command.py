"""The bytes of a log entry: one for the kind, eight for the request id, then the request's own.

The payload is the client's protobuf request as it came, so nothing is decoded and encoded again
between the client and `apply`. Whatever only one member can decide (lease ids, times) is decided by
the proposer, and is part of the payload.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Sequence
from enum import IntEnum
from functools import partial
from typing import Final, NamedTuple, cast

import msgpack

__all__ = (
    "ABSENT",
    "ANY_REVISION",
    "BatchAction",
    "BatchFailure",
    "BatchItem",
    "BatchOutcome",
    "Command",
    "CommandError",
    "CommandKind",
    "UnknownCommandError",
    "batch_length",
    "batch_payload",
    "decode",
    "encode",
    "encode_as",
    "expiry_payload",
    "is_settled",
    "login_payload",
    "member_attributes_payload",
    "outcomes_body",
    "read_batch",
    "read_expiry",
    "read_login",
    "read_member_attributes",
    "read_outcomes",
)


class CommandKind(IntEnum):
    """The kinds of command; the numbers are written to disk and never reused.

    20 to 39 are for authentication, 40 to 59 for the registry.
    """

    PUT = 1
    DELETE_RANGE = 2
    TXN = 3
    COMPACT = 4
    LEASE_GRANT = 5
    """LeaseGrantRequest, its id already chosen."""
    LEASE_REVOKE = 6
    LEASE_EXPIRE = 7
    """See `expiry_payload`."""
    ALARM = 8
    MEMBER_ATTRIBUTES = 9
    """See `member_attributes_payload`."""
    CLUSTER_VERSION = 10
    """The version as text, "3.6.0"."""
    LEASE_CHECKPOINT = 11
    """LeaseCheckpointRequest."""
    FEATURES = 12
    """See `kvstore.store.machine.features`. The kinds behind this one are used only once a feature
    says that all members know them."""
    AS_USER = 20
    """Another command, and who asks for it (see `encode_as`)."""
    AUTH_CHANGE = 21
    """A change of users, roles or tokens (see `kvstore.store.machine.auth.changes`)."""
    LOGIN = 22
    """See `login_payload`."""
    BATCH = 40
    """See `batch_payload`."""
    RESERVE_BATCH = 41
    """A BATCH that the NOSPACE alarm does not reject. Requires the feature `HEALTH_RESERVE`."""


class BatchAction(IntEnum):
    """What an item of a BATCH does to its key; the numbers are written to disk."""

    PUT_KEEP = 0
    """Puts the value and keeps the lease that the key has, if any."""
    PUT_NEW_LEASE = 1
    """Grants a lease and puts the value on it. A lease that the key had before ends if this was its
    last key."""
    PUT_LEASE = 2
    """Puts the value on a lease that exists."""
    DELETE = 3
    """Deletes the key. Its lease ends if this was the last key on it."""


class BatchFailure(IntEnum):
    """Why an item of a BATCH changed nothing."""

    NONE = 0
    CONFLICT = 1
    """The key is not as expected. The outcome has its revision, 0 if it is absent."""
    LEASE_NOT_FOUND = 2
    LEASE_EXISTS = 3
    BAD_LEASE = 4
    """A lease cannot have this id (0) or this TTL."""
    NO_SPACE = 5
    """The database is full. Deletions still work."""
    VOID = 6
    """The whole batch was decided in another term."""
    DENIED = 7
    """The sender may not write the key."""


ANY_REVISION: Final = -1
"""As `expected_mod`: the key may be there or not."""
ABSENT: Final = 0
"""As `expected_mod`: the key must not be there."""


class BatchItem(NamedTuple):
    """One change of a BATCH, judged by itself."""

    key: bytes
    expected_mod: int
    """The mod revision that the key must have, or ABSENT, or ANY_REVISION."""
    action: int
    """A BatchAction, or only its number, as it comes out of the log and in the compiled build."""
    value: bytes = b""
    lease: int = 0
    """For PUT_NEW_LEASE and PUT_LEASE."""
    ttl_s: int = 0
    """For PUT_NEW_LEASE."""
    reason: str = ""
    """The journal gets this text as it is."""


class BatchOutcome(NamedTuple):
    """The outcome of an item."""

    failure: BatchFailure
    revision: int
    """If the item was applied, the batch's revision. Otherwise the key's mod revision, 0 if it is
    absent."""


class CommandError(Exception):
    """A committed entry that this program cannot read: it is damaged, or from a newer version.

    No client gets this as an answer. A member that cannot apply what the others apply must stop.
    """


class UnknownCommandError(CommandError):
    """An entry from a newer version. The message says so, and names the version if it can."""


class Command(NamedTuple):
    """A decoded entry. `kind` stays a number, since `apply` has to judge unknown ones."""

    kind: int
    request_id: int
    payload: bytes


_new_command: Final = cast("Callable[[Iterable[object]], Command]", partial(tuple.__new__, Command))
"""Makes a Command from a sequence of its fields, faster, like `raft.types.new_entry`."""

_HEAD: Final = struct.Struct(">BQ")
_HEAD_BYTES: Final = 9


def encode(kind: int, request_id: int, payload: bytes) -> bytes:
    """The data of a NORMAL entry. `request_id` is 0 to 2**64-1, chosen by the proposer."""
    return _HEAD.pack(kind, request_id) + payload


def encode_as(asker: bytes, kind: int, request_id: int, payload: bytes) -> bytes:
    """`encode` for a command that says who asks. `asker` is packed (`auth.asker`)."""
    return b"".join((_HEAD.pack(CommandKind.AS_USER, request_id), _BYTE[kind], asker, payload))


_BYTE: Final = [bytes((kind,)) for kind in range(256)]


def decode(data: bytes) -> Command | None:
    """Reads an entry's data; None for the empty entry with which a leader begins its term."""
    if not data:
        return None
    if len(data) < _HEAD_BYTES:
        raise CommandError(f"a log entry of {len(data)} bytes is shorter than a command's head")
    kind, request_id = _HEAD.unpack_from(data)
    return _new_command((kind, request_id, data[_HEAD_BYTES:]))


def expiry_payload(term: int, lease_ids: list[int], time_ms: int) -> bytes:
    """LEASE_EXPIRE: leases whose time is up, according to the leader of `term`.

    `time_ms` is the leader's wall clock (Unix time), for the journal.
    """
    packed: bytes = msgpack.packb([term, lease_ids, time_ms])
    return packed


def read_expiry(payload: bytes) -> tuple[int, list[int], int]:
    """Reads what `expiry_payload` wrote: (term, lease ids, time).

    In the first logs there is no time, which is 0 then.
    """
    term, lease_ids, *rest = _unpack(payload, 2, 3)
    time_ms = rest[0] if rest else 0
    if type(term) is not int or type(time_ms) is not int or not _is_list_of(lease_ids, int):
        raise CommandError(f"an expiry should be a term and lease ids: {payload[:100]!r}")
    return term, lease_ids, time_ms


def login_payload(user: str, digest: bytes, at: int) -> bytes:
    """LOGIN: a password was right, as of auth revision `at`.

    `digest` is the SHA-256 of the letters at the beginning of the client's token.
    """
    packed: bytes = msgpack.packb([user, digest, at])
    return packed


def read_login(payload: bytes) -> tuple[str, bytes, int]:
    """Reads what `login_payload` wrote."""
    user, digest, at = _unpack(payload, 3)
    if type(user) is not str or type(digest) is not bytes or type(at) is not int:
        raise CommandError("a login should be a name, a hash and a revision")
    return user, digest, at


def batch_payload(
    time_ms: int, if_term: int, items: Sequence[BatchItem], *, settled: bool = False
) -> bytes:
    """BATCH: independent changes that share one revision.

    `time_ms` is the proposer's wall clock (Unix time). If `if_term` is not 0, the batch is void
    unless it is applied as an entry of that term. With `settled` the TTLs are final. Without it, as
    in the first logs, each member raises those that it finds too short.
    """
    packed: bytes = msgpack.packb([time_ms, if_term, items])
    return _SETTLED + packed[1:] if settled else packed


def is_settled(payload: bytes) -> bool:
    """Whether this is a BATCH whose TTLs are final."""
    return payload.startswith(_SETTLED)


_SETTLED: Final = b"\xdc\x00\x03"
"""A longer way to begin a list of three. msgpack writes it in one byte, and reads both alike, so
versions that do not know the difference see none."""


def read_batch(payload: bytes) -> tuple[int, int, list[BatchItem]]:
    """Reads what `batch_payload` wrote: (time, term, items)."""
    time_ms, if_term, fields = _unpack(payload, 3)
    if type(time_ms) is not int or type(if_term) is not int or not isinstance(fields, list):
        raise CommandError(f"a batch should be a time, a term and items: {payload[:100]!r}")
    return time_ms, if_term, [_batch_item(item) for item in fields]


def batch_length(payload: bytes) -> int:
    """How many items a BATCH has, without reading them; 0 if this is no BATCH."""
    unpacker = msgpack.Unpacker(read_size=_BATCH_HEAD_BYTES)
    unpacker.feed(payload[:_BATCH_HEAD_BYTES])
    try:
        if unpacker.read_array_header() != 3:
            return 0
        unpacker.skip()
        unpacker.skip()
        length: int = unpacker.read_array_header()
    except (msgpack.OutOfData, ValueError):
        return 0
    return length


_BATCH_HEAD_BYTES: Final = 32
"""The time, the term and the number of items are within these."""
_ITEM_TYPES: Final = [bytes, int, int, bytes, int, int, str]


def _batch_item(fields: object) -> BatchItem:
    if not isinstance(fields, list) or list(map(type, fields)) != _ITEM_TYPES:
        raise CommandError(f"an item of a batch is not what it should be: {fields!r:.100}")
    return BatchItem._make(fields)


def outcomes_body(outcomes: Sequence[tuple[int, int]]) -> bytes:
    """The result of a BATCH: (failure, revision) of each item, in their order."""
    packed: bytes = msgpack.packb(outcomes)
    return packed


def read_outcomes(body: bytes) -> list[BatchOutcome]:
    """Reads what `outcomes_body` wrote."""
    fields = msgpack.unpackb(body)
    return [BatchOutcome(_FAILURES[failure], revision) for failure, revision in fields]


_FAILURES: Final = {int(failure): failure for failure in BatchFailure}


def member_attributes_payload(member_id: int, name: str, client_urls: tuple[str, ...]) -> bytes:
    """MEMBER_ATTRIBUTES: what a member publishes about itself once it runs."""
    packed: bytes = msgpack.packb([member_id, name, client_urls])
    return packed


def read_member_attributes(payload: bytes) -> tuple[int, str, tuple[str, ...]]:
    """Reads what `member_attributes_payload` wrote: (member id, name, client URLs)."""
    member_id, name, client_urls = _unpack(payload, 3)
    if type(member_id) is not int or type(name) is not str or not _is_list_of(client_urls, str):
        raise CommandError(f"attributes should be an id, a name and URLs: {payload[:100]!r}")
    return member_id, name, tuple(client_urls)


def _unpack(payload: bytes, *lengths: int) -> list:  # type: ignore[type-arg]
    try:
        fields = msgpack.unpackb(payload)
    except (ValueError, TypeError) as error:
        raise CommandError(f"a command's payload is not msgpack: {error}") from error
    if not isinstance(fields, list) or len(fields) not in lengths:
        wanted = " or ".join(map(str, lengths))
        raise CommandError(f"a command's payload should be a list of {wanted}: {payload[:100]!r}")
    return fields


def _is_list_of(value: object, kind: type) -> bool:
    return isinstance(value, list) and all(type(each) is kind for each in value)
