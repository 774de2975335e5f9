"""Resolves unknown outcomes and detects lease expiries, using the complete event log.

A write without a response either created a revision that no acknowledged write accounts for, or
never took effect. Resolving this first keeps both checkers fast, and any unrequested change shows
up as a revision without a write.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from math import inf

from tests.linear import model
from tests.linear.history import (
    KV,
    Compact,
    Event,
    LeaseGrant,
    LeaseRevoke,
    Operation,
    Outcome,
    Put,
    Request,
    RevisionLog,
    Txn,
)
from tests.linear.models import reads_only
from tests.linear.revision_check import writes

SYSTEM = -1  # the client ID used for lease expiries


def settle(history: Sequence[Operation], witness: RevisionLog) -> list[Operation]:
    """Returns a copy of the history in which unknown writes are completed or removed.

    A completed write gets the model's response and returns when a client first observed its
    revision. Compactions and grants leave no trace in the log and remain unknown. A revocation
    without a trace deleted no keys and is removed. Expiries of leases with keys are added as
    revocations by `SYSTEM`.
    """
    return _OutcomeResolver(history, witness).run()


class _OutcomeResolver:
    def __init__(self, history: Sequence[Operation], witness: RevisionLog) -> None:
        self.history = history
        self.witness = witness
        unknown = [op for op in history if op.outcome is Outcome.UNKNOWN]
        unknown = [op for op in unknown if not reads_only(op.request)]
        unknown.sort(key=lambda op: op.call)
        self.traceless = [op for op in unknown if isinstance(op.request, Compact | LeaseGrant)]
        self.open = [op for op in unknown if not isinstance(op.request, Compact | LeaseGrant)]
        self.claimed = _claimed(history)
        self.revocations: dict[int, list[Operation]] = {}
        for op in history:
            if op.outcome is Outcome.OK and isinstance(op.request, LeaseRevoke):
                self.revocations.setdefault(op.response.revision, []).append(op)
        self.latest = _latest_returns(history)
        self.earliest = _earliest_calls(history)
        self.last_use = self._last_uses_of_leases()
        self.before: dict[int, model.Store] = {}
        """The store before each unexplained revision."""
        self.candidates: dict[int, list[int]] = {}
        """For each unexplained revision, the indexes in `open` of writes that could have created
        it."""
        self.author: dict[int, int] = {}
        """Maps an index in `open` to the revision that the write created."""
        self.system: dict[int, Operation] = {}
        """Lease expiries by revision."""

    def run(self) -> list[Operation]:
        for revision, state, events, after in self._unclaimed():
            self._find_candidates(revision, state, events, after)
        for revision in self.candidates:
            self._assign(revision, set())
        done = [self._completed(op, revision) for revision, op in self.system.items()]
        done += [self._completed(self.open[at], revision) for at, revision in self.author.items()]
        resolved = [op for op in self.history if op.outcome is not Outcome.UNKNOWN]
        return [*resolved, *done, *self.traceless]

    def _unclaimed(self) -> Iterator[tuple[int, model.Store, Sequence[Event], model.Store]]:
        """Yields the revisions that no acknowledged request created, with the store before and
        after."""
        requests = [op.request for op in self.history]
        leases = frozenset(one.lease_id for one in requests if isinstance(one, LeaseGrant))
        state = model.empty()._replace(leases=leases | frozenset(self.last_use))
        for revision, events in self.witness:
            if state.revision != revision - 1:
                return  # a separate check reports gaps in the log
            after = _advanced(state, events)
            if revision not in self.claimed and not self._revoked_by_client(revision, after, state):
                yield revision, state, events, after
            state = after

    def _revoked_by_client(self, revision: int, after: model.Store, state: model.Store) -> bool:
        """Returns whether an acknowledged revocation created this revision.

        A revocation also returns the current revision if it deleted nothing, so one that was called
        after the revision was observed did not create it.
        """
        return any(
            op.call < self.latest[revision] and _effect(state, op.request) == after.head.changes
            for op in self.revocations.get(revision, ())
        )

    def _find_candidates(
        self, revision: int, state: model.Store, events: Sequence[Event], after: model.Store
    ) -> None:
        """Records the operations that could have created this revision, most likely first.

        Revocations and expiries come first, because they can explain only this revision, whereas an
        unknown delete may be needed for another one. The rest are ordered by latest call: an
        operation that was called in time for this revision is also in time for later ones, and
        shorter intervals reduce the search.
        """
        self.before[revision] = state
        deadline = self._deadline(revision)
        in_time = [at for at, op in enumerate(self.open) if op.call <= deadline][::-1]
        lease_id = _expired(events, state)
        if lease_id is not None and self.last_use[lease_id] < revision:
            revocation = LeaseRevoke(lease_id)
            self.candidates[revision] = [
                at for at in in_time if self.open[at].request == revocation
            ]
            if not self.candidates[revision]:
                self.system[revision] = Operation(SYSTEM, self._earliest_time(revision), revocation)
            return
        self.candidates[revision] = [
            at
            for at in in_time
            if _may_write(self.open[at].request, events)
            and not self._revokes_active_lease(self.open[at].request, revision)
            and _effect(state, self.open[at].request) == after.head.changes
        ]

    def _revokes_active_lease(self, request: Request, revision: int) -> bool:
        """Returns whether the request revokes a lease that still exists at this revision or
        later."""
        return (
            isinstance(request, LeaseRevoke) and self.last_use.get(request.lease_id, 0) >= revision
        )

    def _assign(self, revision: int, tried: set[int]) -> bool:
        """Assigns a write to a revision, reassigning other revisions along an augmenting path if
        needed.

        For example, two deletes of a key look the same, but one may be the only candidate for
        another revision.
        """
        for at in self.candidates[revision]:
            if at not in self.author:
                self.author[at] = revision
                return True
        for at in self.candidates[revision]:
            if at not in tried:
                tried.add(at)
                if self._assign(self.author[at], tried):
                    self.author[at] = revision
                    return True
        return False

    def _completed(self, op: Operation, revision: int) -> Operation:
        _, response = model.apply(self.before[revision], op.request)
        deadline = self._deadline(revision)
        ret = None if deadline == inf else int(deadline)
        return replace(op, outcome=Outcome.OK, response=response, ret=ret)

    def _last_uses_of_leases(self) -> dict[int, int]:
        """Maps each lease to the last revision at which a key was attached or a client revoked
        it."""
        last = {
            event.kv.lease: revision
            for revision, events in self.witness
            for event in events
            if event.kind == "put" and event.kv.lease
        }
        for revision, ops in self.revocations.items():
            for op in ops:
                lease_id = op.request.lease_id
                last[lease_id] = max(revision, last.get(lease_id, 0))
        return last

    def _deadline(self, revision: int) -> float:
        """Returns the time at which a client first observed this revision or a later one."""
        return self.latest[min(revision, len(self.latest) - 1)]

    def _earliest_time(self, revision: int) -> int:
        """Returns the earliest time of this revision: after the writes of all earlier ones were
        called."""
        return self.earliest[min(revision, len(self.earliest)) - 1]


def _claimed(history: Sequence[Operation]) -> frozenset[int]:
    return frozenset(
        op.response.revision
        for op in history
        if op.outcome is Outcome.OK and writes(op.request, op.response)
    )


def _latest_returns(history: Sequence[Operation]) -> list[float]:
    """Returns, by revision, the earliest return time of a response with that revision or a later
    one."""
    succeeded = [op for op in history if op.outcome is Outcome.OK and op.ret is not None]
    last = max((op.response.revision for op in succeeded), default=1)
    latest = [inf] * (last + 2)
    for op in succeeded:
        assert op.ret is not None
        latest[op.response.revision] = min(latest[op.response.revision], op.ret)
    for revision in range(last, -1, -1):
        latest[revision] = min(latest[revision], latest[revision + 1])
    return latest


def _earliest_calls(history: Sequence[Operation]) -> list[int]:
    """Returns, by revision, the latest call time of an acknowledged write at or below that
    revision.

    Defaults to the first call time of the history.
    """
    first = min((op.call for op in history), default=0)
    succeeded = [op for op in history if op.outcome is Outcome.OK]
    last = max((op.response.revision for op in succeeded), default=1)
    earliest = [first] * (last + 1)
    for op in succeeded:
        if writes(op.request, op.response):
            revision = op.response.revision
            earliest[revision] = max(earliest[revision], op.call)
    for revision in range(1, last + 1):
        earliest[revision] = max(earliest[revision], earliest[revision - 1])
    return earliest


def _advanced(state: model.Store, events: Sequence[Event]) -> model.Store:
    """Returns the store after applying these events."""
    keys: dict[bytes, KV] = dict(state.head.keys)
    for event in events:
        if event.kind == "put":
            keys[event.kv.key] = event.kv
        else:
            keys.pop(event.kv.key, None)
    return state._replace(head=state.head.then(tuple(event.kv for event in events), keys))


def _effect(state: model.Store, request: Request) -> tuple[KV, ...]:
    """Returns the changes that the request would make in this state."""
    after, _ = model.apply(state, request)
    return after.head.changes if after.head is not state.head else ()


def _may_write(request: Request, events: Sequence[Event]) -> bool:
    """Cheaply rules out most candidates: a put produces one event with its own key and value."""
    if not isinstance(request, Put):
        return isinstance(request, Txn) or all(event.kind == "delete" for event in events)
    kv = events[0].kv
    return len(events) == 1 and (kv.key, kv.value) == (request.key, request.value)


def _expired(events: Sequence[Event], state: model.Store) -> int | None:
    """Returns the lease whose expiry would produce these events: deletes of all its keys, in
    order."""
    if any(event.kind == "put" for event in events):
        return None
    names = [event.kv.key for event in events]
    held = state.head.keys.get(names[0])
    if held is None or not held.lease or model.attached(state.head.keys, held.lease) != names:
        return None
    return held.lease
