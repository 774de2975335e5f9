"""Immutable result types and their conversion from protobuf responses."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from kvstore.client.enums import AlarmType, EventType, SortOrder, SortTarget, WatchFilter

__all__ = (
    "Alarm",
    "AlarmType",
    "AlarmsResult",
    "DeleteResult",
    "EndpointHealth",
    "Event",
    "EventType",
    "HashResult",
    "Header",
    "KeyValue",
    "LeaseInfo",
    "LeaseList",
    "LeaseTimes",
    "Member",
    "MembersResult",
    "OpResult",
    "PutResult",
    "RangeResult",
    "SnapshotInfo",
    "SortOrder",
    "SortTarget",
    "Status",
    "TxnResult",
    "WatchFilter",
    "WatchResponse",
    "delete_result",
    "event",
    "header",
    "key_value",
    "member",
    "put_result",
    "range_result",
    "txn_result",
)


@dataclass(frozen=True, slots=True)
class Header:
    """The responding member and its store revision. Fields that the server omits are 0."""

    cluster_id: int = 0
    member_id: int = 0
    revision: int = 0
    raft_term: int = 0


@dataclass(frozen=True, slots=True)
class KeyValue:
    """One version of a key.

    Attributes:
        key: The key.
        value: The value.
        create_revision: The revision at which the key was created.
        mod_revision: The revision at which the key was last modified.
        version: The number of writes since the key was created.
        lease: The ID of the attached lease, or 0 if there is none.
    """

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int


@dataclass(frozen=True, slots=True)
class RangeResult:
    """The result of a range request. Iterating over it yields the key-value pairs.

    Attributes:
        header: The response header.
        kvs: The key-value pairs.
        more: Whether the limit excluded further keys.
        count: The number of keys in the range, ignoring the limit and revision filters.
    """

    header: Header
    kvs: tuple[KeyValue, ...]
    more: bool
    count: int

    def __iter__(self) -> Iterator[KeyValue]:
        return iter(self.kvs)

    def __len__(self) -> int:
        return len(self.kvs)

    @property
    def first(self) -> KeyValue | None:
        """The first key-value pair, or None if the result is empty."""
        return self.kvs[0] if self.kvs else None


@dataclass(frozen=True, slots=True)
class PutResult:
    """The result of a put. `header.revision` is the revision of the write."""

    header: Header
    prev_kv: KeyValue | None


@dataclass(frozen=True, slots=True)
class DeleteResult:
    """The result of a delete. `deleted` is the number of keys that were removed."""

    header: Header
    deleted: int
    prev_kvs: tuple[KeyValue, ...]


@dataclass(frozen=True, slots=True)
class TxnResult:
    """The result of a transaction.

    Attributes:
        header: The response header.
        succeeded: True if the `then` branch ran, False if the `otherwise` branch ran.
        responses: The results of that branch's operations, in order.
    """

    header: Header
    succeeded: bool
    responses: tuple[OpResult, ...]


OpResult = PutResult | RangeResult | DeleteResult | TxnResult


@dataclass(frozen=True, slots=True)
class Event:
    """A change to a key. For a deletion, `kv` contains only `key` and `mod_revision`."""

    type: EventType
    kv: KeyValue
    prev_kv: KeyValue | None

    @property
    def is_create(self) -> bool:
        """Whether the event is a put that created the key."""
        return self.type is EventType.PUT and self.kv.create_revision == self.kv.mod_revision

    @property
    def is_delete(self) -> bool:
        """Whether the key was deleted, including by lease expiry."""
        return self.type is EventType.DELETE


@dataclass(frozen=True, slots=True)
class WatchResponse:
    """A batch of events from complete revisions, or a progress notification without events.

    All events up to `revision` have been delivered once this response is received.
    """

    header: Header
    events: tuple[Event, ...]
    revision: int

    @property
    def is_progress(self) -> bool:
        """Whether this is a progress notification, which has no events."""
        return not self.events


@dataclass(frozen=True, slots=True)
class LeaseInfo:
    """A granted or renewed lease. `ttl_s` is at least the server's minimum TTL after a grant."""

    header: Header
    id: int
    ttl_s: int


