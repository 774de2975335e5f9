"""Reads and writes Consul KV entries in the store.

A write is evaluated against this member's local state and committed on the condition that this
state is still current. If the condition fails, or the write appears to be a no-op, it is evaluated
again after a linearizable read. A simple write therefore waits for only one log entry, and a
lagging member never wrongly returns "false".

The set of services on a node cannot be expressed as a condition. Neither can a lock delay, if it
has no record or the client may not read that. Lock acquisitions and catalog operations therefore
start with a linearizable read. On a leader that has caught up, an acquisition is instead restricted
to the leader's term, so its commit confirms the read.

Users need the same permissions as for the underlying keys in the etcd API. As in Consul, listings
omit keys that the client may not read.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple, Protocol

from kvstore.api.context import ExtensionContext
from kvstore.base.audit_notes import CURRENT, note_change, note_error, note_kind
from kvstore.base.protobuf_wire import bytes_field, int_field, varint
from kvstore.base.result_meter import ResultMeter, reserve_for_task
from kvstore.errors import PERMISSION_DENIED, EtcdError
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.acl.access import Authorizer, is_record_visible
from kvstore.extensions.consul.catalog.lookups import joined
from kvstore.extensions.consul.http.response import (
    ConsulResult,
    SharedBody,
    bytes_of,
    json_body,
    to_api_error,
)
from kvstore.extensions.consul.kv.index import KeyIndex
from kvstore.extensions.consul.kv.operations import (
    READING,
    RETURNS_VALUE,
    TREES,
    VERBS,
    DeniedError,
    KvOperation,
    KvOutcome,
    PendingKeys,
    PreconditionError,
)
from kvstore.extensions.consul.kv.watches import RevisionedResult
from kvstore.extensions.consul.model.keys import (
    NOTES,
    PENDING,
    ConsulEntry,
    StoredEntry,
    StoredValue,
    assemble_entry,
    lease_of,
    note_of,
    prefix_end,
    stored_value,
)
from kvstore.extensions.consul.sessions.lock_delays import LockDelays
from kvstore.extensions.consul.storage import (
    Ranges,
    kv_prefix,
    peek_values,
    quota_cost,
    read_pages,
    result_meter,
    unchanged_since,
    write_encoded,
)
from kvstore.frontends.grpc.validation import put_cost
from kvstore.frontends.http.time_slicing import run_sliced, time_sliced
from kvstore.pb.rpc_pb2 import (
    Compare,
    PutRequest,
    RangeRequest,
    TxnRequest,
)
from kvstore.registry.authorization import PRINCIPAL
from kvstore.registry.write_path import ConflictError
from kvstore.store.statemachine.auth.acl import Access
from kvstore.store.statemachine.consul.records import DELAYS, LOCKS, SESSIONS, Session
from kvstore.store.statemachine.jobs import Job, run
from kvstore.store.statemachine.reads.view import StateView

MISSING: Final = ConsulResult(status=404, body=b"", content_type="")
_ANY_KEY: Final[Callable[[bytes], bool]] = bool  # no key is empty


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

    def __init__(self, context: ExtensionContext, delays: LockDelays) -> None:
        self._member = context.member
        self._store = context.store
        self._registry = context.registry
        self._access = context.access
        self._authorizer = Authorizer(context)
        self._prefix = kv_prefix(context)
        self._delays = delays
        self.index = KeyIndex(context, self._prefix)

    # ---- reading ---------------------------------------------------------------------------

    def scope(self, key: bytes, *, tree: bool) -> Ranges:
        """Returns the ranges to watch for changes to a key or, with `tree`, a prefix."""
        return [
            (start + key, prefix_end(start + key) if tree else b"")
            for start in (self._prefix, LOCKS)
        ]

    def permit(self, key: bytes, *, tree: bool = False, writing: bool = False) -> None:
        """Raises unless the client may read the key or prefix and, with `writing`, write it."""
        if not self._access.enabled:
            return
        if self._authorizer.rules is not None:
            if writing:
                self._authorizer.require("key", key, Access.WRITE_PREFIX if tree else Access.WRITE)
            else:
                self._authorizer.check("key", key)
        else:
            start = self._prefix + key
            end = prefix_end(start) if tree else b""
            self._access.permit_read(PRINCIPAL.get(), start, end)
            if writing:
                self._access.permit_write(PRINCIPAL.get(), start, end)

    def _may_read(self, prefix: bytes = b"") -> Callable[[bytes], bool]:
        """Returns a test of whether the client may now read a store key under a Consul prefix."""
        permissions, cut = self._access.current_permissions(), len(self._prefix)
        if permissions is None or (
            permissions.rules and permissions.rules.reads_all("key", prefix)
        ):
            return _ANY_KEY
        return lambda key: is_record_visible(permissions, "key", key[cut:], key)

    def indexed_key(self, key: bytes) -> RevisionedResult | None:
        """Returns the JSON of one key from the index, or None if the index does not have it."""
        index, stored_key = self.index, self._prefix + key
        if (row := index.row(stored_key)) is None:
            return None
        if not row.index:
            return self._store.revision, MISSING
        result = ConsulResult(body=b"".join([b"[", row.text, b"]"]), index=row.index)
        result.is_current = lambda: index.row(stored_key) is row
        return self._store.revision, result

    async def indexed_tree(self, prefix: bytes, *, retries: int = 2) -> RevisionedResult | None:
        """Like `indexed_key`, for the readable keys with a prefix. Also returns None if they
        change faster than they are rendered."""
        revision, keys = self._store.revision, self.index.under(self._prefix + prefix)
        texts: list[bytes] = []
        size, yield_at = 0, self.index.rendered_bytes + limits.PAGE_BYTES
        for key in keys or []:
            if (row := self.index.row(key)) is None:
                return None
            texts.append(row.text)
            size += len(row.text)
            if self.index.rendered_bytes > yield_at:
                await asyncio.sleep(0)
                yield_at = self.index.rendered_bytes + limits.PAGE_BYTES
        if keys is None:
            return None
        if self._store.revision != revision:  # but most rows have now been rendered
            return await self.indexed_tree(prefix, retries=retries - 1) if retries else None
        if (may_read := self._may_read(prefix)) is not _ANY_KEY:
            pairs = time_sliced(zip(keys, texts, strict=True))
            texts = [text async for each, text in pairs if may_read(each)]
        if not texts:
            return revision, MISSING
        if size <= limits.PAGE_BYTES:
            return revision, ConsulResult(body=SharedBody(b"".join([b"[", b",".join(texts), b"]"])))
        await reserve_for_task(size)
        return revision, ConsulResult(body=await joined(texts, pretty=False))

    async def prepare_reads(self, operations: Sequence[KvOperation], *, stale: bool) -> bool:
        """Catches up for a read-only transaction, unless it may be `stale`. Returns False
        immediately if it is denied."""
        if self._denied(operations):
            return False
        self._note(operations, None, denied=False)
        if not stale:
            await self._store.linearize()
        return True

    def indexed_reads(self, operations: Sequence[KvOperation]) -> list[bytes] | None:
        """Runs a read-only transaction on the index, and returns the JSON of its results. Returns
        None if it needs `change`, because it fails, has hidden results or takes long."""
        if self._denied(operations):
            return None
        index, may_read = self.index, self._may_read()
        texts: list[bytes] = []
        rendered_max = index.rendered_bytes + limits.PAGE_BYTES
        for each in operations:
            start = self._prefix + each.key
            keys = index.under(start) if each.verb == "get-tree" else [start] if each.key else None
            if keys is None or len(texts) + len(keys) > limits.TXN_INDEXED_KEYS_MAX:
                return None
            for key in keys:
                text = self._indexed_result(each, key) if may_read(key) else None
                if text is None or index.rendered_bytes > rendered_max:
                    return None
                if text:
                    texts.append(text)
        return texts if sum(map(len, texts)) <= limits.JOINED_INLINE_BYTES_MAX else None

    def _indexed_result(self, op: KvOperation, key: bytes) -> bytes | None:
        """Returns the JSON of a read of one key, which is empty if the read has no result."""
        if op.verb in RETURNS_VALUE and (row := self.index.row(key)) is not None and row.text:
            return row.text
        if (stored := self.index.stored(key)) is None:
            return None
        try:
            entry = next(iter(VERBS[op.verb](PendingKeys({op.key: stored}, {}, bool), op)), None)
        except PreconditionError:
            return None
        return b"" if entry is None else json_body(entry.to_json(with_value=False), pretty=False)

    async def key(self, key: bytes) -> ReadResult:
        """Reads one key from the local state. The result is empty if it does not exist."""
        parts, store = _parts(self._prefix, key), self._store
        revision, values = await self.index.read(parts)
        self.permit(key)  # the read may have caught up with a change to users
        entry, versions = assemble_entry(key, *values).entry, _versions(values)

        def is_current() -> bool:
            nonlocal revision
            if (
                store.revision != revision
                and _versions(peek_values(store, parts) or []) == versions
            ):
                revision = store.revision
            return store.revision == revision

        return ReadResult(revision, () if entry is None else (entry,), is_current)

    async def tree(self, prefix: bytes, meter: ResultMeter) -> ReadResult:
        """Returns the local entries with a prefix that the client may read, sorted by key."""
        revision, found = await meter.build(partial(self._tree, prefix, meter))
        return ReadResult(revision, [each.entry for each in found.values() if each.entry])

    async def names(self, prefix: bytes, separator: bytes) -> tuple[int, list[bytes]]:
        """Returns the local revision and the readable keys with a prefix. With a `separator`, they
        end after its first occurrence behind the prefix, and are distinct."""
        start, cut, may_read = self._prefix + prefix, len(self._prefix), self._may_read(prefix)
        if may_read is _ANY_KEY and (keys := self.index.under(start, separator)) is not None:
            return self._store.revision, [each[cut:] for each in keys]
        revision, keys = self._store.revision, self.index.under(start)
        if keys is None and separator:
            job = partial(_first_keys, start, separator, may_read)
            revision, keys = await self._store.read_async(
                job, copies=limits.RESULT_COPIES, linearizable=False
            )
        if keys is None:
            meter = result_meter()
            revision, keys = await meter.build(partial(self._keys, start, meter))
        names: list[bytes] = []
        may_read = self._may_read()
        async for key in time_sliced(keys):
            end = key.find(separator, len(start)) if separator else -1
            name = key[cut:] if end < 0 else key[cut : end + len(separator)]
            if not (names and names[-1] == name) and may_read(key):
                names.append(name)
        return revision, names

    async def _keys(self, start: bytes, meter: ResultMeter) -> tuple[int, list[bytes]]:
        revision = self._store.revision
        keys: list[bytes] = []
        async for at, kvs in read_pages(self._store, start, meter, keys_only=True):
            revision = at
            keys += [kv.key for kv in kvs]
        return revision, keys

    async def _tree(
        self, prefix: bytes, meter: ResultMeter, *, revision: int = 0
    ) -> tuple[int, dict[bytes, StoredEntry]]:
        """Reads all keys with a prefix at a single revision."""
        found: dict[bytes, StoredEntry] = {}
        notes: dict[bytes, StoredValue] | None = None
        locks: dict[bytes, StoredValue] = {}
        at = revision
        async for newest, kvs in read_pages(
            self._store, self._prefix + prefix, meter, revision=revision
        ):
            at = revision or newest
            if notes is None:
                notes = await self._read_auxiliary(NOTES, prefix, meter, at)
                locks = await self._read_auxiliary(LOCKS, prefix, meter, at)
            may_read = self._may_read()
            for kv in [each for each in kvs if may_read(each.key)]:
                key = kv.key.removeprefix(self._prefix)
                found[key] = assemble_entry(key, stored_value(kv), notes.get(key), locks.get(key))
        return at, found

    async def _read_auxiliary(
        self, start: bytes, prefix: bytes, meter: ResultMeter, revision: int
    ) -> dict[bytes, StoredValue]:
        pages = read_pages(self._store, start + prefix, meter, revision=revision)
        return {kv.key[len(start) :]: stored_value(kv) async for _, kvs in pages for kv in kvs}

    # ---- writing -------------------------------------------------------------------------

    async def change(
        self,
        operations: Sequence[KvOperation],
        extra: ExtraOperations | None = None,
        *,
        caught_up: bool = False,
    ) -> tuple[int, KvOutcome]:
        """Runs the operations atomically and returns the revision and the outcome.

        `extra` holds further operations to commit in the same transaction. In the results, the
        revision is still `PENDING`. `caught_up` is the result of `prepare_reads`.
        """
        auth = self._access.state
        denied = self._denied(operations)
        self._note(operations, extra, denied=bool(denied))
        if denied and extra is None:
            return 0, KvOutcome([], denied)
        verbs = {each.verb for each in operations}
        linearizable = extra is not None or verbs <= READING
        if "lock" in verbs and not denied:
            await self._delays.enable()

        async def attempt() -> tuple[int, KvOutcome]:
            nonlocal linearizable
            term = 0
            if "lock" in verbs and not linearizable:
                term = self._member.caught_up_term()
                linearizable = not term
            if linearizable and not caught_up:
                await self._store.linearize()
            if verbs.isdisjoint(RETURNS_VALUE):
                revision, pending = await self._read_state(operations, None)
            else:
                meter = result_meter()
                revision, pending = await meter.build(partial(self._read_state, operations, meter))
            # The read may have caught up with a change to users.
            if self._access.state is not auth and (denials := self._denials(operations)):
                raise denials[0][1]
            outcome = await run_sliced(pending.steps(operations))
            # Other operations have required a permission that includes reading.
            if not verbs.isdisjoint(READING) and (rules := self._authorizer.rules) is not None:
                visible = [
                    each
                    async for each in time_sliced(outcome.results)
                    if rules.allows("key", each[1].key, Access.READ)
                ]
                outcome = KvOutcome(visible, outcome.errors)
            if denied:
                outcome = KvOutcome([], denied)
            extra_request = (
                await extra.evaluate(linearizable=linearizable) if extra is not None else None
            )
            request = None
            if not outcome.errors and (extra is None or not extra.errors):
                request = await run_sliced(
                    encode_transaction(pending, self._prefix, revision, extra_request)
                )
            if request is not None:
                request.fields += self._no_new_delays(operations, revision)
                commit_revision = await write_encoded(
                    self._store, b"".join(request.fields), request.cost, term
                )
                if commit_revision:
                    return commit_revision, outcome
            elif linearizable:
                return revision, outcome
            linearizable = True
            raise ConflictError

        keys = [self._prefix + each.key for each in operations]
        return await self._registry.run_write(
            [*keys, *(extra.keys if extra is not None else ())], attempt, concurrent=True
        )

    def _no_new_delays(self, operations: Sequence[KvOperation], revision: int) -> list[bytes]:
        """Returns conditions that fail if a lock to acquire is taken and lost after `revision`."""
        keys = [DELAYS + each.key for each in operations if each.verb == "lock"]
        if keys and (permissions := self._access.current_permissions()) is not None:
            keys = [key for key in keys if permissions.readable.covers(key, b"")]
        return [_equals(key, _MOD_BELOW, revision + 1) for key in keys]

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
        denials = self._denials(operations)
        return [(position, DeniedError(to_api_error(error).text)) for position, error in denials]

    def _denials(self, operations: Sequence[KvOperation]) -> list[tuple[int, EtcdError]]:
        """Returns the position and the error of each operation that the client may not run."""
        denied: list[tuple[int, EtcdError]] = []
        if not self._access.enabled:
            return denied
        has_rules = self._authorizer.rules is not None
        for position, each in enumerate(operations):
            if has_rules and each.verb.startswith("get"):
                continue  # Consul filters the results instead
            writing = each.verb not in READING or (has_rules and each.verb == "check-not-exists")
            try:
                self.permit(each.key, tree=each.verb in TREES, writing=writing)
            except EtcdError as error:
                denied.append((position, error.copy()))
        return denied

    async def _read_state(
        self, operations: Sequence[KvOperation], meter: ResultMeter | None
    ) -> tuple[int, PendingKeys]:
        """Reads all the local state that the operations refer to. Operations that return values
        need a `meter`."""
        keys = {each.key: None for each in operations if each.verb not in TREES}
        sessions = {
            each.session: None for each in operations if each.verb in ("lock", "check-session")
        }
        cleared = {each.key: None for each in operations if each.verb == "delete-tree"}
        prefixes = [start + key for key in cleared for start in (NOTES, LOCKS)]
        prefixes = [each for each in prefixes if self._may_write(each, prefix_end(each))]
        parts = [part for key in keys for part in _parts(self._prefix, key)]
        parts += [SESSIONS + bytes_of(each) for each in sessions]
        locked = [each.key for each in operations if each.verb == "lock"]
        parts += [DELAYS + key for key in locked]
        if prefixes:
            requests = [RangeRequest(key=each) for each in parts]
            requests += [
                RangeRequest(key=each, range_end=prefix_end(each), limit=1, keys_only=True)
                for each in prefixes
            ]
            revision, responses = await self._store.ranges(requests, linearizable=False)
            values = [stored_value(each.kvs[0]) if each.kvs else None for each in responses]
        else:
            revision, values = await self.index.read(parts)
        rest = iter(values)
        found = {key: assemble_entry(key, next(rest), next(rest), next(rest)) for key in keys}
        live_sessions = {
            id_: session
            for id_ in sessions
            if (record := next(rest)) is not None
            and not self._store.was_ended_by_restore(record.lease)
            and (session := Session.read(record.value)) is not None
        }
        delayed = {key for key in locked if self._delays.is_delayed(key, next(rest))}
        auxiliary_prefixes = {each for each in prefixes if next(rest)}
        if meter is not None:
            # Each operation has its own copy in the response.
            entries = [found[each.key].entry for each in operations if each.verb not in TREES]
            meter.add(sum([len(each.value) for each in entries if each is not None]))
            for tree in [each.key for each in operations if each.verb == "get-tree"]:
                found.update((await self._tree(tree, meter, revision=revision))[1])
        if self._access.enabled:
            async for key, stored in time_sliced(found.items()):
                found[key] = self._without_undeletable(key, stored)
        return revision, PendingKeys(found, live_sessions, delayed.__contains__, auxiliary_prefixes)

    def _without_undeletable(self, key: bytes, found: StoredEntry) -> StoredEntry:
        """Omits a metadata key or lock key that the client may not delete. Such keys outlive the
        value and are then ignored."""
        if not (found.note or found.lock):
            return found
        note = found.note if self._may_write(NOTES + key) else 0
        lock = found.lock if self._may_write(LOCKS + key) else 0
        return found._replace(note=note, lock=lock)

    def _may_write(self, key: bytes, end: bytes = b"") -> bool:
        permissions = self._access.current_permissions()
        return permissions is None or permissions.writable.covers(key, end)


def _parts(prefix: bytes, key: bytes) -> list[bytes]:
    return [prefix + key, NOTES + key, LOCKS + key]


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


# ---- building the store transaction --------------------------------------------------------------


class EncodedTxn:
    """The fields of a TxnRequest, and their `quota_cost`."""

    def __init__(self, fields: list[bytes]) -> None:
        self.fields = fields
        self.cost = 0

    def put(self, key: bytes, value: bytes, lease: int) -> None:
        request = bytes_field(1, key) + bytes_field(2, value) + int_field(3, lease)
        self.fields.append(bytes_field(2, bytes_field(2, request)))
        self.cost += _EMPTY_PUT_COST + len(key) + len(value)


def transaction(
    pending: PendingKeys, prefix: bytes, revision: int, *, always: bool = False
) -> TxnRequest | None:
    """Returns `encode_transaction` as a message. With `always`, even if it has only conditions."""
    txn = run(encode_transaction(pending, prefix, revision, None))
    fields = txn.fields if txn else run(_conditions(pending, prefix, revision))
    return TxnRequest.FromString(b"".join(fields)) if txn or always else None


def encode_transaction(
    pending: PendingKeys, prefix: bytes, revision: int, extra: TxnRequest | None
) -> Job[EncodedTxn | None]:
    """Returns the transaction that commits `pending` and `extra` if the read set is unchanged since
    `revision`, or None if there are no writes. `prefix` is the key prefix of the values."""
    # Without a cleared tree, there are no more written keys than operations.
    if not (
        pending.cleared
        or any(entry != pending.found[key].entry for key, entry in pending.written.items())
        or (extra is not None and extra.success)
    ):
        return None
    fields = yield from _conditions(pending, prefix, revision)
    txn = EncodedTxn(fields)
    for tree in pending.cleared:
        for key in _parts(prefix, tree):
            if key == prefix + tree or key in pending.auxiliary_prefixes:
                fields.append(_delete(key, prefix_end(key)))
    for key, entry in pending.written.items():
        yield
        if entry == (found := pending.found[key]).entry:
            continue
        # Do not accidentally detach a value from the lease of the session that will delete it.
        if entry is not None and key not in pending.relies_on_values:
            fields.append(_equals(prefix + key, _LEASE, found.lease))
        if entry is None:
            fields += _deletes(found, key, prefix)
        else:
            _add_puts(txn, found, entry, prefix)
    if extra is not None:
        fields.append(extra.SerializeToString())
        txn.cost += quota_cost(extra)
    return txn


def _conditions(pending: PendingKeys, prefix: bytes, revision: int) -> Job[list[bytes]]:
    fields, found = [], pending.found
    for tree in pending.relies_on_trees:
        compare = unchanged_since(revision, prefix + tree, prefix_end(prefix + tree))
        fields.append(TxnRequest(compare=[compare]).SerializeToString())
    for key in pending.relies_on_values:
        fields.append(_equals(prefix + key, _MOD, found[key].revision))
        yield
    for key in pending.relies_on_locks:
        fields.append(_equals(LOCKS + key, _MOD, found[key].lock))
        yield
    fields += [_equals(NOTES + key, _MOD, found[key].note) for key in pending.relies_on_notes]
    for key, created in pending.relies_on_creation.items():
        fields.append(_equals(prefix + key, _CREATE, created))
    return fields


def _add_puts(txn: EncodedTxn, found: StoredEntry, entry: ConsulEntry, prefix: bytes) -> None:
    key, before, fields = entry.key, found.entry, txn.fields
    if before is not None and entry.created == PENDING:  # deleted and then recreated
        fields += _deletes(found, key, prefix)
        before = None
    held = lease_of(entry.session)
    lease = held if entry.ends_with_session else 0
    txn.put(prefix + key, entry.value, lease)
    new_holder = entry.session != (before.session if before is not None else "")
    # `found` omits the companion keys that the client may not write.
    lock_exists = bool(entry.session and (new_holder or (found.lock and found.note)))
    note = note_of(entry, held=lock_exists and not entry.ends_with_session)
    if note:
        txn.put(NOTES + key, note, lease)
    elif found.note and before is not None:
        fields.append(_delete(NOTES + key))
    if new_holder and entry.session:
        txn.put(LOCKS + key, entry.session.encode(), held)
    elif new_holder:
        fields.append(_delete(LOCKS + key))


def _deletes(found: StoredEntry, key: bytes, prefix: bytes) -> list[bytes]:
    exist = True, found.note, found.lock
    return [
        _delete(each) for each, exists in zip(_parts(prefix, key), exist, strict=True) if exists
    ]


# These return fields of a TxnRequest. Building its messages would be much slower.

_EMPTY_PUT_COST: Final = put_cost(PutRequest())
_CREATE: Final = Compare(target=Compare.CREATE, create_revision=0).SerializeToString()[:-1]
_MOD: Final = Compare(target=Compare.MOD, mod_revision=0).SerializeToString()[:-1]
_MOD_BELOW: Final = Compare(result=Compare.LESS).SerializeToString() + _MOD
_LEASE: Final = Compare(target=Compare.LEASE, lease=0).SerializeToString()[:-1]
"""A comparison's target, and the tag of its operand."""


def _equals(key: bytes, target: bytes, operand: int) -> bytes:
    return bytes_field(1, bytes_field(3, key) + target + varint(operand))


def _delete(key: bytes, range_end: bytes = b"") -> bytes:
    return bytes_field(2, bytes_field(3, bytes_field(1, key) + bytes_field(2, range_end)))
