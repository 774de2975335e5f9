"""The pending state of a batch being applied: the open write transaction and its effects.

- Nothing is visible before the commit.
- A request uses one main revision if it changes at least one key, and none otherwise. Its changes
  are numbered 0, 1, 2, … in execution order.
- A key is attached to at most one lease, the one specified by its latest put.
- Memory use does not grow with the number of keys that a request changes. Beyond CHANGES_MAX,
  changes are not listed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple

from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.statemachine.auth.permissions import UserPermissions
from kvstore.store.statemachine.auth.principal import MEMBER
from kvstore.store.statemachine.auth.state import EMPTY as NO_USERS
from kvstore.store.statemachine.auth.state import AuthState
from kvstore.store.statemachine.change_journal import EMPTY, ChangeCause, Journal, JournalExtent
from kvstore.store.statemachine.compaction.dead_ranges import DeadRanges
from kvstore.store.statemachine.config import StateMachineConfig
from kvstore.store.statemachine.incarnation import NEVER_RESTORED, Incarnation
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.limits import (
    CHANGES_MAX,
    DEAD_STEP_KEYS,
    SLICE_BYTES,
    SLICE_DELETES,
    VERSION_CACHE_ENTRIES,
    VERSION_KEY_BYTES,
)
from kvstore.store.statemachine.membership import MemberRecord
from kvstore.store.statemachine.mvcc import fetch, index_deleted_keys, newest_any, stored, walk
from kvstore.store.statemachine.quotas.records import put_quota
from kvstore.store.statemachine.quotas.table import NO_QUOTAS, QuotaTable, Subject, Usage
from kvstore.store.statemachine.reads.ranges import RangeReader
from kvstore.store.statemachine.results import DELETE, PUT, Change, Login, new_change
from kvstore.store.statemachine.tables import (
    FLOOR_BYTES,
    KEYS,
    LEASE_KEYS,
    REVISIONS,
    STAMP_BYTES,
    TOMBSTONE_MARK,
    Version,
    floor_of,
    key_of,
    lease_bytes,
    lease_id,
    ordered_key,
    range_bounds,
    revision_key,
    stamp_of,
    version_record,
)
from kvstore.store.statemachine.wire import pair, pair_size, tombstone, tombstone_event
from kvstore.store.storage.store import WriteTxn
from raft.types import new_tuple

ABSENT: Final = Version(revision_key(0, 0), 0, 0, 0)


class Lease(NamedTuple):
    """The replicated part of a lease. Only the leader tracks its deadline."""

    id: int
    ttl_s: int
    """The granted TTL."""
    remaining_s: int = 0
    """The remaining time at the last checkpoint; 0 if there was none since the last renewal."""
    ended: bool = False
    """Whether a restore has ended the lease. It keeps its keys until it expires, but it cannot be
    renewed and accepts no further keys."""
    owner: str = ""
    """The user that has granted it. It is empty without authentication or the feature `TEAMS`."""


class LostLock(NamedTuple):
    """A Consul lock whose session has ended, which starts its lock delay."""

    key: bytes
    """The Consul key."""
    revision: int
    delay_ns: int
    is_stored: bool
    """Whether the delay has a record, which requires the feature `LOCK_DELAYS`."""


class AppliedState(NamedTuple):
    """All state except keys, at an applied entry. The mappings are never modified in place."""

    revision: int
    compact_revision: int
    applied_index: int
    applied_term: int
    cluster_version: str
    members: Mapping[int, MemberRecord]
    removed: frozenset[int]
    alarms: frozenset[tuple[int, int]]
    """The active alarms as (member ID, alarm type)."""
    journal: JournalExtent = EMPTY
    features: Mapping[str, str] = MappingProxyType({})
    """The enabled features, each with the first version that supports it (see `features`)."""
    auth: AuthState = NO_USERS
    """The users, roles and tokens."""
    incarnation: Incarnation = NEVER_RESTORED
    quotas: QuotaTable = NO_QUOTAS


class Ledger:
    """The committed state that is too large to copy for each batch. Batches have overlays."""

    def __init__(self, leases: Iterable[Lease], usage: dict[Subject, Usage]) -> None:
        self.leases = {lease.id: lease for lease in leases}
        self.lease_counts = dict(Counter([it.owner for it in self.leases.values() if it.owner]))
        """The number of leases of each owner."""
        self.usage = usage
        """The usage of each prefix and namespace that has a quota."""

    def adopt(self, pending: PendingState) -> None:
        """Applies the overlays of a batch."""
        for number, lease in pending.lease_overlay.items():
            if lease is None:
                self.leases.pop(number, None)
            else:
                self.leases[number] = lease
        for owner, change in pending.lease_count_changes.items():
            if count := self.lease_counts.pop(owner, 0) + change:
                self.lease_counts[owner] = count
        for subject, usage in pending.usage_overlay.items():
            if usage is None:
                self.usage.pop(subject, None)
            else:
                self.usage[subject] = usage


class PendingState:
    """The working state of one batch. Handlers modify it, and the batch commits it."""

    __slots__ = (
        "_dead",
        "_journaled",
        "_ledger",
        "_put_record",
        "_versions",
        "applied",
        "auth_enabled",
        "changes",
        "compact_revision",
        "config",
        "deletes",
        "granted",
        "journal",
        "keys_change",
        "lease_count_changes",
        "lease_overlay",
        "logins",
        "lost_locks",
        "needs_response",
        "overflowed",
        "permissions",
        "principal",
        "puts",
        "revision",
        "revoked",
        "state",
        "sub",
        "term",
        "txn",
        "usage_overlay",
        "written_bytes",
    )

    def __init__(
        self,
        txn: WriteTxn,
        state: AppliedState,
        ledger: Ledger,
        config: StateMachineConfig,
        versions: dict[bytes, Version],
        dead: DeadRanges,
    ) -> None:
        """Starts from `state`. `versions` is a cache shared across batches.

        Looking up a key's version costs more than writing the next one.
        """
        self.txn = txn
        self._put_record: Callable[[str, bytes, bytes, bytes], None] = txn.put
        self._versions = versions
        txn.index = self._dead = dead
        self.config = config

        # The current entry.
        self.term = 0
        """The term of the current entry."""
        self.needs_response = True
        """Whether a local client is waiting for the current entry's response. If not, reads needed
        only for the response are skipped."""

        # The state, including this batch's changes so far.
        self.state = state
        """The state at the start of the batch. Handlers replace its members, alarms and version."""
        self.auth_enabled = state.auth.enabled
        """Whether authentication is enabled."""
        self.permissions: UserPermissions | None = None
        """The permissions of the current entry's principal; None for full access."""
        self.principal = b""
        """That principal in its serialized form, or empty if the entry names none."""
        self.logins: list[Login] = []
        self.applied = (state.applied_index, state.applied_term)
        self.revision = state.revision
        self.compact_revision = state.compact_revision
        self.sub = 0
        """The number of changes that the current request has made so far."""

        # Outputs that are read after the commit.
        self.changes: list[Change] = []
        """All changes of the batch; empty once it has `overflowed`."""
        self.overflowed = False
        """Whether there were too many changes to list (see CHANGES_MAX)."""
        self.puts = 0
        self.deletes = 0
        """The number of operations, even those that matched nothing, plus keys deleted with their
        lease."""
        self.keys_change = 0
        """The number of keys created minus the number deleted."""
        self.written_bytes = 0
        """The size of the pairs that were put."""

        # Quotas, leases and the journal.
        self._ledger = ledger
        self.usage_overlay: dict[Subject, Usage | None] = {}
        """The usage of the quotas that this batch has changed or removed (None)."""
        self.lease_count_changes: dict[str, int] = {}
        self.lease_overlay: dict[int, Lease | None] = {}
        """The leases that this batch granted, checkpointed or revoked (None)."""
        self.granted: dict[int, Lease] = {}
        self.revoked: list[int] = []
        self.lost_locks: list[LostLock] = []
        self.journal = Journal(txn, state.journal, config)
        self._journaled = config.journal_prefix

    @property
    def reading_revision(self) -> int:
        """The revision that reads within the current request see."""
        return self.revision + 1 if self.sub else self.revision

    def reader(self) -> RangeReader:
        """Returns a reader that sees the current request's own changes."""
        lost_revisions = self.state.incarnation.lost_revisions
        fields = self.txn, self.reading_revision, self.compact_revision, lost_revisions
        reader: RangeReader = new_tuple(RangeReader, (*fields, None, None, None))  # has no caches
        return reader

    def finish_request(self) -> None:
        """Finishes a request. If it changed any keys, the revision advances."""
        if self.sub:
            self.revision += 1
            self.sub = 0

    def index_passed_keys(self) -> bool:
        """Between entries, indexes about as many deleted keys as the batch has passed. Returns
        whether it has used a time slice."""
        dead = self._dead
        if dead.missed_in_batch < DEAD_STEP_KEYS:
            return False
        dead.missed_in_batch -= DEAD_STEP_KEYS
        dead.save()
        return index_deleted_keys(self.txn, dead, self.revision)

    def finish_entry(self, index: int, term: int) -> None:
        """Marks an entry as applied."""
        self.finish_request()
        self.journal.cause = ChangeCause.CLIENT
        self.principal = b""
        self.applied = (index, term)

    def final_state(self) -> AppliedState:
        """Returns the state after the batch is committed."""
        state = self.state
        fields = (
            self.revision,
            self.compact_revision,
            self.applied[0],
            self.applied[1],
            state.cluster_version,
            state.members,
            state.removed,
            state.alarms,
            self.journal.extent,
            state.features,
            state.auth,
            state.incarnation,
            state.quotas,
        )
        after: AppliedState = new_tuple(AppliedState, fields)
        return after

    @property
    def is_member(self) -> bool:
        """Whether a member has proposed the current entry for itself."""
        return self.principal == MEMBER.packed

    # Quotas

    def usage(self, subject: Subject) -> Usage:
        """Returns the usage of a prefix or namespace that has a quota. Do not modify it."""
        return self.usage_overlay.get(subject) or self._ledger.usage[subject]

    def changed_usage(self, subject: Subject) -> Usage:
        """Like `usage`, but returns this batch's own copy."""
        usage = self.usage_overlay.get(subject)
        if usage is None:
            usage = self.usage_overlay[subject] = self._ledger.usage[subject].copy()
        return usage

    def save_usage(self) -> None:
        """Writes the quotas whose usage has changed, once per batch."""
        for subject, usage in self.usage_overlay.items():
            if usage is not None:
                put_quota(self.txn, subject, self.state.quotas.limits[subject], usage)

    def size_of(self, version: Version | None) -> int:
        """Returns the length of the key and the value of a live version, or 0 for None."""
        if version is None:
            return 0
        if not version.size_bytes:
            version.size_bytes = pair_size(self.stored(version))
        return version.size_bytes

    def _account(self, key: bytes, size_bytes: int) -> int:
        """Updates the quotas of a key before it is put, or deleted if `size_bytes` is 0. Returns
        its former size if any quota has needed that."""
        old_bytes = -1
        for subject in self.state.quotas.subjects_of_key(key):
            if self.usage(subject).includes(key):
                if old_bytes < 0:
                    old_bytes = self.size_of(self.newest(key))
                if old_bytes != size_bytes:
                    self.changed_usage(subject).change(key, old_bytes, size_bytes)
        return max(old_bytes, 0)

    # Leases

    def leases_owned_by(self, owner: str) -> int:
        """Returns the number of a user's leases."""
        return self._ledger.lease_counts.get(owner, 0) + self.lease_count_changes.get(owner, 0)

    def count_lease(self, owner: str, change: int) -> None:
        """Records that a lease was created (1) or deleted (-1)."""
        if owner:
            self.lease_count_changes[owner] = self.lease_count_changes.get(owner, 0) + change

    def lease(self, number: int) -> Lease | None:
        """Returns a lease, taking this batch's changes into account, or None."""
        if number in self.lease_overlay:
            return self.lease_overlay[number]
        return self._ledger.leases.get(number)

    def accepts_keys(self, number: int) -> bool:
        """Returns whether a key may be attached to a lease."""
        lease = self.lease(number)
        return lease is not None and not lease.ended

    # Keys

    def jump_to(self, revision: int) -> None:
        """Advances the revision without changing a key.

        etcd's backup format takes the revision from the last record of the history, so this writes
        a placeholder (see `tables`). Watchers and observers take it from the last change, so they
        are made to read the store instead.
        """
        at = revision_key(revision, 0)
        self.txn.put(REVISIONS, at, b"")
        self.txn.put(KEYS, ordered_key(b"") + stamp_of(at), version_record(0, 0, 0))
        self.puts += 1
        self.revision = revision
        self.overflowed = True
        self.changes.clear()

    def newest(self, key: bytes) -> Version | None:
        """Returns the live version of `key`, including the current request's changes."""
        version = self._versions.get(key)
        if version is None:
            version = newest_any(self.txn, key) or ABSENT
            self.remember(key, version)
        return version if version.version else None

    def remember(self, key: bytes, version: Version) -> None:
        """Caches the latest version of `key`, even a tombstone, for `newest`."""
        if len(key) <= VERSION_KEY_BYTES:
            if len(self._versions) >= VERSION_CACHE_ENTRIES:
                self._versions.clear()
            self._versions[key] = version

    def stored(self, version: Version) -> bytes:
        """Returns the encoded KeyValue of a live version."""
        return stored(self.txn, version)

    def put(self, key: bytes, value: bytes, lease: int, before: Version | None) -> Version:
        """Writes a key. `before` must be `newest(key)`, and `lease` must exist or be 0."""
        main = self.revision + 1
        sub = self.sub
        successor = (before or self._versions.get(key) or ABSENT).record_key
        ordered = successor[:-STAMP_BYTES] if successor else ordered_key(key)
        if before is None:
            create, version, old_lease = main, 1, 0
            self._dead.created(ordered)
            self.keys_change += 1
        else:
            create, version, old_lease = before.create, before.version + 1, before.lease
        kv = pair(key, value, create=create, mod=main, version=version, lease=lease)
        size_bytes = len(key) + len(value)
        if self.state.quotas.limits_keys:
            self._account(key, size_bytes)

        # Append the KeyValue to the history and add its version to the key index.
        txn = self.txn
        at = revision_key(main, sub)
        self.puts += 1
        self.written_bytes += len(kv)
        self._put_record(REVISIONS, at, kv, b"")
        written = Version(at, create, version, lease, ordered + stamp_of(at))
        written.size_bytes = size_bytes
        record = version_record(create, version, lease)
        self._put_record(KEYS, written.record_key, record, successor)
        if lease != old_lease:
            if old_lease:
                txn.delete(LEASE_KEYS, lease_id(old_lease) + key)
            if lease:
                txn.put(LEASE_KEYS, lease_id(lease) + key, b"")

        # Update the version cache, the journal and the events for watchers.
        self.remember(key, written)
        self.sub = sub + 1
        if key.startswith(self._journaled):
            self.journal.append(main, sub, PUT, key, value)
        if self._should_list(1):
            self.changes.append(new_change((main, sub, PUT, key, kv, version == 1, lease)))
        return written

    def delete(self, key: bytes, lease: int) -> None:
        """Deletes an existing key that is attached to `lease` (0 for none)."""
        main = self.revision + 1
        sub = self.sub
        at = revision_key(main, sub)
        txn = self.txn
        if key.startswith(self._journaled):
            self.journal.append(main, sub, DELETE, key, self._last_value(key))
        if self.state.quotas.limits_keys:
            self._account(key, 0)
        self.keys_change -= 1
        txn.put(REVISIONS, at + TOMBSTONE_MARK, tombstone(key))
        successor = (self._versions.get(key) or ABSENT).record_key
        ordered = successor[:-STAMP_BYTES] if successor else ordered_key(key)
        stamp = stamp_of(at)
        written = Version(at, 0, 0, 0, ordered + stamp)
        txn.put(KEYS, written.record_key, b"", successor)
        self._dead.deleted(ordered, stamp[:FLOOR_BYTES])
        self.remember(key, written)
        if lease:
            txn.delete(LEASE_KEYS, lease_id(lease) + key)
        self.sub = sub + 1
        if self._should_list(1):
            event = tombstone_event(key, main)
            self.changes.append(new_change((main, sub, DELETE, key, event, False, 0)))

    def delete_many(
        self, victims: Sequence[tuple[bytes, bytes]], leases: Sequence[bytes]
    ) -> Job[None]:
        """Deletes many keys, given as (key, ordered key) pairs in key order.

        `leases` are their records in LEASE_KEYS.
        """
        if self.state.quotas.limits_keys:
            read_bytes = 0
            for key, _ in victims:
                read_bytes += self._account(key, 0)
                if read_bytes >= SLICE_BYTES:
                    read_bytes = 0
                    yield
        self._write_tombstones(victims, leases)

    def _write_tombstones(
        self, victims: Sequence[tuple[bytes, bytes]], leases: Sequence[bytes]
    ) -> None:
        # Working table by table is cheaper than key by key.
        main = self.revision + 1
        first = self.sub
        stamps = [revision_key(main, sub) for sub in range(first, first + len(victims))]
        self.keys_change -= len(victims)
        txn = self.txn
        journaled, floor = self._journaled, floor_of(main)
        for sub, (key, ordered) in enumerate(victims, first):
            self._dead.deleted(ordered, floor)
            if key.startswith(journaled):
                self.journal.append(main, sub, DELETE, key, self._last_value(key))
        txn.put_many(
            REVISIONS,
            [
                (at + TOMBSTONE_MARK, tombstone(key))
                for at, (key, _) in zip(stamps, victims, strict=True)
            ],
        )
        txn.put_many(
            KEYS,
            [
                (ordered + stamp_of(at), b"")
                for at, (_, ordered) in zip(stamps, victims, strict=True)
            ],
        )
        if self._versions:
            for key, _ in victims:
                self._versions.pop(key, None)
        for attached in leases:
            txn.delete(LEASE_KEYS, attached)
        self.sub = first + len(victims)
        if self._should_list(len(victims)):
            self.changes += [
                Change(main, sub, DELETE, key, tombstone_event(key, main), False, 0)
                for sub, (key, _) in enumerate(victims, first)
            ]

    def _last_value(self, key: bytes) -> bytes:
        """Returns the value of a live key that is about to be deleted, for the journal."""
        version = self.newest(key)
        assert version is not None, "deleting a key that does not exist"
        value: bytes = KeyValue.FromString(self.stored(version)).value
        return value

    def _should_list(self, count: int) -> bool:
        """Returns whether to list `count` more changes. Discards the list if it would overflow."""
        if len(self.changes) + count > CHANGES_MAX:
            self.overflowed = True
            self.changes.clear()
        return not self.overflowed

    def delete_range(
        self, key: bytes, range_end: bytes, previous: Callable[[list[bytes]], None] | None
    ) -> Job[int]:
        """Deletes all keys in a range and returns their number.

        If `previous` is given, it receives their encoded KeyValues, in slices.
        """
        # A single key needs no scan.
        self.deletes += 1
        if not range_end:
            before = self.newest(key)
            if before is None:
                return 0
            if previous is not None:
                previous([self.stored(before)])
            self.delete(key, before.lease)
            return 1

        # Scan and delete a range in slices.
        start, stop = range_bounds(key, range_end)
        floor = floor_of(self.revision + 1)
        position: bytes | None = start
        deleted = 0
        while position is not None:
            # The scan never sees its own tombstones, because it has already passed those keys.
            part = walk(
                self.txn,
                position,
                stop,
                floor=floor,
                want=SLICE_DELETES,
                records=8 * SLICE_DELETES,
            )
            found = part.found
            at = 0
            while previous is not None and at < len(found):
                if at:
                    yield
                previous(pairs := fetch(self.txn, found[at:]))
                at += len(pairs)
            victims = [(key_of(record_key), record_key[:-STAMP_BYTES]) for record_key, _ in found]
            attached = [
                lease_bytes(record) + key
                for (_, record), (key, _) in zip(found, victims, strict=True)
                if lease_bytes(record)
            ]
            yield from self.delete_many(victims, attached)
            deleted += len(found)
            position = part.resume
            if position is not None:
                yield
        return deleted
