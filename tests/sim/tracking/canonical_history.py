"""The canonical state machine history, as recorded from the first process to apply each entry.

A reference model (tests/unit/store/statemachine/model.py, one dict per revision) applies the same
entries to predict their effects. Actual effects are read back from the process's store instead of
being taken from its results.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from itertools import groupby
from typing import TYPE_CHECKING, Any, NamedTuple

from kvstore.errors import EtcdError
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import (
    NOSPACE,
    AlarmRequest,
    CompactionRequest,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    TxnRequest,
)
from kvstore.store.statemachine.alarms import alarm_error
from kvstore.store.statemachine.auth.principal import Principal
from kvstore.store.statemachine.command import CommandKind, read_batch, read_expiry
from kvstore.store.statemachine.quota import txn_cost
from kvstore.store.statemachine.results import DELETE, ApplyResult, Change
from kvstore.store.storage.errors import StorageError
from kvstore.store.storage.wal.scan import scan_log
from raft.types import Entry
from tests.linear.history import KV, Event, deleted
from tests.sim.checks.observer import ViolationError
from tests.sim.tracking.internals import (
    Command,
    command_in,
    entries_between,
    log_of,
    peek_view,
    wal_directory,
)
from tests.sim.tracking.singletons import shared
from tests.sim.tracking.users import AuthHistory
from tests.sim.tracking.znodes import ZnodeHistory
from tests.unit.store.statemachine.model import Model

if TYPE_CHECKING:
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = (
    "AppliedEntry",
    "CanonicalHistory",
    "Prediction",
    "EntryOutcome",
    "canonical_history_of",
    "kv_of",
)

_REQUESTS: dict[int, Any] = {
    CommandKind.PUT: PutRequest,
    CommandKind.DELETE_RANGE: DeleteRangeRequest,
    CommandKind.TXN: TxnRequest,
    CommandKind.COMPACT: CompactionRequest,
    CommandKind.LEASE_GRANT: LeaseGrantRequest,
    CommandKind.LEASE_REVOKE: LeaseRevokeRequest,
}
_FIRST_REVISION = 1
_GENESIS = 1
"""The index that precedes the first entry of every log."""


class Prediction(NamedTuple):
    """The reference model's prediction for an entry."""

    events: tuple[tuple[int, int, bool, bytes], ...]
    """Tuples of (revision, sub-revision, is a deletion, encoded key-value pair)."""
    response: Any
    """The response without its header, or None if the model does not predict it."""
    error: EtcdError | None
    leases: frozenset[int]
    """The leases that exist after the entry."""
    revoked: tuple[int, ...]
    znode_revisions: int = 0
    """The number of revisions whose keys the model copies instead of predicting them."""


class EntryOutcome(NamedTuple):
    """The result of an entry on the first process that applied it."""

    entry: Entry
    kind: int
    """The CommandKind, or 0 for an empty entry or a configuration change."""
    request_id: int
    before: int
    """The revision before the entry."""
    revision: int
    error: EtcdError | None
    conf_valid: bool
    changes: tuple[Change, ...]
    expected: Prediction | None
    """None if an alarm caused the entry to be rejected, or if the model does not cover its kind."""
    process: str
    observed: bool = True
    """False if the outcome was reconstructed from the model after the process crashed."""


class AppliedEntry(NamedTuple):
    """One process's result for an entry, together with the canonical outcome."""

    entry: Entry
    result: ApplyResult
    changes: tuple[Change, ...]
    canon: EntryOutcome
    first: bool
    """Whether this process was the first to apply the entry."""


def kv_of(encoded: bytes) -> KV:
    """Decodes a stored key-value pair into the form that histories use."""
    kv = KeyValue.FromString(encoded)
    return KV(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)


