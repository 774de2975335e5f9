"""Reads and writes Consul KV entries in the store.

A write is evaluated against this member's local state and committed on the condition that this
state is still current. If the condition fails, or the write appears to be a no-op, it is evaluated
again after a linearizable read. A simple write therefore waits for only one log entry, and a
lagging member never wrongly returns "false".

Lock delays and the set of services on a node cannot be expressed as conditions. Lock acquisitions
and catalog operations therefore always start with a linearizable read.

Users need the same permissions as for the underlying keys in the etcd API. As in Consul, listings
omit keys that the client may not read.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from kvstore.base.audit_notes import CURRENT, note_change, note_error, note_kind
from kvstore.errors import PERMISSION_DENIED, Code, EtcdError
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.acl import (
    Authorizer,
    is_record_visible,
)
from kvstore.extensions.consul.kv_operations import (
    READING,
    TREES,
    DeniedError,
    KvOperation,
    KvOutcome,
    PendingKeys,
    PreconditionError,
)
from kvstore.extensions.consul.lock_delays import LockDelays
from kvstore.extensions.consul.model.keys import (
    LOCKS,
    NOTES,
    PENDING,
    SESSIONS,
    ConsulEntry,
    Session,
    StoredEntry,
    StoredValue,
    assemble_entry,
    lease_of,
    note_of,
    prefix_end,
)
from kvstore.extensions.consul.response import bytes_of, to_api_error
from kvstore.extensions.consul.storage import (
    Ranges,
    kv_prefix,
    peek_values,
    read_ranges,
    read_values,
    stored_value,
    unchanged_since,
    write,
)
from kvstore.frontends.grpc.keys import delete_op, put_op, unchanged
from kvstore.frontends.http.context import ServerContext
from kvstore.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
)
from kvstore.registry.authorization import PRINCIPAL
from kvstore.registry.write_path import ConflictError
from kvstore.store.statemachine import Job, StateView
from kvstore.store.statemachine.auth.acl import Access

ChargeBytes = Callable[[int], None]
"""Accounts for a number of bytes read. Raises if the budget is exceeded."""
_READ_BUDGET_EXCEEDED: Final = EtcdError(
    Code.RESOURCE_EXHAUSTED,
    "the prefix holds too much data, or other large reads are in progress; read narrower prefixes "
    "one at a time",
)


class ReadResult(NamedTuple):
    """Entries as of a revision."""

    revision: int
    entries: Sequence[ConsulEntry]
    is_current: Callable[[], bool] | None = None
    """Returns whether a single key is unchanged in the local state."""


class ExtraOperations(Protocol):
    """Non-KV operations that belong to the same transaction."""

    @property
    def only_reads(self) -> bool:
        """Whether all the operations are reads."""

    @property
    def keys(self) -> Sequence[bytes]:
        """The keys that the operations are likely to depend on."""

    @property
    def errors(self) -> Sequence[object]:
        """Errors from the last call to `evaluate`."""

    async def evaluate(self, *, linearizable: bool) -> TxnRequest:
        """Evaluates the operations and returns their conditions and writes. Uses this member's
        local state, or a linearizable read if `linearizable` is set."""


class KeyStore:
    """Access to Consul KV entries on one member."""

    def __init__(self, context: ServerContext, delays: LockDelays) -> None:
        self._node = context.node
        self._writes = context.registry.writes
        self._authenticator = context.authenticator
        self._authorizer = Authorizer(context)
        self._prefix = kv_prefix(context)
        self._delays = delays
        self._bytes_in_use = 0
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
        if self._authorizer.rules is not None:
            if writing:
                self._authorizer.require("key", key, Access.WRITE_PREFIX if tree else Access.WRITE)
            else:
                self._authorizer.check("key", key)
        elif users.state.enabled:
            start = self._prefix + key
            end = prefix_end(start) if tree else b""
            users.permit_range(PRINCIPAL.get(), start, end)
            if writing:
                users.permit_writing(PRINCIPAL.get(), start, end)

    def _may_read(self) -> Callable[[bytes], bool]:
        """Returns a test of the client's current permission to read a store key."""
        permissions, cut = self._authenticator.permissions(), len(self._prefix)
        if permissions is None or (permissions.rules and permissions.rules.reads_all("key")):
            return bool  # no key is empty
        return lambda key: is_record_visible(permissions, "key", key[cut:], key)

    def _readable(self, kvs: Sequence[Any]) -> Sequence[Any]:
        may_read = self._may_read()
        return [kv for kv in kvs if may_read(kv.key)]

    @contextmanager
    def read_budget(self) -> Iterator[ChargeBytes]:
        """Limits the total size of concurrent prefix reads."""
        charged = 0

        def charge(size: int) -> None:
            nonlocal charged
            charged += size
            self._bytes_in_use += size
            if self._bytes_in_use > limits.PREFIX_READS_BYTES_MAX:
                raise _READ_BUDGET_EXCEEDED

        try:
            yield charge
        finally:
            self._bytes_in_use -= charged

    async def key(self, key: bytes, *, stale: bool = False) -> ReadResult:
        """Reads one key. The result is empty if it does not exist."""
        parts, node = _parts(self._prefix, key), self._node
        revision, values = await read_values(node, parts, stale=stale)
        self.permit(key)  # the read may have caught up with a change to users
        entry, versions = assemble_entry(key, *values).entry, _versions(values)

        def is_current() -> bool:
            nonlocal revision
            if node.revision != revision and _versions(peek_values(node, parts) or []) == versions:
                revision = node.revision
            return node.revision == revision

        return ReadResult(revision, () if entry is None else (entry,), is_current)

    async def tree(self, prefix: bytes, charge: ChargeBytes, *, stale: bool = False) -> ReadResult:
        """Returns the entries with a prefix that the client may read, sorted by key."""
        job = partial(_small_tree, _parts(self._prefix, prefix))
        revision, bodies = await self._node.read_async(job, linearizable=not stale)
        if bodies is None:
            _, found = await self._tree(prefix, charge, revision=revision)
        else:
            charge(sum(map(len, bodies)))
            values, notes, locks = (RangeResponse.FromString(each).kvs for each in bodies)
            others, found = {kv.key: stored_value(kv) for kv in (*notes, *locks)}, {}
            for kv in self._readable(values):
                key = kv.key[len(self._prefix) :]
                note, lock = others.get(NOTES + key), others.get(LOCKS + key)
                found[key] = assemble_entry(key, stored_value(kv), note, lock)
        return ReadResult(
            revision, [each.entry for each in found.values() if each.entry is not None]
        )

    async def names(
        self, prefix: bytes, charge: ChargeBytes, *, stale: bool = False, separator: bytes = b""
    ) -> ReadResult:
        """Returns the same keys as `tree`, without values, flags or locks. Of those that are equal
        up to a `separator`, it may return only the first."""
        revision = 0
        entries: list[ConsulEntry] = []
        cut = len(self._prefix)
        start = self._prefix + prefix
        if not stale:
            await self._node.linearize()
        if separator:
            job = partial(_first_keys, start, separator, self._may_read())
            revision, keys = await self._node.read_async(job, linearizable=False)
            if keys is not None:
                return ReadResult(revision, [ConsulEntry(each[cut:]) for each in keys])
        async for at, kvs in self._pages(start, charge, stale=True, keys_only=True):
            revision = at
            entries += [ConsulEntry(kv.key[cut:]) for kv in self._readable(kvs)]
        return ReadResult(revision, entries)

    async def _tree(
        self, prefix: bytes, charge: ChargeBytes, *, revision: int = 0, stale: bool = False
    ) -> tuple[int, dict[bytes, StoredEntry]]:
        """Reads all keys with a prefix at a single revision."""
        found: dict[bytes, StoredEntry] = {}
        notes: dict[bytes, StoredValue] | None = None
        locks: dict[bytes, StoredValue] = {}
        at = revision
        cut = len(self._prefix)
        start = self._prefix + prefix
        async for newest, kvs in self._pages(start, charge, revision=revision, stale=stale):
            at = revision or newest
            if notes is None:
                notes = await self._read_auxiliary(NOTES, prefix, charge, at)
                locks = await self._read_auxiliary(LOCKS, prefix, charge, at)
            for kv in self._readable(kvs):
                key = kv.key[cut:]
                found[key] = assemble_entry(key, stored_value(kv), notes.get(key), locks.get(key))
        return at, found

    async def _read_auxiliary(
        self, start: bytes, prefix: bytes, charge: ChargeBytes, revision: int
    ) -> dict[bytes, StoredValue]:
        pairs: dict[bytes, StoredValue] = {}
        async for _, kvs in self._pages(start + prefix, charge, revision=revision):
            pairs.update((kv.key[len(start) :], stored_value(kv)) for kv in kvs)
        return pairs

    async def _pages(
        self,
        start: bytes,
        charge: ChargeBytes,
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
            charge(len(body))
            yield at, RangeResponse.FromString(body).kvs

    # ---- writing -------------------------------------------------------------------------

    async def change(
        self, operations: Sequence[KvOperation], extra: ExtraOperations | None = None
    ) -> tuple[int, KvOutcome]:
        """Runs the operations atomically and returns the revision and the outcome.

        `extra` holds further operations to commit in the same transaction.
        """
        auth = self._node.users.state
        denied = self._denied(operations)
        self._note(operations, extra, denied=bool(denied))
        if denied and extra is None:
            return 0, KvOutcome([], denied)
        verbs = {each.verb for each in operations}
        linearizable = extra is not None or "lock" in verbs or verbs <= READING

        async def attempt() -> tuple[int, KvOutcome]:
            nonlocal linearizable
            revision, pending = await self._read_state(operations, stale=not linearizable)
            # The read may have caught up with a change to users.
            if self._node.users.state is not auth and self._denied(operations):
                raise PERMISSION_DENIED
            outcome = pending.run(operations)
            if (rules := self._authorizer.rules) is not None:
                visible = [
                    each
                    for each in outcome.results
                    if rules.allows("key", each[1].key, Access.READ)
                ]
                outcome = outcome._replace(results=visible)
            if denied:
                outcome = KvOutcome([], denied)
            extra_request = (
                await extra.evaluate(linearizable=linearizable) if extra is not None else None
            )
            request = None
            if not outcome.errors and (extra is None or not extra.errors):
                always = extra_request is not None and bool(extra_request.success)
                request = transaction(pending, self._prefix, revision, always=always)
                if request is not None and extra_request is not None:
                    request.MergeFrom(extra_request)
            if request is not None:
                commit_revision = await write(self._node, request)
                if commit_revision:
                    return commit_revision, _as_of(commit_revision, outcome)
            elif linearizable:
                return revision, _as_of(revision, outcome)
            linearizable = True
            raise ConflictError

        keys = [self._prefix + each.key for each in operations]
        return await self._writes.run(
            [*keys, *(extra.keys if extra is not None else ())], attempt, concurrent=True
        )

    def _note(
        self, operations: Sequence[KvOperation], extra: ExtraOperations | None, *, denied: bool
    ) -> None:
        """Describes the operations for the audit log."""
        if CURRENT.get() is None:
            return
        writes = [each for each in operations if each.verb not in READING]
        for each in operations if denied else writes:
            tree = each.verb.endswith("-tree")
            note_change(
                action=each.verb, key=self._prefix + each.key, prefix=tree, session=each.session
            )
        if denied:
            note_error(PERMISSION_DENIED)
        elif not writes and (extra is None or extra.only_reads):
            note_kind(None)

    def _denied(self, operations: Sequence[KvOperation]) -> list[tuple[int, PreconditionError]]:
        denied: list[tuple[int, PreconditionError]] = []
        if not self._node.users.state.enabled:
            return denied
        has_rules = self._authorizer.rules is not None
        for position, each in enumerate(operations):
            if has_rules and each.verb.startswith("get"):
                continue  # Consul filters the results instead
            writing = each.verb not in READING or (has_rules and each.verb == "check-not-exists")
            try:
                self.permit(each.key, tree=each.verb in TREES, writing=writing)
            except EtcdError as error:
                denied.append((position, DeniedError(to_api_error(error).text)))
        return denied

    async def _read_state(
        self, operations: Sequence[KvOperation], *, stale: bool
    ) -> tuple[int, PendingKeys]:
        """Reads all the state that the operations refer to."""
        keys = list({each.key: None for each in operations if each.verb not in TREES})
        sessions = list({each.session: None for each in operations if each.verb == "lock"})
        cleared = list({each.key: None for each in operations if each.verb == "delete-tree"})
        prefixes = [start + key for key in cleared for start in (NOTES, LOCKS)]
        prefixes = [each for each in prefixes if self._may_write(each, prefix_end(each))]
        parts = [part for key in keys for part in _parts(self._prefix, key)]
        parts += [SESSIONS + bytes_of(each) for each in sessions]
        if prefixes:
            requests = [RangeRequest(key=each) for each in parts]
            requests += [
                RangeRequest(key=each, range_end=prefix_end(each), limit=1, keys_only=True)
                for each in prefixes
            ]
            revision, responses = await read_ranges(self._node, requests, stale=stale)
            values = [stored_value(each.kvs[0]) if each.kvs else None for each in responses]
        else:
            revision, values = await read_values(self._node, parts, stale=stale)
        rest = iter(values)
        found = {key: assemble_entry(key, next(rest), next(rest), next(rest)) for key in keys}
        parsed_sessions = {each: _session(next(rest)) for each in sessions}
        auxiliary_prefixes = {each for each in prefixes if next(rest)}
        if trees := [each.key for each in operations if each.verb == "get-tree"]:
            with self.read_budget() as charge:
                for tree in trees:
                    found.update((await self._tree(tree, charge, revision=revision))[1])
        found = {key: self._without_undeletable(key, each) for key, each in found.items()}
        live_sessions = {
            id_: session for id_, session in parsed_sessions.items() if session is not None
        }
        return revision, PendingKeys(
            found, live_sessions, self._delays.is_delayed, auxiliary_prefixes
        )

    def _without_undeletable(self, key: bytes, found: StoredEntry) -> StoredEntry:
        """Omits a metadata key or lock key that the client may not delete. Such keys outlive the
        value and are then ignored."""
        if not (found.note or found.lock):
            return found
        note = found.note if self._may_write(NOTES + key) else 0
        lock = found.lock if self._may_write(LOCKS + key) else 0
        return found._replace(note=note, lock=lock)

    def _may_write(self, key: bytes, end: bytes = b"") -> bool:
        permissions = self._authenticator.permissions()
        return permissions is None or permissions.writable.covers(key, end)


def _parts(prefix: bytes, key: bytes) -> list[bytes]:
    return [prefix + key, NOTES + key, LOCKS + key]


def _small_tree(prefixes: Sequence[bytes], view: StateView) -> Job[tuple[int, list[bytes] | None]]:
    """Reads the keys under each prefix, unless there are too many for one page."""
    bodies = []
    for each in prefixes:
        request = RangeRequest(
            key=each, range_end=prefix_end(each), limit=limits.INLINE_READ_KEYS_MAX
        )
        result = yield from view.range(request)
        if result.more:
            return view.revision, None
        bodies.append(result.body)
    return view.revision, bodies


def _first_keys(
    prefix: bytes, separator: bytes, may_read: Callable[[bytes], bool], view: StateView
) -> Job[tuple[int, list[bytes] | None]]:
    """Lists the readable keys under a prefix, and skips the rest of each folder after its first.
    Gives up if that would pin the view for long."""
    keys: list[bytes] = []
    start, stop, count, visited = prefix, prefix_end(prefix), 1, 0
    while visited < limits.LISTED_KEYS_MAX:
        listing = yield from view.list_level((start, stop), 0, b"", count)
        if not listing.keys:
            return view.revision, keys
        count = min(2 * count, limits.INLINE_READ_KEYS_MAX)
        for key, _ in listing.keys:
            start, visited = key + b"\0", visited + 1
            if not visited % limits.INDEXED_PER_ITERATION:
                yield
            if may_read(key):
                keys.append(key)
                if (end := key.find(separator, len(prefix))) >= 0:
                    start, count = prefix_end(key[: end + len(separator)]), 1
                    break
    return view.revision, None


def _versions(values: Sequence[StoredValue | None]) -> list[int]:
    return [0 if each is None else each.modified for each in values]


def _session(stored: StoredValue | None) -> Session | None:
    return None if stored is None else Session.read(stored.value)


def _as_of(revision: int, outcome: KvOutcome) -> KvOutcome:
    """Fills the commit revision into the results."""

    def with_revision(entry: ConsulEntry) -> ConsulEntry:
        if entry.modified != PENDING:
            return entry
        created = revision if entry.created == PENDING else entry.created
        return entry._replace(created=created, modified=revision)

    return outcome._replace(
        results=[
            (position, with_revision(entry), with_value)
            for position, entry, with_value in outcome.results
        ]
    )


# ---- building the store transaction --------------------------------------------------------------


def transaction(
    pending: PendingKeys, prefix: bytes, revision: int, *, always: bool = False
) -> TxnRequest | None:
    """Returns the transaction that commits `pending` if its read set is unchanged since `revision`.

    Returns None if there are no writes, unless `always` is set, in which case the transaction has
    only conditions. `prefix` is the key prefix of the values.
    """
    changed = pending.changed()
    if not (changed or pending.cleared or always):
        return None
    request = TxnRequest(compare=_conditions(pending, prefix, revision))
    for tree_prefix in pending.cleared:
        starts = (
            prefix,
            *(
                start
                for start in (NOTES, LOCKS)
                if start + tree_prefix in pending.auxiliary_prefixes
            ),
        )
        for key in (start + tree_prefix for start in starts):
            tree = DeleteRangeRequest(key=key, range_end=prefix_end(key))
            request.success.append(RequestOp(request_delete_range=tree))
    for found, entry, key in changed:
        request.success.extend(_delete_ops(found, key, prefix) if entry is None else ())
        request.success.extend(_put_ops(found, entry, prefix) if entry is not None else ())
    return request


def _conditions(pending: PendingKeys, prefix: bytes, revision: int) -> Iterator[Compare]:
    for tree_prefix in pending.relies_on_trees:
        yield unchanged_since(revision, prefix + tree_prefix, prefix_end(prefix + tree_prefix))
    for key in pending.relies_on_values:
        yield unchanged(prefix + key, pending.found[key].revision)
    for key in pending.relies_on_locks:
        yield unchanged(LOCKS + key, pending.found[key].lock)
    for key in pending.relies_on_notes:
        yield unchanged(NOTES + key, pending.found[key].note)
    for key, created in pending.relies_on_creation.items():
        yield Compare(key=prefix + key, target=Compare.CREATE, create_revision=created)
    for found, entry, key in pending.changed():
        # Do not accidentally detach a value from the lease of the session that will delete it.
        if entry is not None and key not in pending.relies_on_values:
            yield Compare(key=prefix + key, target=Compare.LEASE, lease=found.lease)


def _put_ops(found: StoredEntry, entry: ConsulEntry, prefix: bytes) -> Iterator[RequestOp]:
    key = entry.key
    before = found.entry
    if before is not None and entry.created == PENDING:  # deleted and then recreated
        yield from _delete_ops(found, key, prefix)
        before = None
    held = lease_of(entry.session)
    lease = held if entry.ends_with_session else 0
    yield put_op(prefix + key, entry.value, lease)
    new_holder = entry.session != (before.session if before is not None else "")
    # `found` omits the companion keys that the client may not write.
    lock_exists = bool(entry.session and (new_holder or (found.lock and found.note)))
    note = note_of(entry, held=lock_exists and not entry.ends_with_session)
    if note:
        yield put_op(NOTES + key, note, lease)
    elif found.note and before is not None:
        yield delete_op(NOTES + key)
    if new_holder:
        if entry.session:
            yield put_op(LOCKS + key, entry.session.encode(), held)
        else:
            yield delete_op(LOCKS + key)


def _delete_ops(found: StoredEntry, key: bytes, prefix: bytes) -> Iterator[RequestOp]:
    yield delete_op(prefix + key)
    if found.note:
        yield delete_op(NOTES + key)
    if found.lock:
        yield delete_op(LOCKS + key)
