"""A reference model of an etcd store, which computes the expected response to each request.

`apply(store, request)` is a pure function. A `Store` is immutable and can be compared and hashed in
constant time, as the linearizability search requires: its content is a chain of commits, and equal
chains are the same object.

The model is based only on etcd's API reference, so that it does not share bugs with the server.
Revisions start at 1. A request that changes anything creates exactly one revision. A put after a
delete starts a new generation. All comparisons of a transaction, including nested ones, see the
state before the transaction.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from tests.linear.history import (
    KV,
    Compact,
    Compare,
    Delete,
    Event,
    LeaseGrant,
    LeaseRevoke,
    Put,
    Range,
    Request,
    Response,
    Txn,
    covers,
    deleted,
)

COMPACTED = "etcdserver: mvcc: required revision has been compacted"
FUTURE = "etcdserver: mvcc: required revision is a future revision"
LEASE_NOT_FOUND = "etcdserver: requested lease not found"
LEASE_EXISTS = "etcdserver: lease already exists"

FIRST_REVISION = 1  # the revision of an empty store
NEVER_COMPACTED = -1


@dataclass(frozen=True, slots=True)
class Rejection:
    """The result of a rejected request, which leaves the store unchanged."""

    error: str


class Commit:
    """The keys at one revision, linked to the earlier revisions.

    `changes` holds the written pairs in order, with version 0 for a deletion. `then` returns the
    same object for the same changes, so commits are equal only if they are identical. `jump` is a
    skip pointer that reaches any earlier revision in a logarithmic number of steps.
    """

    __slots__ = ("changes", "child", "jump", "keys", "others", "parent", "revision")

    def __init__(
        self, keys: Mapping[bytes, KV], changes: tuple[KV, ...] = (), parent: Commit | None = None
    ) -> None:
        self.keys = keys
        self.changes = changes
        self.parent = parent
        self.child: Commit | None = None
        self.others: dict[tuple[KV, ...], Commit] | None = None  # few commits have a second child
        if parent is None:
            self.revision = FIRST_REVISION
            self.jump = self
            return
        self.revision = parent.revision + 1
        near, far = parent.jump, parent.jump.jump
        even = parent.revision - near.revision == near.revision - far.revision
        self.jump = far if even else parent

    def then(self, changes: tuple[KV, ...], keys: Mapping[bytes, KV]) -> Commit:
        """Returns the commit for the next revision. `keys` is the complete content after the
        changes."""
        if self.child is None:
            self.child = Commit(keys, changes, self)
        if self.child.changes == changes:
            return self.child
        if self.others is None:
            self.others = {}
        child = self.others.get(changes)
        if child is None:
            child = self.others[changes] = Commit(keys, changes, self)
        return child

    def at(self, revision: int) -> Commit:
        """Returns the commit of `revision`, which must be between the first revision and this
        one."""
        found = self
        while found.revision > revision:
            if found.jump.revision >= revision:
                found = found.jump
            else:
                assert found.parent is not None
                found = found.parent
        return found

    def events(self) -> tuple[Event, ...]:
        """Returns the watch events of this revision, including previous values."""
        before = self.parent.keys if self.parent is not None else {}
        return tuple(
            Event("put" if kv.version else "delete", kv, before.get(kv.key)) for kv in self.changes
        )


class Store(NamedTuple):
    """The state of a store: its content, compaction revision and active leases."""

    head: Commit
    compacted: int = NEVER_COMPACTED
    leases: frozenset[int] = frozenset()

    @property
    def revision(self) -> int:
        return self.head.revision


def empty() -> Store:
    return Store(Commit({}))


def apply(store: Store, request: Request) -> tuple[Store, Response | Rejection]:
    """Returns the new store and the response. The store is unchanged if the request has no
    effect."""
    return _APPLY[type(request)](store, request)


def log_of(store: Store) -> list[tuple[int, tuple[Event, ...]]]:
    """Returns every revision that changed a key, with its events."""
    log: list[tuple[int, tuple[Event, ...]]] = []
    commit = store.head
    while commit.parent is not None:
        if commit.changes:
            log.append((commit.revision, commit.events()))
        commit = commit.parent
    return log[::-1]


def agrees(expected: Response, actual: Response) -> bool:
    """Returns whether two responses are equal, allowing nested responses to omit their revision."""
    if expected == actual:
        return True
    if not expected.parts or len(expected.parts) != len(actual.parts):
        return False
    return (
        expected.revision == actual.revision
        and expected.succeeded == actual.succeeded
        and all(
            agrees(_match_revision(mine, theirs), theirs)
            for mine, theirs in zip(expected.parts, actual.parts, strict=True)
        )
    )


def _match_revision(expected: Response, actual: Response) -> Response:
    if actual.revision:
        return expected
    return Response(
        0, expected.kvs, expected.count, expected.deleted, expected.succeeded, expected.parts
    )


# ---- Reads and writes ----


def read(keys: Mapping[bytes, KV], request: Range, revision: int) -> Response:
    """Returns the response to a read of `keys`, with `revision` in the header."""
    if request.end is None:
        kv = keys.get(request.key)
        found: tuple[KV, ...] = () if kv is None else (kv,)
    else:
        names = sorted(name for name in keys if covers(request.key, request.end, name))
        found = tuple(keys[name] for name in names)
    count = len(found)
    if request.count_only:
        found = ()
    elif request.limit > 0:
        found = found[: request.limit]
    return Response(revision, found, count)


class _WriteTxn:
    """The uncommitted changes of one request."""

    __slots__ = ("base", "changes", "keys")

    def __init__(self, base: Commit) -> None:
        self.base = base
        self.keys: dict[bytes, KV] = dict(base.keys)
        self.changes: list[KV] = []

    @property
    def revision(self) -> int:
        """The header revision at this point: the new revision once anything has changed."""
        return self.base.revision + bool(self.changes)

    def put(self, request: Put) -> Response:
        revision = self.base.revision + 1
        old = self.keys.get(request.key)
        create, version = (old.create, old.version + 1) if old else (revision, 1)
        kv = KV(request.key, request.value, create, revision, version, request.lease)
        self.keys[request.key] = kv
        self.changes.append(kv)
        return Response(revision)

    def delete(self, names: list[bytes]) -> Response:
        for name in names:
            del self.keys[name]
            self.changes.append(deleted(name, self.base.revision + 1))
        return Response(self.revision, deleted=len(names))

    def delete_range(self, request: Delete) -> Response:
        if request.end is None:
            return self.delete([request.key] if request.key in self.keys else [])
        return self.delete(sorted(n for n in self.keys if covers(request.key, request.end, n)))

    def commit(self) -> Commit:
        if not self.changes:
            return self.base
        return self.base.then(tuple(self.changes), self.keys)


def _rejection(store: Store, request: Put | Range | Delete) -> Rejection | None:
    """Returns the error for a single operation in this state, or None if it is valid."""
    if isinstance(request, Range) and request.revision > 0:
        if request.revision > store.revision:
            return Rejection(FUTURE)
        if request.revision < store.compacted:
            return Rejection(COMPACTED)
    if isinstance(request, Put) and request.lease and request.lease not in store.leases:
        return Rejection(LEASE_NOT_FOUND)
    return None


def _range(store: Store, request: Range) -> tuple[Store, Response | Rejection]:
    rejection = _rejection(store, request)
    if rejection is not None:
        return store, rejection
    head = store.head
    commit = head.at(request.revision) if request.revision > 0 else head
    return store, read(commit.keys, request, head.revision)


def _put(store: Store, request: Put) -> tuple[Store, Response | Rejection]:
    rejection = _rejection(store, request)
    if rejection is not None:
        return store, rejection
    write_txn = _WriteTxn(store.head)
    response = write_txn.put(request)
    return Store(write_txn.commit(), store.compacted, store.leases), response


def _delete(store: Store, request: Delete) -> tuple[Store, Response | Rejection]:
    write_txn = _WriteTxn(store.head)
    response = write_txn.delete_range(request)
    return store._replace(head=write_txn.commit()), response


# ---- Transactions ----

_RELATIONS: dict[str, Callable[[Any, Any], bool]] = {
    "=": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    ">": operator.gt,
}


class _Choice(NamedTuple):
    """An evaluated transaction. `plan` has one item per operation of the chosen branch."""

    succeeded: bool
    plan: tuple[_Choice | Put | Range | Delete, ...]


def holds(keys: Mapping[bytes, KV], compare: Compare) -> bool:
    """Evaluates a comparison. For a missing key, numeric fields are 0 and value comparisons
    fail."""
    kv = keys.get(compare.key)
    if compare.target == "value":
        return kv is not None and _RELATIONS[compare.relation](kv.value, compare.operand)
    number = 0 if kv is None else getattr(kv, compare.target)
    return _RELATIONS[compare.relation](number, compare.operand)


def _choose(keys: Mapping[bytes, KV], txn: Txn) -> _Choice:
    succeeded = all(holds(keys, compare) for compare in txn.compares)
    branch = txn.success if succeeded else txn.failure
    plan = tuple(_choose(keys, one) if isinstance(one, Txn) else one for one in branch)
    return _Choice(succeeded, plan)


def _first_rejection(store: Store, choice: _Choice) -> Rejection | None:
    for one in choice.plan:
        if isinstance(one, _Choice):
            rejection = _first_rejection(store, one)
        else:
            rejection = _rejection(store, one)
        if rejection is not None:
            return rejection
    return None


def _execute(write_txn: _WriteTxn, choice: _Choice) -> Response:
    parts: list[Response] = []
    for one in choice.plan:
        if isinstance(one, _Choice):
            parts.append(_execute(write_txn, one))
        elif isinstance(one, Put):
            parts.append(write_txn.put(one))
        elif isinstance(one, Delete):
            parts.append(write_txn.delete_range(one))
        elif one.revision > 0:  # a historical read does not see this transaction's changes
            parts.append(read(write_txn.base.at(one.revision).keys, one, write_txn.revision))
        else:
            parts.append(read(write_txn.keys, one, write_txn.revision))
    return Response(write_txn.revision, succeeded=choice.succeeded, parts=tuple(parts))


def _txn(store: Store, request: Txn) -> tuple[Store, Response | Rejection]:
    choice = _choose(store.head.keys, request)
    rejection = _first_rejection(store, choice)
    if rejection is not None:
        return store, rejection
    write_txn = _WriteTxn(store.head)
    response = _execute(write_txn, choice)
    return store._replace(head=write_txn.commit()), response


# ---- Compaction and leases ----


def _compact(store: Store, request: Compact) -> tuple[Store, Response | Rejection]:
    if request.revision > store.revision:
        return store, Rejection(FUTURE)
    if request.revision <= store.compacted:
        return store, Rejection(COMPACTED)
    return store._replace(compacted=request.revision), Response(store.revision)


def attached(keys: Mapping[bytes, KV], lease_id: int) -> list[bytes]:
    """Returns the sorted keys that are attached to a lease."""
    return sorted(name for name, kv in keys.items() if kv.lease == lease_id)


def _lease_grant(store: Store, request: LeaseGrant) -> tuple[Store, Response | Rejection]:
    # A lease without keys can expire unobserved, so only one with keys is known to exist.
    if request.lease_id in store.leases and attached(store.head.keys, request.lease_id):
        return store, Rejection(LEASE_EXISTS)
    leases = store.leases | {request.lease_id}
    return store._replace(leases=leases), Response(store.revision)


def _lease_revoke(store: Store, request: LeaseRevoke) -> tuple[Store, Response | Rejection]:
    if request.lease_id not in store.leases:
        return store, Rejection(LEASE_NOT_FOUND)
    write_txn = _WriteTxn(store.head)
    write_txn.delete(attached(write_txn.keys, request.lease_id))
    after = store._replace(head=write_txn.commit(), leases=store.leases - {request.lease_id})
    return after, Response(after.revision)


_APPLY: dict[type, Callable[[Store, Any], tuple[Store, Response | Rejection]]] = {
    Range: _range,
    Put: _put,
    Delete: _delete,
    Txn: _txn,
    Compact: _compact,
    LeaseGrant: _lease_grant,
    LeaseRevoke: _lease_revoke,
}