class CanonicalHistory:
    """The canonical history: outcomes by index, events by revision and versions by key."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.outcomes: dict[int, EntryOutcome] = {}
        self.events: dict[int, tuple[Event, ...]] = {}
        """Events by revision, including the previous key-value pairs."""
        self.timeline: dict[bytes, list[tuple[int, KV | None]]] = {}
        """For each key, (revision, pair) in ascending order. The pair is None for a deletion."""
        self.model = Model()
        self.users = AuthHistory()
        """The authorization model. Entries that it denies have no effect."""
        self.znodes = ZnodeHistory()
        self.last_index = 0
        self.last_revision = _FIRST_REVISION
        self.compacted = -1
        self.alarms: set[tuple[int, int]] = set()
        self._revision: dict[str, int] = {}
        self._latest: tuple[str, int, int, list[AppliedEntry]] | None = None

    # ---- input from processes

    def resume(self, p: Process) -> None:
        """Resumes tracking a process after it starts or installs a snapshot.

        Entries applied just before a crash are never reported to observers. If no other process has
        applied them, they are reconstructed from this process's log and store.
        """
        self._revision[p.name] = p.machine.revision
        if max(self.last_index, _GENESIS) < p.machine.applied_index:
            self._catch_up(p)

    def inherit(self, earlier: CanonicalHistory, index: int) -> None:
        """Copies the history of an earlier cluster up to `index`."""
        for number, old in sorted(earlier.outcomes.items()):
            if number <= index:
                p, expected = self.world.processes[old.process], self._expect(old.entry)
                result = ApplyResult(0, old.revision, error=old.error)
                self._record_outcome(
                    p, old.entry, result, old.before, old.changes, expected, observed=False
                )

    def first_lost(self, p: Process, committed: int) -> int:
        """Returns the first index at which the WAL of a forced member has another entry, or 0.

        `committed` is the commit index that the member had stored before it was forced.
        """
        scan = scan_log(p.disk.durable_view(), wal_directory(p), keep_after=0, settle=False)
        for entry in scan.entries:
            if (old := self.outcomes.get(entry.index)) and old.entry != entry:
                assert entry.index > committed, f"{p.name} overwrote committed entry {entry.index}"
                return entry.index
        return 0

    def shared_revision(self, other: CanonicalHistory) -> int:
        """Returns the revision after the last entry that both histories share."""
        revision = _FIRST_REVISION
        for index, outcome in sorted(self.outcomes.items()):
            if index not in other.outcomes or other.outcomes[index].entry != outcome.entry:
                break
            revision = outcome.revision
        return revision

    def _catch_up(self, p: Process) -> None:
        machine = p.machine
        entries = entries_between(log_of(p), self.last_index + 1, machine.applied_index)
        if not entries or (self.outcomes and entries[0].index != self.last_index + 1):
            # The disk retains more entries than memory does.
            view = p.disk.durable_view()
            scan = scan_log(view, wal_directory(p), keep_after=self.last_index, settle=False)
            entries = [entry for entry in scan.entries if entry.index <= machine.applied_index]
        if not entries or (self.outcomes and entries[0].index != self.last_index + 1):
            return  # The state came from a snapshot, whose creator already reported these entries.
        by_revision = self._read_changes(p, self.last_revision, machine.revision)
        for entry in entries:
            before = self.last_revision
            expected = self._expect(entry)
            after = before + len({event[0] for event in expected.events} if expected else ())
            after += expected.znode_revisions if expected else 0
            changes = tuple(
                change
                for revision in range(before + 1, after + 1)
                for change in by_revision.get(revision, ())
            )
            error = expected.error if expected is not None else None
            result = ApplyResult(0, after, error=error)
            self._record_outcome(p, entry, result, before, changes, expected, observed=False)

    def read(
        self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]
    ) -> list[AppliedEntry]:
        """Returns the entries that a process just applied. The result is cached across callers."""
        latest = self._latest
        cache_key = (p.name, p.incarnation, entries[-1].index)
        if latest is not None and latest[:3] == cache_key:
            return latest[3]
        before = self._revision.get(p.name, _FIRST_REVISION)
        try:
            by_revision = self._read_changes(p, before, results[-1].revision)
        except StorageError:
            return []  # The store is corrupt, and the process stops when it next reads it.
        batch = []
        for entry, result in zip(entries, results, strict=True):
            changes = tuple(
                change
                for revision in range(before + 1, result.revision + 1)
                for change in by_revision.get(revision, ())
            )
            first = entry.index not in self.outcomes
            if first:
                self._add(p, entry, result, before, changes)
            batch.append(AppliedEntry(entry, result, changes, self.outcomes[entry.index], first))
            before = max(before, result.revision)
        self._revision[p.name] = before
        self._latest = (*cache_key, batch)
        return batch

    @staticmethod
    def _read_changes(p: Process, before: int, last: int) -> dict[int, list[Change]]:
        by_revision: dict[int, list[Change]] = {}
        if last > before:
            with peek_view(p.machine) as view:
                for change in view.changes(before + 1, last + 1):
                    by_revision.setdefault(change.revision, []).append(change)
        return by_revision

    # ---- history

    def _expect(self, entry: Entry) -> Prediction | None:
        """Applies an entry to the reference model and returns the prediction."""
        command, principal = command_in(entry)
        if command is None:
            return None
        expired = self.users.is_expired(principal)
        if not expired and self.alarms and self._rejected_by_alarm(command.kind, command.payload):
            return None
        denial = self.users.authorize(entry.index, command, principal, self.model)
        if denial is not None:
            return Prediction((), None, denial, frozenset(self.model.leases), ())
        return self._predict(entry, command, principal)

    def _rejected_by_alarm(self, kind: int, payload: bytes) -> bool:
        """Returns whether an active alarm rejects the request."""
        if alarm_error(frozenset(self.alarms), kind) is not None:
            return True
        full = any(alarm == NOSPACE for _, alarm in self.alarms)
        return full and kind == CommandKind.TXN and txn_cost(TxnRequest.FromString(payload)) > 0

    def _add(
        self,
        p: Process,
        entry: Entry,
        result: ApplyResult,
        before: int,
        changes: tuple[Change, ...],
    ) -> None:
        self._record_outcome(p, entry, result, before, changes, self._expect(entry), observed=True)

    def _record_outcome(
        self,
        p: Process,
        entry: Entry,
        result: ApplyResult,
        before: int,
        changes: tuple[Change, ...],
        expected: Prediction | None,
        *,
        observed: bool,
    ) -> None:
        kind, request_id = 0, 0
        command, _ = command_in(entry)
        if command is not None:
            kind, request_id = command.kind, command.request_id
            if kind == CommandKind.ALARM and result.error is None:
                self._alarm(AlarmRequest.FromString(command.payload))
            elif kind == CommandKind.COMPACT and result.error is None:
                self.compacted = CompactionRequest.FromString(command.payload).revision
            elif kind == CommandKind.ZNODES:
                self._copy_znodes(entry, changes, expected)
        self.outcomes[entry.index] = EntryOutcome(
            entry,
            kind,
            request_id,
            before,
            result.revision,
            result.error,
            result.conf_valid,
            changes,
            expected,
            p.name,
            observed,
        )
        self.last_index = max(self.last_index, entry.index)
        for change in changes:
            self._record_change(change)
        self.last_revision = max(self.last_revision, result.revision)

    def _copy_znodes(
        self, entry: Entry, changes: tuple[Change, ...], expected: Prediction | None
    ) -> None:
        """Copies a ZooKeeper command's keys to the model, which does not know their layout."""
        revisions = [list(group) for _, group in groupby(changes, lambda change: change.revision)]
        if len(revisions) != (count := expected.znode_revisions if expected else 0):
            message = f"entry {entry.index} created {len(revisions)} revisions, expected {count}"
            self.world.violate(ViolationError("Z6", message))
        for revision in revisions:
            state = dict(self.model.states[-1])
            for change in revision:
                if change.kind == DELETE:
                    del state[change.key]
                else:
                    state[change.key] = KeyValue.FromString(change.kv)
            self.model.states.append(state)

    def _alarm(self, request: AlarmRequest) -> None:
        alarm = (request.memberID, int(request.alarm))
        if request.action == AlarmRequest.ACTIVATE:
            self.alarms.add(alarm)
        elif request.action == AlarmRequest.DEACTIVATE:
            self.alarms.discard(alarm)

    def _record_change(self, change: Change) -> None:
        timeline = self.timeline.setdefault(change.key, [])
        prev = timeline[-1][1] if timeline else None
        if change.kind == DELETE:
            event = Event("delete", deleted(change.key, change.revision), prev)
            now = None
        else:
            now = kv_of(change.kv)
            event = Event("put", now, prev)
        self.events[change.revision] = (*self.events.get(change.revision, ()), event)
        timeline.append((change.revision, now))

    def _predict(
        self, entry: Entry, command: Command, principal: Principal | None
    ) -> Prediction | None:
        kind, _, payload = command
        model = self.model
        before, first = frozenset(model.leases), len(model.events)
        response: Any = None
        znode_revisions = 0
        if kind == CommandKind.ZNODES:
            znode_revisions = self.znodes.apply(payload, model.revision + 1, model.leases)
        elif kind == CommandKind.LEASE_EXPIRE:
            term, numbers, _ = read_expiry(payload)
            if term == entry.term:
                for number in numbers:
                    if number in model.leases:
                        model.apply(LeaseRevokeRequest(ID=number))
        elif kind in (CommandKind.BATCH, CommandKind.RESERVE_BATCH):
            _, if_term, items = read_batch(payload)
            if if_term in (0, entry.term):
                full = kind == CommandKind.BATCH and any(
                    alarm == NOSPACE for _, alarm in self.alarms
                )
                allowed = [item for item in items if self.users.may_change(item, principal, model)]
                model.apply_batch(allowed, full=full)
        elif kind in _REQUESTS:
            request = _REQUESTS[kind].FromString(payload)
            if kind == CommandKind.LEASE_GRANT and not 0 < request.TTL <= 9_000_000_000:
                return None  # Request validation has its own tests.
            response = model.apply(request)
        else:
            return None
        error = response if isinstance(response, EtcdError) else None
        leases = frozenset(model.leases)
        self.znodes.end(before - leases, self.world.now_ns)
        return Prediction(
            tuple(model.events[first:]),
            None if error else response,
            error,
            leases,
            tuple(sorted(before - leases)),
            znode_revisions,
        )

    # ---- queries

    def state_of_key(self, key: bytes, revision: int) -> KV | None:
        """Returns the key-value pair at a revision, or None if the key does not exist."""
        timeline = self.timeline.get(key)
        if not timeline:
            return None
        # Use the last change within a revision, because revisions are atomic.
        at = bisect_right(timeline, revision, key=_revision_of)
        return timeline[at - 1][1] if at else None

    def state_at(self, revision: int) -> dict[bytes, KV]:
        """Returns all key-value pairs at a revision, in key order."""
        pairs = ((key, self.state_of_key(key, revision)) for key in sorted(self.timeline))
        return {key: kv for key, kv in pairs if kv is not None}

    def leases_at(self, index: int) -> frozenset[int] | None:
        """Returns the leases that exist after an entry, or None if the model cannot tell."""
        while index > 0 and index in self.outcomes:
            expected = self.outcomes[index].expected
            if expected is not None:
                return expected.leases
            index -= 1
        return None if index > 1 else frozenset()

    def revision_at(self, index: int) -> int | None:
        """Returns the revision after an entry, or None if the entry is unknown."""
        outcome = self.outcomes.get(index)
        return None if outcome is None else outcome.revision

    def witness(self) -> list[tuple[int, tuple[Event, ...]]]:
        """Returns the event log in the format of `tests.linear`."""
        return sorted(self.events.items())


def _revision_of(item: tuple[int, KV | None]) -> int:
    return item[0]


def canonical_history_of(world: World) -> CanonicalHistory:
    """Returns the canonical history shared by the world's invariants."""
    return shared(CanonicalHistory, world)
