"""The result types that a member returns to the API layer."""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

from kvstore.base.protobuf_wire import bytes_field, int_field
from kvstore.store.statemachine import ApplyResult, BatchOutcome, MemberRecord, read_outcomes

__all__ = (
    "ReadResult",
    "BatchResult",
    "HashResult",
    "LeaseTimes",
    "MemberRecord",
    "MemberStatus",
    "Response",
    "decode_batch_result",
    "encode_header",
    "encode_renewal",
)


class ReadResult(NamedTuple):
    """The result of a read: the revision for the header, and the encoded response without it."""

    revision: int
    body: bytes


Response = ReadResult | ApplyResult
"""The result of a read or a write. Both have a `revision` and a `body`."""


class BatchResult(NamedTuple):
    """The result of a batch: the resulting store revision and the outcome of each item."""

    revision: int
    outcomes: list[BatchOutcome]


def decode_batch_result(result: ApplyResult) -> BatchResult:
    """Decodes the result of a batch entry."""
    return BatchResult(result.revision, read_outcomes(result.body))


class LeaseTimes(NamedTuple):
    """A lease's remaining and granted TTL in seconds, or -1 and 0 if it does not exist."""

    ttl: int
    granted_ttl: int
    keys: list[bytes]


class HashResult(NamedTuple):
    """A hash of the state at `hash_revision`, for comparison between members."""

    revision: int
    hash: int
    compact_revision: int
    hash_revision: int


class MemberStatus(NamedTuple):
    """The member status that `etcdctl endpoint status` reports."""

    version: str
    db_size: int
    db_in_use: int
    leader: int
    raft_index: int
    raft_term: int
    applied_index: int
    errors: list[str]
    is_learner: bool
    storage_version: str
    quota: int


class RaftPosition(NamedTuple):
    """A member's own report of its Raft state."""

    leader: int
    """The ID of its leader, or 0 if it has none."""
    term: int
    last_index: int
    commit_index: int
    last_contact_ms: int
    """Time since the leader's last message, in whole heartbeat intervals."""
    impaired: int
    """1 if the member is fenced or its disk is failing, otherwise 0."""


def encode_header(cluster_id: int, member_id: int, revision: int, term: int) -> bytes:
    """Encodes the `header` field (number 1) of a response, omitting zero values like protobuf."""
    return bytes_field(
        1, _encode_ids(cluster_id, member_id) + int_field(3, revision) + _encode_term(term)
    )


def encode_renewal(lease_id: int, ttl_s: int) -> bytes:
    """Encodes a LeaseKeepAliveResponse without its header."""
    return int_field(2, lease_id) + int_field(3, ttl_s)


@lru_cache(maxsize=16)
def _encode_ids(cluster_id: int, member_id: int) -> bytes:
    """Encodes the constant part of a header. Cached, because IDs are long varints."""
    return int_field(1, cluster_id) + int_field(2, member_id)


@lru_cache(maxsize=16)
def _encode_term(term: int) -> bytes:
    """Encodes the term field of a header."""
    return int_field(4, term)
