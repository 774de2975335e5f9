"""A FIFO wait queue in the store: the first entry is the owner, and each other waits for its
predecessor.

Each entry is a key attached to its holder's lease. The key's create revision gives the order of
arrival and the fencing token. The key layout and protocol match etcd's concurrency package, so
`etcdctl lock` and `etcdctl elect` share the same queues.
"""

from __future__ import annotations

from dataclasses import dataclass

from kvstore import errors as catalogue
from kvstore.client import operations
from kvstore.client.call import Unary
from kvstore.client.errors import (
    ElectionError,
    KvError,
    LeaseLostError,
    LockTimeoutError,
    Outcome,
    PreconditionError,
)
from kvstore.client.keys import Key, to_bytes
from kvstore.client.recipes.steps import RecipeGenerator, WaitDeleted
from kvstore.client.txn import CreateRevision, Delete, Get, Put, Txn
from kvstore.client.values import (
    KeyValue,
    PutResult,
    RangeResult,
    SortOrder,
    SortTarget,
    TxnResult,
)

__all__ = (
    "Claim",
    "Contender",
    "claim",
    "contenders",
    "create_claim",
    "enqueue",
    "leader",
    "proclaim",
    "queue_key",
    "queue_prefix",
    "range_results",
    "resign",
    "unexpected_response",
    "wait_for_predecessors",
)


@dataclass(frozen=True, slots=True)
class Claim:
    """An entry in a wait queue."""

    key: bytes
    token: int
    """The create revision of `key`: a fencing token that increases with each owner."""
    lease_id: int
    owned: bool
    """Whether the entry is first in the queue."""
    revision: int
    """The store revision at which this state was read."""


@dataclass(frozen=True, slots=True)
class Contender:
    """A client that holds or is waiting for a lock, semaphore or leadership."""

    identifier: bytes
    """The identifier that the client supplied; empty for `etcdctl lock`."""
    key: bytes
    token: int
    """The create revision of `key`, which is the client's fencing token once it is the holder."""
    lease_id: int

    @classmethod
    def of(cls, kv: KeyValue) -> Contender:
        return cls(kv.value, kv.key, kv.create_revision, kv.lease)


def queue_key(name: Key, lease_id: int) -> bytes:
    """Returns the key for the lease `lease_id` in the queue `name`."""
    return queue_prefix(name) + b"%x" % lease_id


def queue_prefix(name: Key) -> bytes:
    """Returns the key prefix of the queue `name`."""
    return to_bytes(name) + b"/"


def enqueue(name: Key, lease_id: int, value: Key = b"") -> RecipeGenerator[Claim]:
    """Joins the queue, or finds this lease's existing entry. Election candidates pass a `value`."""
    return create_claim(queue_key(name, lease_id), queue_prefix(name), lease_id, value)


def create_claim(
    key: bytes, wait_prefix: bytes, lease_id: int, value: Key = b""
) -> RecipeGenerator[Claim]:
    """Like `enqueue`, for an entry at `key` that waits for older keys with the prefix
    `wait_prefix`."""
    oldest = Get(
        wait_prefix,
        prefix=True,
        sort_target=SortTarget.CREATE,
        sort_order=SortOrder.ASCEND,
        limit=1,
    )
    txn = (
        Txn()
        .when(CreateRevision(key) == 0)
        .then(Put(key, value, lease=lease_id), oldest)
        .otherwise(Get(key), oldest)
    )
    # The comparison makes retries safe: a second attempt finds the key that the first one wrote.
    result: TxnResult = yield txn.build().repeatable()
    token = result.header.revision
    match result.responses:
        case (PutResult(), RangeResult() as first) if result.succeeded:
            pass
        case (RangeResult(kvs=(own,)), RangeResult() as first) if not result.succeeded:
            token = own.create_revision
            if own.value != to_bytes(value):
                yield from proclaim(Claim(key, token, lease_id, False, 0), value)
        case _:
            raise unexpected_response()
    owned = first.first is None or first.first.create_revision >= token
    return Claim(key, token, lease_id, owned, result.header.revision)


