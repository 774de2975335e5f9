"""The format of commands, which are the data of the Raft log's entries.

A command is a one-byte kind, an eight-byte request ID and a payload. The kind selects the handler
that applies it (see `handlers`). The member that proposed the command uses the request ID to find
the client that waits for the result.

For etcd's requests, the payload is the client's protobuf message as it was received, so nothing is
encoded twice. Every member must apply a command in the same way. The proposer therefore chooses any
value that could differ between members, such as a lease ID or a timestamp, and includes it in the
payload.
"""

from __future__ import annotations

import reprlib
import struct
from collections.abc import Sequence
from enum import IntEnum
from typing import Any, Final, NamedTuple, cast

import msgpack

from kvstore.errors import NO_SPACE, Code, EtcdError
from raft.types import new_tuple


class CommandKind(IntEnum):
    """The kinds of commands. The values are stored in logs, so they are never changed or reused.

    20 to 39 are reserved for authentication, and 40 to 59 for the registry. A kind that "requires a
    feature" may be proposed only after the cluster has enabled that feature, because an older
    member could not apply it.
    """

    PUT = 1
    DELETE_RANGE = 2
    TXN = 3
    COMPACT = 4
    LEASE_GRANT = 5
    """A LeaseGrantRequest whose ID is already set."""
    LEASE_REVOKE = 6
    LEASE_EXPIRE = 7
    """Revokes the leases that the leader has found expired. See `expiry_payload`."""
    ALARM = 8
    MEMBER_ATTRIBUTES = 9
    """Publishes a member's name and client URLs. See `member_attributes_payload`."""
    CLUSTER_VERSION = 10
    """The version as a string, such as "3.6.0"."""
    LEASE_CHECKPOINT = 11
    """A LeaseCheckpointRequest. No version proposes it, because it cannot be restricted to one
    leader's term. See LEADER_CHECKPOINTS."""
    FEATURES = 12
    """Enables features that all members support. See `kvstore.store.statemachine.features`."""
    LEADER_CHECKPOINTS = 13
    """Stores the remaining time of leases (see `leases.checkpoints_payload`). Requires the feature
    `LEASE_CHECKPOINTS`."""
    RAISE_REVISION = 14
    """Skips ahead to the revision in the payload, which has eight bytes. Requires the feature
    `RAISE_REVISION`."""
    JOIN_INCARNATION = 15
    """Records a member's first start after a restore from a backup (see
    `incarnation.join_payload`). Requires the feature `INCARNATIONS`."""
    ALLOW_SESSIONS = 16
    """Ends the period after a restore during which new leases and sessions must wait. Requires the
    feature `INCARNATIONS`."""
    METERED = 17
    """Another command together with a limit on its cost (see `cost.metered_payload`). Requires the
    feature `METERED_WRITES`."""
    NEW_HISTORY = 18
    """Starts a new history after --force-new-cluster (see `incarnation.new_history_payload`).
    Requires the feature `INCARNATIONS`."""
    AS_USER = 20
    """Another command together with its principal, the identity of the client. See `encode_as`."""
    AUTH_CHANGE = 21
    """A change to users, roles or tokens (see `kvstore.store.statemachine.auth.changes`)."""
    LOGIN = 22
    """Records a login with a password, so that every member accepts the token. See
    `login_payload`."""
    QUOTAS = 23
    """Changes quotas (see `kvstore.store.statemachine.quotas.commands`). Requires the feature
    `TEAMS`."""
    TOKEN_LOGIN = 24
    """A `login_payload` with the fingerprint of a long-lived token in place of the auth revision.
    Requires the feature `SESSIONS`."""
    BATCH = 40
    """Independent changes to single keys, which is how the registry writes. See `batch_payload`."""
    RESERVE_BATCH = 41
    """A BATCH of health changes, which must succeed even in a full store. Neither the NOSPACE alarm
    nor a quota rejects it. Requires the feature `HEALTH_RESERVE`."""
    TRIM_JOURNAL = 42
    """Deletes old records of the journal, which holds the service history. The payload is the key
    of the last record to delete. Requires the feature `SPACE_MANAGEMENT`."""
    SET_CLOCK = 43
    """Sets log time, the replicated clock that dates the journal. The payload is the time in
    milliseconds, as eight bytes. Requires the feature `CLOCK_CORRECTION`."""
    ZNODES = 60
    """A write of the ZooKeeper API (see `kvstore.store.statemachine.znodes.payloads`). Requires the
    feature `ZOOKEEPER`."""


