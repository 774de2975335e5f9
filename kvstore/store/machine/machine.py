"""The replicated state machine: an ordered store, and what committed entries do to it.

Rules:
- The state after entry n is a function of the entries 1 to n.
- Data, revision and applied index are committed in one transaction.
- Nothing here reads a clock, a random number or a file.

Small batches may be *held*. They are applied to a transaction that stays open, and count as the
state at once, but the store gets them later, many in one commit (`settle`). Before anybody reads
the store, it is brought up to date. If a crash comes first, the log still has them.

Raft, waiting for answers, the deadlines of leases, and watchers are elsewhere.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping
from types import MappingProxyType
from typing import ClassVar

from kvstore.base import faults
from kvstore.store.machine import membership
from kvstore.store.machine.apply import ApplyBatch
from kvstore.store.machine.auth.state import AuthState
from kvstore.store.machine.compaction import Superseding, look_ahead, remove, retarget
from kvstore.store.machine.config import MachineConfig
from kvstore.store.machine.draft import Draft, Lease
from kvstore.store.machine.hashing import HistoryHash, next_hash
from kvstore.store.machine.key_sweep import KeySweep, pays, was_cut_off
from kvstore.store.machine.leases import load_leases
from kvstore.store.machine.limits import SWEEP_HASHED_BYTES, SWEEP_HASHED_RECORDS
from kvstore.store.machine.membership import Member
from kvstore.store.machine.meta import (
    NEVER_COMPACTED,
    SweepState,
    load_state,
    load_sweep,
    note_compaction,
    put_member,
    save_state,
    save_sweep,
)
from kvstore.store.machine.overwritten import Overwritten
from kvstore.store.machine.quota import DEFAULT_QUOTA_BYTES, EMPTY_STORE_BYTES
from kvstore.store.machine.range_cache import RangeCache
from kvstore.store.machine.ranges import CountCache
from kvstore.store.machine.tables import TABLES, Version
from kvstore.store.machine.view import View
from kvstore.store.storage.errors import StorageError
from kvstore.store.storage.store import Store, TableSpec, WriteTxn
from raft.types import ConfState, Entry

__all__ = ("Machine",)


class Machine:
    """The state of one member, as of the last batch that was committed or held."""

    TABLES: ClassVar[tuple[TableSpec, ...]] = TABLES
    """The tables with which the store must be opened."""

    def __init__(self, store: Store, config: MachineConfig | None = None) -> None:
        """Reads what the store says about itself. Raises FormatError for an unknown layout."""
        self.config = config or MachineConfig()
        self._store = store

        # Batches on their way into the store.
        self._open_batch: Draft | None = None
        self._held: WriteTxn | None = None
        """The transaction with batches that are the state already, and not in the store yet."""
        self._failure: StorageError | None = None
        """Why the store did not take them. This machine cannot be used any more then."""
        self._versions: dict[bytes, Version] = {}
        """The newest versions of keys that were written lately."""

        # Counts for metrics.
        self.puts = 0
        self.deletes = 0
        """Operations that were applied since the start."""
        self.keys_change = 0
        """Keys that were created since the start, less those that were deleted."""
        self.marks: list[tuple[int, int]] | None = None
        """While somebody counts the keys, this lists `keys_change` as of each revision."""

        # The state itself, and how far the last compaction is swept.
        txn = store.read()
        try:
            self._state = self._stored = load_state(txn)
            self._leases = {lease.id: lease for lease in load_leases(txn)}
            self._sweep = load_sweep(txn)
            self._key_sweep = KeySweep(txn, self._sweep.target) if was_cut_off(txn) else None
            """The sweep that is under way, if it is not the one of `compaction`."""
            self._judged = NEVER_COMPACTED
            """The last compaction for which the choice between the two was made."""
        finally:
            txn.close()
        self._overwritten = Overwritten(self._state.revision)
        self._hashing: HistoryHash | None = None
        """The hash that is taken before the next sweep (see `hashing`)."""
        self._counts = CountCache(self._state.revision)
        self._cache = RangeCache(self._state.revision)
        self.leases: Mapping[int, Lease] = MappingProxyType(self._leases)
        """Every lease by its id; a live view."""

    # Readings

    @property
    def revision(self) -> int:
        """The store's revision; 1 when nothing was ever written."""
        return self._state.revision

    @property
    def compact_revision(self) -> int:
        """Reads below this revision are refused; -1 if there was no compaction."""
        return self._state.compact_revision

    @property
    def applied_index(self) -> int:
        """Index of the last applied entry."""
        return self._state.applied_index

    @property
    def applied_term(self) -> int:
        """Term of the last applied entry."""
        return self._state.applied_term

    @property
    def members(self) -> Mapping[int, Member]:
        """The members by id."""
        return self._state.members

    @property
    def removed_members(self) -> frozenset[int]:
        """Ids that were members once and can never be again."""
        return self._state.removed

    @property
    def alarms(self) -> frozenset[tuple[int, int]]:
        """Alarms that are up, as (member id, AlarmType)."""
        return self._state.alarms

    @property
    def cluster_version(self) -> str:
        """The agreed version, such as "3.6.0"; empty when not decided yet."""
        return self._state.cluster_version

    @property
    def features(self) -> Mapping[str, str]:
        """What the cluster may use, since an entry has turned it on: `if "name" in features`."""
        return self._state.features

    @property
    def auth(self) -> AuthState:
        """Users and what they may do; another object after each change."""
        return self._state.auth

    @property
    def clock_ms(self) -> int:
        """The newest time that a command carried (Unix time); 0 before the first."""
        return self._state.journal.clock_ms

    def conf_state(self) -> ConfState:
        """The membership as Raft wants it."""
        return membership.conf_state(self._state.members.values())

    def over_quota(self, cost_bytes: int) -> bool:
        """Whether a write of this estimated cost would pass the quota (see `quota`)."""
        quota = self.config.quota_bytes or DEFAULT_QUOTA_BYTES
        data_bytes = max(self._store.size_bytes() - EMPTY_STORE_BYTES, 0)
        return quota > 0 and data_bytes + cost_bytes >= quota

    def view(self) -> View:
        """Pins the present state for reading; close it soon."""
        self.settle()
        state = self._state
        txn = self._store.read()
        return View(
            txn, state.revision, state.compact_revision, self._counts, self._cache, state.auth
        )

    # Changes

    def bootstrap(self, members: Iterable[Member], *, index: int, term: int) -> None:
        """Gives an empty store its first members, as the state after entry `index`.

        All members of a new cluster do this alike, and their logs begin behind `index`.
        """
        assert self._state.applied_index == 0, "bootstrap of a store that is in use"
        assert self._open_batch is None, "bootstrap while a batch is open"
        by_id = {member.id: member for member in members}
        after = self._state._replace(members=by_id, applied_index=index, applied_term=term)
        txn = self._store.write()
        try:
            for member in by_id.values():
                put_member(txn, member.id, member)
            save_state(txn, self._state, after)
            txn.commit()
        finally:
            txn.close()
        self._state = self._stored = after

    def begin(
        self,
        entries: list[Entry],
        waiting: Container[int] | None = None,
        *,
        long: bool = False,
        hold: bool = False,
    ) -> ApplyBatch:
        """Opens a batch of the entries that follow the applied one; one batch at a time.

        `waiting` has the ids of requests whose responses somebody wants; None stands for all. A
        `long` batch can be committed in the background. With `hold`, the commit only makes the
        batch the state, and `settle` brings it into the store later. Until then the store must not
        be read, and if such a batch is given up, this machine cannot be used any more.
        """
        assert self._open_batch is None, "the batch before has not ended"
        for index, entry in enumerate(entries, self._state.applied_index + 1):
            assert entry.index == index, f"entry {entry.index} where {index} must follow"
        txn = self._held if hold else None
        if txn is None:
            self.settle()
            txn = self._store.write(long=long)
            if hold:
                self._held = txn
        draft = Draft(txn, self._state, self._leases, self.config, self._versions)
        self._open_batch = draft
        return ApplyBatch(draft, entries, waiting, self)

    @property
    def holds(self) -> bool:
        """Whether `settle` has something to commit."""
        return self._held is not None

    def settle(self) -> None:
        """Commits the batches that are held. Once it has raised StoreFull or StoreFailed, it always
        does."""
        if self._failure is not None:
            raise self._failure
        txn = self._held
        if txn is None:
            return
        assert self._open_batch is None, "a batch is only half applied"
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

    def seal(self, draft: Draft) -> bool:
        """Called by the batch: writes the new state. False if there is nothing to commit now."""
        if draft.applied[0] == self._state.applied_index or draft.txn is self._held:
            return False
        save_state(draft.txn, self._state, draft.final_state())
        return True

    def drop(self, draft: Draft) -> None:
        """Called by the batch when it is given up."""
        if self._open_batch is draft:
            self._open_batch = None
            self._versions.clear()
            draft.txn.close()
            if draft.txn is self._held:
                self._held = None
                self._failure = StorageError(
                    "a batch failed, and with it what the store waited for"
                )

    def adopt(self, draft: Draft) -> None:
        """Called by the batch when it is committed or held: it is the state from here on."""
        assert self._open_batch is draft, "a batch was committed that is not open"
        self._open_batch = None
        after = draft.final_state()
        if draft.keys_change != draft.puts:
            # Some puts had an earlier version to supersede, or keys were deleted.
            self._overwritten.add(self._state.revision + 1, after.revision)
        self._state = after
        if draft.txn is not self._held:
            draft.txn.close()
            self._stored = after
        self.puts += draft.puts
        self.deletes += draft.deletes
        self.keys_change += draft.keys_change
        if self.marks is not None:
            self.marks.append((after.revision, self.keys_change))
        changes = None if draft.overflowed else draft.changes
        self._cache.committed(changes, after.revision)
        self._counts.live.committed(changes, after.revision)
        for number, lease in draft.lease_overlay.items():
            if lease is None:
                self._leases.pop(number, None)
            else:
                self._leases[number] = lease

    @property
    def swept(self) -> bool:
        """Whether everything that the last compaction made unreadable is gone."""
        return not self._sweeping and self._sweep.target == self._state.compact_revision

    @property
    def _sweeping(self) -> bool:
        return not self._sweep.done or self._key_sweep is not None

    def sweep(self, max_revisions: int = 500) -> bool:
        """Removes some of what compaction made unreadable, in a transaction of its own.

        True when nothing is left. While a batch is open, this does nothing. The progress is written
        only together with a removal, since looking a second time does no harm.
        """
        if self.swept:
            return True
        if self._open_batch is not None:
            return False
        if self._sweep.target != self._state.compact_revision and not self._set_out():
            return False

        # Look for versions to remove, in the way that is cheaper for this compaction.
        view = self._store.read()
        try:
            if self._key_sweep is None and self._judged != self._sweep.target:
                self._judged = self._sweep.target
                if pays(view, self._sweep, self._overwritten):
                    self._key_sweep = KeySweep(view, self._sweep.target)
            along_keys = self._key_sweep
            if along_keys is None:
                work, progress = look_ahead(view, self._sweep, self._overwritten, max_revisions)
            else:
                work, progress = [], self._sweep
                if not along_keys.look(view, max_revisions):
                    return False
        finally:
            view.close()

        # Progress alone is not worth a transaction.
        if work or progress.done or along_keys is not None:
            progress = self._remove(work, progress, along_keys, max_revisions)
        self._sweep = progress
        return self.swept

    def _set_out(self) -> bool:
        """Turns to a newer compaction; False if that takes more time.

        If somebody wants a hash of the history there, it is taken first, after the sweep under way.
        """
        if self._stored.compact_revision < self._state.compact_revision:
            self.settle()
        view = self._store.read()
        try:
            hashing = self._hashing or next_hash(view, self._sweep)
            if hashing is None:
                self._sweep = retarget(self._sweep, self._state.compact_revision)
                return True
            if self._sweeping:
                return True
            self._hashing = hashing
            if not hashing.step(view, SWEEP_HASHED_RECORDS, SWEEP_HASHED_BYTES):
                return False
        finally:
            view.close()
        self._write(lambda txn: note_compaction(txn, hashing.result()))
        self._hashing = None
        self._sweep = retarget(self._sweep, hashing.revision)
        return True

    def _remove(
        self,
        work: list[Superseding],
        progress: SweepState,
        along_keys: KeySweep | None,
        max_revisions: int,
    ) -> SweepState:
        """Removes what the sweep has found, and writes how far it has come."""

        def change(txn: WriteTxn) -> None:
            nonlocal progress
            if along_keys is None:
                remove(txn, work, progress.target)
            elif along_keys.remove(txn, max_revisions):
                progress = SweepState(progress.target, along_keys.target, 0)
                self._key_sweep = None
            save_sweep(txn, progress)
            faults.point("sweep.before_commit")

        self._write(change)
        faults.point("sweep.after_commit")
        return progress

    def _write(self, change: Callable[[WriteTxn], None]) -> None:
        """Commits a change of the store that does not change the state."""
        self.settle()
        txn = self._store.write()
        try:
            change(txn)
            txn.commit()
        finally:
            txn.close()