def unexpected_response() -> KvError:
    """Returns the error for a malformed response, which indicates a faulty server."""
    return KvError(
        "unexpected response from the server: its results do not match the request",
        code=catalogue.Code.INTERNAL,
        outcome=Outcome.UNKNOWN,
    )


def range_results(result: TxnResult, count: int) -> list[RangeResult]:
    """Returns the results of a transaction branch that consists of `count` reads."""
    ranges = [each for each in result.responses if isinstance(each, RangeResult)]
    if len(ranges) != count or len(result.responses) != count:
        raise unexpected_response()
    return ranges


def wait_for_predecessors(behind: bytes, place: Claim) -> RecipeGenerator[Claim]:
    """Waits until all older keys with the prefix `behind` have been deleted.

    Raises PreconditionError if the predecessor uses the same lease, which would deadlock.
    """
    while True:
        ahead: RangeResult = yield operations.range(
            behind,
            prefix=True,
            limit=1,
            sort_target=SortTarget.CREATE,
            sort_order=SortOrder.DESCEND,
            max_create_revision=place.token - 1,
        )
        predecessor = ahead.first
        if predecessor is None:
            break
        if predecessor.lease == place.lease_id:
            raise PreconditionError(
                f"lease {place.lease_id:x} is already queued as {_text(predecessor.key)} and would "
                "wait for itself; release that first, or use another lease"
            )
        try:
            yield WaitDeleted(predecessor.key, ahead.header.revision + 1)
        except LockTimeoutError as error:
            holder = f"{_text(predecessor.value)}, " if predecessor.value else ""
            raise LockTimeoutError(
                f"waiting for {holder}key {_text(predecessor.key)}, lease {predecessor.lease:x}",
                outcome=error.outcome,
            ) from error
    own: RangeResult = yield operations.range(place.key)
    if own.first is None or own.first.create_revision != place.token:
        raise LeaseLostError(
            f"key {_text(place.key)} is no longer in the wait queue: lease {place.lease_id:x} was "
            "lost, or the key was deleted"
        )
    return Claim(place.key, place.token, place.lease_id, True, own.header.revision)


def _text(value: bytes) -> str:
    return value.decode(errors="backslashreplace")


def claim(
    name: Key, lease_id: int, value: Key = b"", *, wait: bool = True
) -> RecipeGenerator[Claim | None]:
    """Joins the queue and waits to become the owner. Returns None instead if `wait` is false."""
    place = yield from enqueue(name, lease_id, value)
    if place.owned:
        return place
    return (yield from wait_for_predecessors(queue_prefix(name), place)) if wait else None


def proclaim(place: Claim, value: Key) -> RecipeGenerator[int]:
    """Updates a candidate's value and returns the new revision.

    Raises ElectionError if the candidate's key is gone.
    """
    txn = (
        Txn()
        .when(CreateRevision(place.key) == place.token)
        .then(Put(place.key, value, lease=place.lease_id))
    )
    result: TxnResult = yield txn.build()
    if not result.succeeded:
        raise ElectionError(catalogue.ELECTION_NOT_LEADER.message)
    return result.header.revision


def resign(place: Claim) -> RecipeGenerator[None]:
    """Leaves the queue. Does nothing if the key has since been deleted or recreated."""
    txn = Txn().when(CreateRevision(place.key) == place.token).then(Delete(place.key))
    yield txn.build().repeatable()


def leader(name: Key) -> Unary[RangeResult]:
    """Returns the request that reads the first entry of the queue."""
    return operations.range(
        queue_prefix(name),
        prefix=True,
        limit=1,
        sort_target=SortTarget.CREATE,
        sort_order=SortOrder.ASCEND,
    )


def contenders(prefix: bytes) -> RecipeGenerator[tuple[Contender, ...]]:
    """Returns the contenders whose keys start with `prefix`, in order of arrival."""
    result: RangeResult = yield operations.range(
        prefix, prefix=True, sort_target=SortTarget.CREATE, sort_order=SortOrder.ASCEND
    )
    return tuple(map(Contender.of, result.kvs))