class BatchAction(IntEnum):
    """The action of a BATCH item. The values are persisted."""

    PUT_KEEP = 0
    """Puts the value and keeps the key's current lease, if any."""
    PUT_NEW_LEASE = 1
    """Grants a lease and attaches the key to it. The key's previous lease is revoked if it has no
    other keys."""
    PUT_LEASE = 2
    """Puts the value and attaches the key to an existing lease."""
    DELETE = 3
    """Deletes the key. Its lease is revoked if it has no other keys."""


class BatchFailure(IntEnum):
    """The reason why a BATCH item was not applied."""

    NONE = 0
    CONFLICT = 1
    """The key's revision is not the expected one. The outcome has the actual one, or 0 if it is
    absent."""
    LEASE_NOT_FOUND = 2
    LEASE_EXISTS = 3
    BAD_LEASE = 4
    """The lease ID is 0 or the TTL is invalid."""
    NO_SPACE = 5
    """The database is full. Deletions are still allowed."""
    VOID = 6
    """The batch was restricted to one term, but became an entry of another. No item was applied."""
    DENIED = 7
    """The caller has no write permission for the key."""
    OVER_QUOTA = 8
    """The item exceeds the quota of a prefix, namespace, user or role. The outcome says which."""


ANY_REVISION: Final = -1
"""An `expected_mod` that always matches, whether or not the key exists."""
ABSENT: Final = 0
"""An `expected_mod` that matches only if the key does not exist."""


class BatchItem(NamedTuple):
    """One independently evaluated change in a BATCH."""

    key: bytes
    expected_mod: int
    """The required mod revision of the key, ABSENT or ANY_REVISION."""
    action: int
    """A BatchAction. It is a plain integer when read from the log and in the compiled build."""
    value: bytes = b""
    lease: int = 0
    """The lease ID, for PUT_NEW_LEASE and PUT_LEASE."""
    ttl_s: int = 0
    """The TTL, for PUT_NEW_LEASE."""
    reason: str = ""
    """A reason that is recorded verbatim in the journal."""


class BatchOutcome(NamedTuple):
    """The outcome of a BATCH item."""

    failure: BatchFailure
    revision: int
    """The batch's revision if the item was applied. Otherwise the key's mod revision, or 0 if it is
    absent."""
    message: str = ""
    """For OVER_QUOTA, the error message. For DENIED, the detail that explains the denial."""

    def space_error(self) -> EtcdError | None:
        """Returns the error if the store or a quota had no room for the item, or None."""
        if self.failure is BatchFailure.OVER_QUOTA:
            return EtcdError(Code.RESOURCE_EXHAUSTED, self.message)
        return NO_SPACE if self.failure is BatchFailure.NO_SPACE else None


class CommandError(Exception):
    """A committed entry cannot be decoded, because it is corrupt or from a newer version.

    This is never returned to a client. A member that cannot apply what the others apply must stop.
    """


class UnknownCommandError(CommandError):
    """An entry was written by a newer version, which the message names if it is known."""


_pack: Final = msgpack.Packer().pack
"""Like `msgpack.packb`, which allocates a large buffer for each call."""
_HEAD: Final = struct.Struct(">BQ")
_HEAD_BYTES: Final = 9
_unpack_head: Final = _HEAD.unpack_from


