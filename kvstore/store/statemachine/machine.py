"""The replicated state machine, which applies committed entries to an ordered store.

- The state after entry n is a function of entries 1 to n.
- Data, revision and applied index are committed in one transaction.
- This code reads no clock, randomness or files.

Small batches may be *held*: they are applied to a transaction that stays open and take effect
immediately, but many are committed to the store together later (`settle`). The store is brought up
to date before a view is pinned, whereas `peek` reads the open transaction. After a crash, held
batches are replayed from the log.

Raft, pending client requests, lease deadlines and watchers are handled elsewhere.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping
from contextlib import closing
from types import MappingProxyType
from typing import ClassVar

from kvstore.base import faults
from kvstore.store.statemachine import membership
from kvstore.store.statemachine.apply import ApplyBatch
from kvstore.store.statemachine.auth.state import AuthState
from kvstore.store.statemachine.compaction.dead_ranges import DeadRanges
from kvstore.store.statemachine.compaction.key_sweep import (
    KeySweep,
    is_key_sweep_cheaper,
    was_interrupted,
)
from kvstore.store.statemachine.compaction.overwritten import Overwritten
from kvstore.store.statemachine.compaction.sweep import Superseding, look_ahead, remove, retarget
from kvstore.store.statemachine.config import StateMachineConfig
from kvstore.store.statemachine.hashing import HistoryHash, next_hash
from kvstore.store.statemachine.incarnation import Incarnation
from kvstore.store.statemachine.leases import load_leases
from kvstore.store.statemachine.limits import (
    OBSERVED_CHANGES_MAX,
    SLICE_BYTES,
    SLICE_RECORDS,
    SWEEP_HASHED_BYTES,
    SWEEP_HASHED_RECORDS,
)
from kvstore.store.statemachine.membership import MemberRecord
from kvstore.store.statemachine.meta import (
    NEVER_COMPACTED,
    SweepState,
    load_state,
    load_sweep,
    put_member,
    save_compaction,
    save_state,
    save_sweep,
)
from kvstore.store.statemachine.quota import DEFAULT_QUOTA_BYTES, EMPTY_STORE_BYTES, packed_bytes
from kvstore.store.statemachine.quotas.records import load_usage
from kvstore.store.statemachine.quotas.table import QuotaTable, Subject, Usage
from kvstore.store.statemachine.reads.range_cache import RangeCache
from kvstore.store.statemachine.reads.ranges import CountCache
from kvstore.store.statemachine.reads.view import StateView
from kvstore.store.statemachine.tables import JOURNAL, REVISIONS, TABLES, Version
from kvstore.store.statemachine.write_txn import Lease, Ledger, LostLock, PendingState
from kvstore.store.storage.errors import StorageError
from kvstore.store.storage.store import ReadTxn, Store, TableSpec, WriteTxn
from raft.types import ConfState, Entry


class StateMachine:
    """A member's state machine, as of the last committed or held batch."""

    TABLES: ClassVar[tuple[TableSpec, ...]] = TABLES
    """The tables that the store must be opened with."""

    def __init__(self, store: Store, config: StateMachineConfig | None = None) -> None:
        """Loads the state from the store. Raises FormatError for an unknown layout."""
        self.config = config or StateMachineConfig()
        self._store = store

        # Uncommitted batches.
        self._open_batch: PendingState | None = None
        self._held: WriteTxn | None = None
        """The open transaction with the held batches."""
        self._failure: StorageError | None = None
        """The error that lost held batches, after which the state machine is unusable."""
        self._versions: dict[bytes, Version] = {}
        """A cache of the latest versions of recently written or compared keys, even absent ones.

        It saves a search of the store when a transaction compares a key and then writes it.
        """

        self.lost_locks: list[LostLock] = []
        """The locks that the latest batch took from their sessions."""

        # Counters for metrics.
        self.puts = 0
        self.deletes = 0
        """The number of operations applied since startup."""
        self.keys_change = 0
        """The number of keys created minus the number deleted since startup."""
        self.marks: list[tuple[int, int]] | None = None
        """While keys are being counted, a list of (revision, `keys_change` at that revision)."""

        # The state and the progress of the sweep.
        with closing(store.read()) as txn:
            self._state = self._stored = load_state(txn)
            self._ledger = Ledger(load_leases(txn), load_usage(txn))
            self._sweep = load_sweep(txn)
            self._key_sweep = KeySweep(txn, self._sweep.target) if was_interrupted(txn) else None
            """The key-order sweep in progress, if it is used instead of the one in `compaction`."""
            self._strategy_chosen_for = NEVER_COMPACTED
            """The last compaction for which a sweep strategy was chosen."""
        self._swept_for: int | None = None
        """The last compaction that is known to be swept. It is cached, because every turn asks."""
        self._swept_bytes = 0
        """`occupied_bytes` when the last sweep ended."""
        self.sparse_bytes: int | None = None
        """The space in partly filled pages, if it has been measured."""
        self.slack_bytes = 0
        """The part of it that page splits would soon bring back after a repacking."""
        self._overwritten = Overwritten(self._state.revision)
        self._hashing: HistoryHash | None = None
        """The hash being computed before the next sweep (see `hashing`)."""
        self._dead = DeadRanges(self._state.revision)
        self._counts = CountCache(self._state.revision)
        self._cache = RangeCache(self._state.revision)
        self.leases: Mapping[int, Lease] = MappingProxyType(self._ledger.leases)
        """A live, read-only view of all leases by ID."""
        self.lease_counts: Mapping[str, int] = MappingProxyType(self._ledger.lease_counts)
        """Likewise, the number of leases of each owner."""
        self.usage: Mapping[Subject, Usage] = MappingProxyType(self._ledger.usage)
        """Likewise, the usage of each prefix and namespace that has a quota."""

    # Accessors

    @property
    def revision(self) -> int:
        """The store's revision, which starts at 1."""
        return self._state.revision

    @property
    def compact_revision(self) -> int:
        """The revision below which reads are rejected; -1 if there was no compaction."""
        return self._state.compact_revision

    @property
    def applied_index(self) -> int:
        """The index of the last applied entry."""
        return self._state.applied_index

    @property
    def applied_term(self) -> int:
        """The term of the last applied entry."""
        return self._state.applied_term

    @property
    def members(self) -> Mapping[int, MemberRecord]:
        """The members by ID."""
        return self._state.members

    @property
    def removed_members(self) -> frozenset[int]:
        """The IDs of removed members, which can never be reused."""
        return self._state.removed

    @property
    def alarms(self) -> frozenset[tuple[int, int]]:
        """The active alarms as (member ID, AlarmType)."""
        return self._state.alarms

    @property
    def cluster_version(self) -> str:
        """The cluster version, such as "3.6.0"; empty until it is decided."""
        return self._state.cluster_version

    @property
    def features(self) -> Mapping[str, str]:
        """The enabled features. Test for one with `"name" in features`."""
        return self._state.features

    @property
    def auth(self) -> AuthState:
        """The users, roles and tokens. Every change produces a new object."""
        return self._state.auth

    @property
    def quotas(self) -> QuotaTable:
        """The limits of prefixes, namespaces, users and roles. Every change replaces the object."""
        return self._state.quotas

    @property
    def incarnation(self) -> Incarnation:
        """The state of the latest restore."""
        return self._state.incarnation

    @property
    def clock_ms(self) -> int:
        """The latest timestamp carried by a command, in Unix milliseconds; 0 if there was none."""
        return self._state.journal.clock_ms

    @property
    def journal_records(self) -> int:
        """The number of records in the journal."""
        return self._state.journal.records

    def conf_state(self) -> ConfState:
        """Returns the membership as a Raft configuration."""
        return membership.conf_state(self._state.members.values())

    def over_quota(self, cost_bytes: int) -> bool:
        """Returns whether a write with this estimated cost would exceed the quota (see `quota`)."""
        left_bytes = self.quota_left_bytes
        return left_bytes is not None and cost_bytes >= left_bytes

    @property
    def quota_left_bytes(self) -> int | None:
        """The space below the quota, which is negative beyond it, or None if there is no quota."""
        quota = self.config.quota_bytes or DEFAULT_QUOTA_BYTES
        return quota - self.used_bytes if quota > 0 else None

    @property
    def used_bytes(self) -> int:
        """What the quota counts: the size of the file as in etcd, or `occupied_bytes`."""
        if self.config.quota_counts_use:
            return self.occupied_bytes
        return self.file_bytes

    @property
    def file_bytes(self) -> int:
        """The size of the store file, including its free pages."""
        return max(self._store.size_bytes() - EMPTY_STORE_BYTES, 0)

    @property
    def occupied_bytes(self) -> int:
        """The size of the pages in use, without what a defragmentation is known to free."""
        unused = EMPTY_STORE_BYTES + (self.sparse_bytes or 0)
        return max(self._store.size_in_use_bytes() - unused, 0)

    @property
    def repacking_gain_bytes(self) -> int:
        """The space that filling the pages is known to free for good."""
        return max((self.sparse_bytes or 0) - self.slack_bytes, 0)

    def measure(self, table: str, size_bytes: int, position: bytes) -> tuple[int, bytes | None]:
        """Adds the packed size of a table's next records to `size_bytes`. Returns the sum, and
        where to continue."""
        with closing(self._store.read()) as txn:
            limit, page_bytes = size_bytes + SLICE_BYTES, self._store.engine.page_bytes
            for count, (key, value) in enumerate(txn.scan(table, position)):
                if count == SLICE_RECORDS or size_bytes > limit:
                    return size_bytes, key
                size_bytes = packed_bytes(size_bytes, len(key) + len(value), page_bytes)
        return size_bytes, None

    def table_bytes(self, table: str) -> int:
        """Returns the space that a table uses, without held batches."""
        with closing(self._store.read()) as txn:
            return txn.size_bytes(table)

    @property
    def versions(self) -> int:
        """The number of stored versions, without held batches."""
        with closing(self._store.read()) as txn:
            return txn.count(REVISIONS)

    @property
    def journal_bytes(self) -> int:
        """The space that the journal uses, without held batches."""
        return self.table_bytes(JOURNAL)

    def is_sweep_behind(self, eighths: int) -> bool:
        """Returns whether an unfinished sweep leaves less than `eighths` of the quota unused.

        Live data may leave less than that, so it is at most twice as many eighths of what the
        last sweep left. If the history may fill the quota, every sweep begins there. The eighths
        then refer to a quarter of the quota, and count from a sixteenth above it.
        """
        quota = self.config.quota_bytes or DEFAULT_QUOTA_BYTES
        if self.swept or quota < 0:
            return False
        if self.config.history_fills_quota:
            return self.occupied_bytes > quota + quota // 16 - quota // 4 * eighths // 8
        margin = min(quota, 2 * (quota - self._swept_bytes)) * eighths // 8
        return self.occupied_bytes > quota - max(margin, 0)

    def view(self) -> StateView:
        """Pins the current state for reading. Close the view promptly."""
        self.settle()
        txn = self._store.read()
        txn.index = self._dead
        return self._view_of(txn, borrowed=False)

    def _view_of(self, txn: ReadTxn, *, borrowed: bool) -> StateView:
        state = self._state
        return StateView(
            txn,
            state.revision,
            state.compact_revision,
            state.incarnation.lost_revisions,
            self._counts,
            self._cache,
            state.auth,
            borrowed,
        )

    def unswept_view(self) -> StateView:
        """Like `view`, but its `changes` and `previous` reach back to the last sweep that began."""
        view = self.view()
        view.compact_revision = self._sweep.target
        return view

    def peek(self) -> StateView:
        """Like `view`, but does not commit the held batches.

        The view is not pinned. It is valid only until the next call to this state machine.
        """
        txn = self._held
        if txn is None:
            return self.view()
        assert self._open_batch is None, "a batch is only partly applied"
        return self._view_of(txn, borrowed=True)

    # Mutations

    def bootstrap(self, members: Iterable[MemberRecord], *, index: int, term: int) -> None:
        """Initializes an empty store with the initial members, as the state after entry `index`.

        All members of a new cluster do this identically, and their logs start after `index`.
        """
        assert self._state.applied_index == 0, "cannot bootstrap a store that is in use"
        assert self._open_batch is None, "cannot bootstrap while a batch is open"
        by_id = {member.id: member for member in members}
        after = self._state._replace(members=by_id, applied_index=index, applied_term=term)
        with closing(self._store.write()) as txn:
            for member in by_id.values():
                put_member(txn, member.id, member)
            save_state(txn, self._state, after)
            txn.commit()
        self._state = self._stored = after

    def begin(
        self,
        entries: list[Entry],
        waiting: Container[int] | None = None,
        *,
        long: bool = False,
        hold: bool = False,
    ) -> ApplyBatch:
        """Opens a batch of the entries after the last applied one. Only one may be open at a time.

        `waiting` contains the IDs of the requests whose responses are needed; None means all. A
        `long` batch can be committed in the background.

        With `hold`, committing only updates the in-memory state, and `settle` commits it to the
        store later. The store must not be read until then. Abandoning a held batch makes the state
        machine unusable.
        """
        assert self._open_batch is None, "the previous batch is still open"
        for index, entry in enumerate(entries, self._state.applied_index + 1):
            assert entry.index == index, f"expected entry {index}, got entry {entry.index}"
        txn = self._held if hold else None
        if txn is None:
            self.settle()
            txn = self._store.write(long=long)
            if hold:
                self._held = txn
        self._dead.begin_batch(txn, not hold)
        pending = PendingState(
            txn, self._state, self._ledger, self.config, self._versions, self._dead
        )
        self._open_batch = pending
        return ApplyBatch(pending, entries, waiting, self)

    @property
    def holds(self) -> bool:
        """Whether there are held batches for `settle` to commit."""
        return self._held is not None

    def settle(self) -> None:
        """Commits the held batches. After raising StoreFullError or StoreFailedError once, it
        always raises."""
        if self._failure is not None:
            raise self._failure
        txn = self._held
        if txn is None:
            return
        assert self._open_batch is None, "a batch is only partly applied"
        self._held = None
        try:
            save_state(txn, self._stored, self._state)
            txn.commit()
        except StorageError as error:
            self._failure = error
            raise
        finally:
            txn.close()
        self._stored = self._state

    def prepare_commit(self, pending: PendingState) -> bool:
        """Writes the revision, the applied index and the other metadata into a batch's transaction.

        Returns False if the transaction must not be committed now, because it is held or empty.
        """
        if pending.usage_overlay:
            pending.save_usage()
        if pending.applied[0] == self._state.applied_index or pending.txn is self._held:
            return False
        save_state(pending.txn, self._state, pending.final_state())
        return True

    def drop(self, pending: PendingState) -> None:
        """Discards an abandoned batch."""
        if self._open_batch is pending:
            self._open_batch = None
            self._versions.clear()
            self._dead.abandon_batch()
            pending.txn.close()
            if pending.txn is self._held:
                self._held = None
                self._failure = StorageError(
                    "a batch failed, and earlier uncommitted batches were lost with it"
                )

    def adopt(self, pending: PendingState) -> None:
        """Makes a committed or held batch the current state."""
        assert self._open_batch is pending, "committed a batch that is not open"
        self._open_batch = None
        after = pending.final_state()
        if pending.keys_change != pending.puts:
            # Some puts superseded an earlier version, or keys were deleted.
            self._overwritten.add(self._state.revision + 1, after.revision)
        self._state, self.lost_locks = after, pending.lost_locks
        if pending.txn is not self._held:
            pending.txn.close()
            self._stored = after
        self.puts += pending.puts
        self.deletes += pending.deletes
        self.keys_change += pending.keys_change
        if self.marks is not None:
            self.marks.append((after.revision, self.keys_change))
        are_many = pending.overflowed or len(pending.changes) > OBSERVED_CHANGES_MAX
        changes = None if are_many else pending.changes
        self._cache.committed(changes, after.revision)
        self._counts.live.committed(changes, after.revision)
        self._ledger.adopt(pending)

    def index_deleted_keys(self) -> bool:
        """Runs a slice of the scan in `dead_ranges`. Returns False if none is due or possible."""
        if self._open_batch is not None:
            return False
        with self.peek() as view:
            return view.index_deleted_keys(self._dead)

    def is_mass_deletion_running(self) -> bool:
        """Returns whether that scan should wait, given the deletions since the last call."""
        return self._dead.is_mass_deletion_running()

    @property
    def is_indexing(self) -> bool:
        """Whether that scan has begun and needs more slices."""
        return bool(self._dead.position)

    def is_cached(self, key: bytes) -> bool:
        """Returns whether a command can find a key absent, or its value decoded, without a read."""
        version = self._versions.get(key)
        return version is not None and (not version.version or version.decoded is not None)

    @property
    def swept(self) -> bool:
        """Whether all versions made unreadable by the last compaction have been deleted."""
        revision = self._state.compact_revision
        if self._swept_for != revision and not self._sweeping and self._sweep.target == revision:
            self._swept_for = revision
        return self._swept_for == revision

    @property
    def _sweeping(self) -> bool:
        return not self._sweep.done or self._key_sweep is not None

    def sweep(self, max_revisions: int = 500) -> bool:
        """Deletes some compacted versions in a separate transaction. Returns True when done.

        Does nothing while a batch is open. Progress is persisted only along with deletions, because
        rescanning is harmless.
        """
        if self.swept:
            return True
        if self._open_batch is not None:
            return False
        if self._sweep.target != self._state.compact_revision and not self._retarget_sweep():
            return False

        # Find versions to delete, using the cheaper strategy for this compaction.
        with closing(self._store.read()) as view:
            if self._key_sweep is None and self._strategy_chosen_for != self._sweep.target:
                self._strategy_chosen_for = self._sweep.target
                if is_key_sweep_cheaper(view, self._sweep, self._overwritten):
                    self._key_sweep = KeySweep(view, self._sweep.target)
            key_sweep = self._key_sweep
            if key_sweep is None:
                work, progress = look_ahead(view, self._sweep, self._overwritten, max_revisions)
            else:
                work, progress = [], self._sweep
                if not key_sweep.scan(view, max_revisions):
                    return False

        # Progress alone does not justify a transaction.
        if work or progress.done or key_sweep is not None:
            progress = self._remove(work, progress, key_sweep, max_revisions)
        self._sweep = progress
        if self.swept:
            self._swept_bytes = self.occupied_bytes
        return self.swept

    def _retarget_sweep(self) -> bool:
        """Retargets the sweep at a newer compaction. Returns False if that needs more slices.

        If a hash was requested for that revision, it is computed first, after the current sweep.
        """
        if self._stored.compact_revision < self._state.compact_revision:
            self.settle()
        with closing(self._store.read()) as view:
            hashing = self._hashing or next_hash(view, self._sweep)
            if hashing is None:
                self._sweep = retarget(self._sweep, self._state.compact_revision)
                return True
            if self._sweeping:
                return True
            self._hashing = hashing
            if not hashing.step(view, SWEEP_HASHED_RECORDS, SWEEP_HASHED_BYTES):
                return False
        self._write(lambda txn: save_compaction(txn, hashing.result()))
        self._hashing = None
        self._sweep = retarget(self._sweep, hashing.revision)
        return True

    def _remove(
        self,
        work: list[Superseding],
        progress: SweepState,
        key_sweep: KeySweep | None,
        max_revisions: int,
    ) -> SweepState:
        """Deletes the versions that the sweep found and persists its progress."""

        def change(txn: WriteTxn) -> None:
            nonlocal progress
            if key_sweep is None:
                remove(txn, work, progress.target)
            elif key_sweep.remove(txn, max_revisions):
                progress = SweepState(progress.target, key_sweep.target, 0)
                self._key_sweep = None
            save_sweep(txn, progress)
            faults.point("sweep.before_commit")

        self._write(change)
        faults.point("sweep.after_commit")
        return progress

    def _write(self, change: Callable[[WriteTxn], None]) -> None:
        """Commits a store update that does not affect the logical state."""
        self.settle()
        with closing(self._store.write()) as txn:
            change(txn)
            txn.commit()