@dataclass(frozen=True, slots=True)
class LeaseTimes:
    """The remaining and granted TTL of a lease. `ttl_s` is -1 if the lease does not exist."""

    header: Header
    id: int
    ttl_s: int
    granted_ttl_s: int
    keys: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class LeaseList:
    """The IDs of all leases known to the responding member."""

    header: Header
    ids: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Member:
    """A cluster member. A member that has never started has no name or client URLs."""

    id: int
    name: str
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]
    is_learner: bool


@dataclass(frozen=True, slots=True)
class MembersResult:
    """The cluster membership. After `member_add`, `member` is the new member."""

    header: Header
    members: tuple[Member, ...]
    member: Member | None = None


@dataclass(frozen=True, slots=True)
class Alarm:
    """An alarm raised by a member."""

    member_id: int
    type: AlarmType


@dataclass(frozen=True, slots=True)
class AlarmsResult:
    """The alarms that a request listed or changed."""

    header: Header
    alarms: tuple[Alarm, ...]


@dataclass(frozen=True, slots=True)
class Status:
    """The status that a member reports for itself. `leader` is 0 if it has no leader."""

    endpoint: str
    header: Header
    version: str
    storage_version: str
    db_size_bytes: int
    db_in_use_bytes: int
    db_quota_bytes: int
    leader: int
    raft_index: int
    raft_applied_index: int
    raft_term: int
    is_learner: bool
    errors: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class HashResult:
    """The CRC-32C of a member's history up to `hash_revision`; equal on consistent members."""

    header: Header
    hash: int
    compact_revision: int
    hash_revision: int


@dataclass(frozen=True, slots=True)
class EndpointHealth:
    """The result of an endpoint health check. `error` gives the reason for a failure."""

    endpoint: str
    healthy: bool
    took_s: float
    error: str


@dataclass(frozen=True, slots=True)
class SnapshotInfo:
    """A complete, verified snapshot. `size_bytes` includes the trailing checksum."""

    size_bytes: int
    version: str
    sha256: str
    warning: str = ""
    """Why the snapshot may lack acknowledged writes; empty if the member reported nothing."""


def header(message: Any) -> Header:
    """Converts a ResponseHeader."""
    return Header(message.cluster_id, message.member_id, message.revision, message.raft_term)


def key_value(message: Any) -> KeyValue:
    """Converts an mvccpb.KeyValue."""
    return KeyValue(
        message.key,
        message.value,
        message.create_revision,
        message.mod_revision,
        message.version,
        message.lease,
    )


def _optional(message: Any, field: str) -> KeyValue | None:
    return key_value(getattr(message, field)) if message.HasField(field) else None


def range_result(message: Any) -> RangeResult:
    """Converts a RangeResponse."""
    return RangeResult(
        header(message.header), tuple(map(key_value, message.kvs)), message.more, message.count
    )


def put_result(message: Any) -> PutResult:
    """Converts a PutResponse."""
    return PutResult(header(message.header), _optional(message, "prev_kv"))


def delete_result(message: Any) -> DeleteResult:
    """Converts a DeleteRangeResponse."""
    return DeleteResult(
        header(message.header), message.deleted, tuple(map(key_value, message.prev_kvs))
    )


def txn_result(message: Any) -> TxnResult:
    """Converts a TxnResponse, including nested transactions."""
    responses = tuple(
        _OP_RESULTS[kind](getattr(op, kind))
        for op in message.responses
        if (kind := op.WhichOneof("response")) is not None
    )
    return TxnResult(header(message.header), message.succeeded, responses)


_OP_RESULTS: dict[str, Any] = {
    "response_range": range_result,
    "response_put": put_result,
    "response_delete_range": delete_result,
    "response_txn": txn_result,
}


def event(message: Any) -> Event:
    """Converts an mvccpb.Event."""
    return Event(
        EventType.DELETE if message.type else EventType.PUT,
        key_value(message.kv),
        _optional(message, "prev_kv"),
    )


def member(message: Any) -> Member:
    """Converts an etcdserverpb.Member."""
    return Member(
        message.ID,
        message.name,
        tuple(message.peerURLs),
        tuple(message.clientURLs),
        message.isLearner,
    )
