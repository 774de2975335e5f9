"""Reads and writes Consul KV entries in the store.

A write is evaluated against this member's local state and committed on the condition that this
state is still current. If the condition fails, or the write appears to be a no-op, it is evaluated
again after a linearizable read. A simple write therefore waits for only one log entry, and a
lagging member never wrongly returns "false".

Clients need the same permissions as for the underlying keys in the etcd API. As in Consul, listings
omit keys that the client may not read.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, NamedTuple, Protocol

from kvstore.doors.consul import limits
from kvstore.doors.consul.kv_operations import (
    READING,
    TREES,
    Draft,
    Impossible,
    Operation,
    Outcome,
    Unmet,
)
from kvstore.doors.consul.lock_delays import LockDelays
from kvstore.doors.consul.response import bytes_of, refusal_of
from kvstore.doors.consul.storage import Ranges, read_ranges, readable, unchanged_since, write
from kvstore.doors.grpc.keys import deleting, putting, unchanged
from kvstore.doors.http.surroundings import Surroundings
from kvstore.errors import Code, EtcdError
from kvstore.model.consul_keys import (
    LOCKS,
    NOTES,
    PENDING,
    SESSIONS,
    Entry,
    Found,
    Pair,
    Session,
    found_of,
    lease_of,
    note_of,
    prefix_end,
)
from kvstore.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
)
from kvstore.registry.errors import CONTENDED
from kvstore.registry.rights import ASKER

__all__ = ("Beside", "Denied", "KeyStore", "Read", "transaction")

Take = Callable[[int], None]
"""Accounts for a number of bytes read. Raises if the budget is exceeded."""
_TOO_MUCH: Final = EtcdError(
    Code.RESOURCE_EXHAUSTED,
    "the prefix holds too much data, or other large reads are in progress; read narrower prefixes "
    "one at a time",
)


class Denied(Impossible):
    """The client lacks permission for the operation."""


class Read(NamedTuple):
    """Entries as of a revision."""

    revision: int
    entries: Sequence[Entry]


class Beside(Protocol):
    """Non-KV operations that belong to the same transaction."""

    @property
    def only_reads(self) -> bool:
        """Whether all the operations are reads."""

    @property
    def errors(self) -> Sequence[object]:
        """Errors from the last call to `draft`."""

    async def draft(self, *, sure: bool) -> TxnRequest:
        """Evaluates the operations and returns their conditions and writes. Uses this member's
        local state, or a linearizable read if `sure` is set."""


class KeyStore:
    """Access to Consul KV entries on one member."""

    def __init__(self, surroundings: Surroundings, delays: LockDelays) -> None:
        self._node = surroundings.node
        self._callers = surroundings.callers
        self._prefix = surroundings.consul_kv_prefix.encode()
        self._delays = delays
        self._taken = 0
        """Total bytes held by prefix reads in progress."""

    # ---- reading ---------------------------------------------------------------------------

    def scope(self, key: bytes, *, tree: bool) -> Ranges:
        """Returns the ranges to watch for changes to a key or, with `tree`, a prefix."""
        return [
            (start + key, prefix_end(start + key) if tree else b"")
            for start in (self._prefix, LOCKS)
        ]

    def permit(self, key: bytes, *, tree: bool = False, writing: bool = False) -> None:
        """Raises unless the client may read the key or prefix and, with `writing`, write it."""
        users = self._node.users
        if users.state.enabled:
            start = self._prefix + key
            end = prefix_end(start) if tree else b""
            users.permit_range(ASKER.get(), start, end)
            if writing:
                users.permit_writing(ASKER.get(), start, end)

    @contextmanager
    def reading(self) -> Iterator[Take]:
        """Limits the total size of concurrent prefix reads."""
        taken = 0

        def take(size: int) -> None:
            nonlocal taken
            taken += size
            self._taken += size
            if self._taken > limits.FOLDERS_BYTES_MAX:
                raise _TOO_MUCH

        try:
            yield take
        finally:
            self._taken -= taken

    async def key(self, key: bytes, *, stale: bool = False) -> Read:
        """Reads one key. The result is empty if it does not exist."""
        self.permit(key)
        revision, answers = await read_ranges(self._node, _parts(self._prefix, key), stale=stale)
        entry = _found(key, answers).entry
        return Read(revision, () if entry is None else (entry,))

    async def tree(self, prefix: bytes, take: Take, *, stale: bool = False) -> Read:
        """Returns the entries with a prefix that the client may read, sorted by key."""
        revision, found = await self._tree(prefix, take, stale=stale)
        return Read(revision, [each.entry for each in found.values() if each.entry is not None])

    async def names(self, prefix: bytes, take: Take, *, stale: bool = False) -> Read:
        """Returns the same keys as `tree`, without values, flags or locks."""
        revision = 0
        entries: list[Entry] = []
        cut = len(self._prefix)
        start = self._prefix + prefix
        async for at, kvs in self._pages(start, take, stale=stale, keys_only=True):
            revision = at
            entries += [Entry(kv.key[cut:]) for kv in readable(self._callers.rights(), kvs)]
        return Read(revision, entries)

    async def _tree(
        self, prefix: bytes, take: Take, *, revision: int = 0, stale: bool = False
    ) -> tuple[int, dict[bytes, Found]]:
        """Reads all keys with a prefix at a single revision."""
        found: dict[bytes, Found] = {}
        notes: dict[bytes, Pair] | None = None
        locks: dict[bytes, Pair] = {}
        at = revision
        cut = len(self._prefix)
        start = self._prefix + prefix
        async for newest, kvs in self._pages(start, take, revision=revision, stale=stale):
            at = revision or newest
            if notes is None:
                notes = await self._beside(NOTES, prefix, take, at)
                locks = await self._beside(LOCKS, prefix, take, at)
            for kv in readable(self._callers.rights(), kvs):
                key = kv.key[cut:]
                found[key] = found_of(key, _pair(kv), notes.get(key), locks.get(key))
        return at, found

    async def _beside(
        self, start: bytes, prefix: bytes, take: Take, revision: int
    ) -> dict[bytes, Pair]:
        pairs: dict[bytes, Pair] = {}
        async for _, kvs in self._pages(start + prefix, take, revision=revision):
            pairs.update((kv.key[len(start) :], _pair(kv)) for kv in kvs)
        return pairs

    async def _pages(
        self,
        start: bytes,
        take: Take,
        *,
        revision: int = 0,
        stale: bool = False,
        keys_only: bool = False,
    ) -> AsyncIterator[tuple[int, Any]]:
        """Yields the key-value pairs with prefix `start` in pages, all at the same revision."""
        request = RangeRequest(
            key=start,
            range_end=prefix_end(start),
            revision=revision,
            serializable=stale or revision > 0,
            keys_only=keys_only,
        )
        async for at, body, _ in self._node.range_chunks(request, limits.PAGE_BYTES):
            take(len(body))
            yield at, RangeResponse.FromString(body).kvs

    # ---- writing -------------------------------------------------------------------------

    async def change(
        self, operations: Sequence[Operation], beside: Beside | None = None
    ) -> tuple[int, Outcome]:
        """Runs the operations atomically and returns the revision and the outcome.

        `beside` holds further operations to commit in the same transaction.
        """
        denied = self._denied(operations)
        if denied and beside is None:
            return 0, Outcome([], denied)
        sure = all(each.verb in READING for each in operations)
        sure = sure and (beside is None or beside.only_reads)
        for _ in range(limits.CHANGE_ATTEMPTS):
            with self.reading() as take:
                revision, draft = await self._draft(operations, take, stale=not sure)
            outcome = draft.run(operations)
            if denied:
                outcome = Outcome([], denied)
            more = await beside.draft(sure=sure) if beside is not None else None
            request = None
            if not outcome.errors and (beside is None or not beside.errors):
                always = more is not None and bool(more.success)
                request = transaction(draft, self._prefix, revision, always=always)
                if request is not None and more is not None:
                    request.MergeFrom(more)
            if request is not None:
                written = await write(self._node, request)
                if written:
                    return written, _as_of(written, outcome)
            elif sure:
                return revision, outcome
            sure = True
        raise CONTENDED

    def _denied(self, operations: Sequence[Operation]) -> list[tuple[int, Unmet]]:
        denied: list[tuple[int, Unmet]] = []
        for place, each in enumerate(operations):
            try:
                self.permit(each.key, tree=each.verb in TREES, writing=each.verb not in READING)
            except EtcdError as error:
                denied.append((place, Denied(refusal_of(error).text)))
        return denied

    async def _draft(
        self, operations: Sequence[Operation], take: Take, *, stale: bool
    ) -> tuple[int, Draft]:
        """Reads all the state that the operations refer to."""
        keys = list({each.key: None for each in operations if each.verb not in TREES})
        sessions = list({each.session: None for each in operations if each.verb == "lock"})
        cleared = list({each.key: None for each in operations if each.verb == "delete-tree"})
        folders = [start + key for key in cleared for start in (NOTES, LOCKS)]
        folders = [each for each in folders if self._may_write(each, prefix_end(each))]
        wanted = [part for key in keys for part in _parts(self._prefix, key)]
        wanted += [RangeRequest(key=SESSIONS + bytes_of(each)) for each in sessions]
        wanted += [
            RangeRequest(key=each, range_end=prefix_end(each), limit=1, keys_only=True)
            for each in folders
        ]
        revision, answers = await read_ranges(self._node, wanted, stale=stale)
        rest = iter(answers)
        found = {key: _found(key, [next(rest), next(rest), next(rest)]) for key in keys}
        told = {each: _session(next(rest)) for each in sessions}
        beside = {each for each in folders if next(rest).kvs}
        for each in operations:
            if each.verb == "get-tree":
                found.update((await self._tree(each.key, take, revision=revision))[1])
        found = {key: self._within_reach(key, each) for key, each in found.items()}
        known = {id_: session for id_, session in told.items() if session is not None}
        return revision, Draft(found, known, self._delays.holds, beside)

    def _within_reach(self, key: bytes, found: Found) -> Found:
        """Omits a metadata key or lock key that the client may not delete. Such keys outlive the
        value and are then ignored."""
        note = found.note if self._may_write(NOTES + key) else 0
        lock = found.lock if self._may_write(LOCKS + key) else 0
        return found._replace(note=note, lock=lock)

    def _may_write(self, key: bytes, end: bytes = b"") -> bool:
        rights = self._callers.rights()
        return rights is None or rights.writing.covers(key, end)


def _parts(prefix: bytes, key: bytes) -> list[RangeRequest]:
    return [RangeRequest(key=start + key) for start in (prefix, NOTES, LOCKS)]


def _found(key: bytes, answers: Sequence[RangeResponse]) -> Found:
    value, note, lock = (_pair(each.kvs[0]) if each.kvs else None for each in answers)
    return found_of(key, value, note, lock)


def _pair(kv: Any) -> Pair:
    return Pair(kv.value, kv.create_revision, kv.mod_revision, kv.lease)


def _session(answer: RangeResponse) -> Session | None:
    return Session.read(answer.kvs[0].value) if answer.kvs else None


def _as_of(revision: int, outcome: Outcome) -> Outcome:
    """Fills the commit revision into the results."""

    def told(entry: Entry) -> Entry:
        if entry.modified != PENDING:
            return entry
        created = revision if entry.created == PENDING else entry.created
        return entry._replace(created=created, modified=revision)

    return outcome._replace(
        results=[(place, told(entry), shown) for place, entry, shown in outcome.results]
    )


# ---- building the store transaction --------------------------------------------------------------


def transaction(
    draft: Draft, prefix: bytes, revision: int, *, always: bool = False
) -> TxnRequest | None:
    """Returns the transaction that commits `draft` if its read set is unchanged since `revision`.

    Returns None if there are no writes, unless `always` is set, in which case the transaction has
    only conditions. `prefix` is the key prefix of the values.
    """
    changed = draft.changed()
    if not (changed or draft.cleared or always):
        return None
    request = TxnRequest(compare=_conditions(draft, prefix, revision))
    for folder in draft.cleared:
        starts = (prefix, *(start for start in (NOTES, LOCKS) if start + folder in draft.beside))
        for key in (start + folder for start in starts):
            tree = DeleteRangeRequest(key=key, range_end=prefix_end(key))
            request.success.append(RequestOp(request_delete_range=tree))
    for found, entry, key in changed:
        request.success.extend(_gone(found, key, prefix) if entry is None else ())
        request.success.extend(_written(found, entry, prefix) if entry is not None else ())
    return request


def _conditions(draft: Draft, prefix: bytes, revision: int) -> Iterator[Compare]:
    for folder in draft.relies_on_trees:
        yield unchanged_since(revision, prefix + folder, prefix_end(prefix + folder))
    for key in draft.relies_on_values:
        entry = draft.found[key].entry
        modified = entry.modified if entry is not None else 0
        yield unchanged(prefix + key, modified)
    for key in draft.relies_on_locks:
        yield unchanged(LOCKS + key, draft.found[key].lock)
    for found, entry, key in draft.changed():
        # Do not accidentally detach a value from the lease of the session that will delete it.
        if entry is not None and key not in draft.relies_on_values:
            yield Compare(key=prefix + key, target=Compare.LEASE, lease=found.lease)


def _written(found: Found, entry: Entry, prefix: bytes) -> Iterator[RequestOp]:
    key = entry.key
    before = found.entry
    if before is not None and entry.created == PENDING:  # deleted and then recreated
        yield from _gone(found, key, prefix)
        before = None
    held = lease_of(entry.session)
    lease = held if entry.ends_with_session else 0
    yield putting(prefix + key, entry.value, lease)
    note = note_of(entry)
    if note:
        yield putting(NOTES + key, note, lease)
    elif found.note and before is not None:
        yield deleting(NOTES + key)
    if entry.session != (before.session if before is not None else ""):
        if entry.session:
            yield putting(LOCKS + key, entry.session.encode(), held)
        else:
            yield deleting(LOCKS + key)


def _gone(found: Found, key: bytes, prefix: bytes) -> Iterator[RequestOp]:
    yield deleting(prefix + key)
    if found.note:
        yield deleting(NOTES + key)
    if found.lock:
        yield deleting(LOCKS + key)