def encode(kind: int, request_id: int, payload: bytes) -> bytes:
    """Encodes the data of a NORMAL entry. The proposer chooses `request_id` in [0, 2**64)."""
    return _HEAD.pack(kind, request_id) + payload


def encode_as(principal: bytes, kind: int, request_id: int, payload: bytes) -> bytes:
    """Like `encode`, but wraps the command in AS_USER with the serialized principal `principal`."""
    return b"".join((_HEAD.pack(CommandKind.AS_USER, request_id), _BYTE[kind], principal, payload))


_BYTE: Final = [bytes((kind,)) for kind in range(256)]
_AS_USER: Final = _BYTE[CommandKind.AS_USER]


def decode(data: bytes) -> tuple[int, int, bytes]:
    """Returns the kind, request ID and payload of an entry's data. The kind may be unknown.

    The empty entry that starts a leader's term has no command.
    """
    if len(data) < _HEAD_BYTES:
        raise CommandError(f"log entry of {len(data)} bytes is shorter than a command header")
    head: tuple[int, int] = _unpack_head(data)
    return head[0], head[1], data[_HEAD_BYTES:]


def kind_of(data: bytes) -> bytes:
    """Returns a command's kind as one byte. For AS_USER, returns the kind of the command inside."""
    kind = data[:1]
    return data[_HEAD_BYTES : _HEAD_BYTES + 1] if kind == _AS_USER else kind


def expiry_payload(term: int, lease_ids: list[int], time_ms: int) -> bytes:
    """Encodes a LEASE_EXPIRE payload: the leases that the leader of `term` found expired.

    `time_ms` is the leader's wall clock in Unix time, for the journal.
    """
    return cast("bytes", msgpack.packb([term, lease_ids, time_ms]))


def read_expiry(payload: bytes) -> tuple[int, list[int], int]:
    """Decodes an `expiry_payload` into (term, lease IDs, time).

    The time is 0 for entries from early versions, which did not include it.
    """
    term, lease_ids, *rest = _unpack(payload, 2, 3)
    time_ms = rest[0] if rest else 0
    if type(term) is not int or type(time_ms) is not int or not _is_list_of(lease_ids, int):
        raise CommandError(
            f"invalid lease expiry, expected a term and lease IDs: {payload[:100]!r}"
        )
    return term, lease_ids, time_ms


def login_payload(user: str, digest: bytes, at: int) -> bytes:
    """Encodes a LOGIN payload: the password was verified at auth revision `at`.

    `digest` is the SHA-256 of the random prefix of the client's token.
    """
    return cast("bytes", msgpack.packb([user, digest, at]))


def read_login(payload: bytes) -> tuple[str, bytes, int]:
    """Decodes a `login_payload` into (user, digest, auth revision)."""
    user, digest, at = _unpack(payload, 3)
    if type(user) is not str or type(digest) is not bytes or type(at) is not int:
        raise CommandError("invalid login, expected a name, a hash and a revision")
    return user, digest, at


def batch_payload(
    time_ms: int, if_term: int, items: Sequence[BatchItem], *, final_ttls: bool = False
) -> bytes:
    """Encodes a BATCH payload: independent changes that share one revision.

    `time_ms` is the proposer's wall clock in Unix time. If `if_term` is nonzero, the batch takes
    effect only if its entry has that term.

    `final_ttls` means that the proposer has already raised the TTLs to its minimum, so members use
    them unchanged. Entries from early versions lack the flag, and each member then applies its own
    minimum TTL.
    """
    packed: bytes = _pack([time_ms, if_term, items])
    return _FINAL_TTLS + packed[1:] if final_ttls else packed


def has_final_ttls(payload: bytes) -> bool:
    """Returns whether a BATCH payload has final TTLs."""
    return payload.startswith(_FINAL_TTLS)


_FINAL_TTLS: Final = b"\xdc\x00\x03"
"""The prefix that marks a BATCH payload with final TTLs. It is a longer spelling of msgpack's
header for an array of three elements, so older versions decode it without noticing the flag."""


