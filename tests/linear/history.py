"""Types for recording requests, responses and watch streams with their timestamps.

The simulator and the process tests record these types, and all checkers in this package read them.
Keys and values are bytes. Timestamps are integer nanoseconds from one monotonic clock, virtual or
real. Only their order matters.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, Literal

TO_THE_END = b"\0"  # as a range end, selects all keys from the start key on

Target = Literal["value", "version", "create", "mod", "lease"]
Relation = Literal["=", "!=", "<", ">"]
Kind = Literal["put", "delete"]


class Outcome(Enum):
    """The outcome of a request, as known to the client."""

    OK = "ok"
    REFUSED = "refused"  # failed with an error that guarantees that it never takes effect
    # timed out or disconnected: may take effect at most once, at any later time
    UNKNOWN = "unknown"


# ---- Requests ----


@dataclass(frozen=True, slots=True)
class Put:
    key: bytes
    value: bytes
    lease: int = 0


@dataclass(frozen=True, slots=True)
class Range:
    """A read of a range, or of one key if `end` is None. Revision 0 reads the current state."""

    key: bytes
    end: bytes | None = None
    serializable: bool = False
    revision: int = 0
    limit: int = 0
    count_only: bool = False


@dataclass(frozen=True, slots=True)
class Delete:
    key: bytes
    end: bytes | None = None


@dataclass(frozen=True, slots=True)
class Compare:
    """A transaction condition. `operand` is bytes for the target "value" and an integer
    otherwise."""

    key: bytes
    target: Target
    relation: Relation
    operand: bytes | int


@dataclass(frozen=True, slots=True)
class Txn:
    compares: tuple[Compare, ...] = ()
    success: tuple[Put | Range | Delete | Txn, ...] = ()
    failure: tuple[Put | Range | Delete | Txn, ...] = ()


@dataclass(frozen=True, slots=True)
class Compact:
    revision: int


@dataclass(frozen=True, slots=True)
class LeaseGrant:
    """A lease grant. The client chooses the ID, or the recorder copies it from the response."""

    lease_id: int
    ttl_s: int


@dataclass(frozen=True, slots=True)
class LeaseRevoke:
    lease_id: int
    ttl_s: int = 0  # unused; gives both lease requests the same fields


Request = Put | Range | Delete | Txn | Compact | LeaseGrant | LeaseRevoke

# ---- Responses ----


@dataclass(frozen=True, slots=True)
class KV:
    """A key-value pair. `create` and `mod` are revisions, and `lease` is 0 if there is none."""

    key: bytes
    value: bytes
    create: int
    mod: int
    version: int
    lease: int = 0


@dataclass(frozen=True, slots=True)
class Response:
    """A response with its header revision.

    `parts` holds the responses to the operations of a transaction's branch, in order. Their
    revision may be 0, which means unspecified.
    """

    revision: int
    kvs: tuple[KV, ...] = ()
    count: int = 0
    deleted: int = 0
    succeeded: bool | None = None
    parts: tuple[Response, ...] = ()


@dataclass(slots=True)
class Operation:
    """One client request, timed from just before it was sent until just after its response.

    If no response arrived, the outcome is UNKNOWN and `ret` is None, which counts as infinitely
    late. `error` is the server's exact message. Models other than the store model define their own
    request and response types.
    """

    client: int
    call: int
    request: Any
    ret: int | None = None
    outcome: Outcome = Outcome.UNKNOWN
    response: Any = None
    error: str = ""


# ---- Watches ----


@dataclass(frozen=True, slots=True)
class Event:
    """A change to one key. For a delete, `kv` holds only the key and the revision in `mod`."""

    kind: Kind
    kv: KV
    prev: KV | None = None


# The event log: every revision that changed a key, in order, with all of its events.
RevisionLog = Sequence[tuple[int, tuple[Event, ...]]]


@dataclass(frozen=True, slots=True)
class WatchResponse:
    """A watch response received at time `at`. `fragment` means that more fragments follow."""

    at: int
    revision: int
    events: tuple[Event, ...] = ()
    progress: bool = False
    fragment: bool = False
    canceled: bool = False
    compact_revision: int = 0
    created: bool = False


@dataclass(slots=True)
class WatchRecord:
    """The responses that a client received on one watch, from creation until the stream closed.

    A client that reconnects starts a new record at the revision from which it resumes. `filters`
    holds the excluded event types ("put", "delete").
    """

    client: int
    key: bytes
    end: bytes | None
    start_revision: int
    prev_kv: bool = False
    filters: frozenset[str] = frozenset()
    responses: list[WatchResponse] = field(default_factory=list)


def covers(key: bytes, end: bytes | None, candidate: bytes) -> bool:
    """Returns whether the range given by `key` and `end` contains `candidate`."""
    if end is None:
        return candidate == key
    return candidate >= key and (end == TO_THE_END or candidate < end)


def deleted(key: bytes, revision: int) -> KV:
    """Returns the key-value pair of a delete event."""
    return KV(key, b"", 0, revision, 0)