def read_batch(payload: bytes) -> tuple[int, int, list[BatchItem]]:
    """Decodes a `batch_payload` into (time, term, items)."""
    time_ms, if_term, fields = _unpack(payload, 3)
    if type(time_ms) is not int or type(if_term) is not int or not isinstance(fields, list):
        raise CommandError(f"invalid batch, expected a time, a term and items: {payload[:100]!r}")
    return time_ms, if_term, [_batch_item(item) for item in fields]


def batch_length(payload: bytes) -> int:
    """Returns the number of items in a BATCH payload without decoding them; 0 if it is invalid."""
    unpacker = msgpack.Unpacker(read_size=_BATCH_HEAD_BYTES)
    unpacker.feed(payload[:_BATCH_HEAD_BYTES])
    try:
        if unpacker.read_array_header() != 3:
            return 0
        unpacker.skip()
        unpacker.skip()
        length: int = unpacker.read_array_header()
    except msgpack.OutOfData, ValueError:
        return 0
    return length


_BATCH_HEAD_BYTES: Final = 32
"""Enough bytes to cover the time, the term and the item count."""
_ITEM_FIELDS: Final = len(BatchItem._fields)


def _batch_item(fields: object) -> BatchItem:
    if not isinstance(fields, list) or not _is_batch_item(fields):
        raise CommandError(f"invalid batch item: {reprlib.repr(fields)}")
    item: BatchItem = new_tuple(BatchItem, fields)
    return item


def _is_batch_item(fields: list[object]) -> bool:
    if len(fields) != _ITEM_FIELDS:
        return False
    key, expected_mod, action, value, lease, ttl_s, reason = fields
    return (
        type(key) is bytes
        and type(expected_mod) is int
        and type(action) is int
        and type(value) is bytes
        and type(lease) is int
        and type(ttl_s) is int
        and type(reason) is str
    )


def outcomes_body(outcomes: Sequence[tuple[int, int, str]]) -> bytes:
    """Encodes the result of a BATCH: the fields of each item's `BatchOutcome`, in order."""
    return cast("bytes", _pack(outcomes))


def read_outcomes(body: bytes) -> list[BatchOutcome]:
    """Decodes an `outcomes_body`."""
    fields: list[list[Any]] = msgpack.unpackb(body)
    return [new_tuple(BatchOutcome, (_FAILURES[it[0]], it[1], it[2])) for it in fields]


_FAILURES: Final = {int(failure): failure for failure in BatchFailure}


def member_attributes_payload(member_id: int, name: str, client_urls: tuple[str, ...]) -> bytes:
    """Encodes a MEMBER_ATTRIBUTES payload, which a member publishes after it starts."""
    return cast("bytes", msgpack.packb([member_id, name, client_urls]))


def read_member_attributes(payload: bytes) -> tuple[int, str, tuple[str, ...]]:
    """Decodes a `member_attributes_payload` into (member ID, name, client URLs)."""
    member_id, name, client_urls = _unpack(payload, 3)
    if type(member_id) is not int or type(name) is not str or not _is_list_of(client_urls, str):
        raise CommandError(
            f"invalid member attributes, expected an ID, a name and URLs: {payload[:100]!r}"
        )
    return member_id, name, tuple(client_urls)


def _unpack(payload: bytes, *lengths: int) -> list:  # type: ignore[type-arg]
    try:
        fields = msgpack.unpackb(payload)
    except (ValueError, TypeError) as error:
        raise CommandError(f"command payload is not msgpack: {error}") from error
    if not isinstance(fields, list) or len(fields) not in lengths:
        expected = " or ".join(map(str, lengths))
        raise CommandError(
            f"command payload is not a list of {expected} elements: {payload[:100]!r}"
        )
    return fields


def _is_list_of(value: object, kind: type) -> bool:
    return isinstance(value, list) and all(type(each) is kind for each in value)
