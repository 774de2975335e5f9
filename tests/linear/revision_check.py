"""Checks linearizability in nearly linear time, using the revisions in responses instead of a
search.

Every etcd response carries the revision that it observed. This orders the writes into a chain and
positions every other operation between two links of that chain. The checker verifies that:

1. The writes form a chain without gaps or duplicate revisions.
2. Replaying the chain on the model reproduces every response.
3. The order is consistent with real time. Each operation takes effect between its call and its
   return, and these times never decrease along the chain. The checker computes the earliest
   possible times from the start, and reports an operation whose earliest time is after its return.

Unknown outcomes must be resolved first with `settle`. Otherwise a missing revision makes the
verdict INCONCLUSIVE. Operations that leave no trace in the event log are treated leniently: a
compaction with an unknown outcome can explain an error but forbids nothing, and an unacknowledged
lease may have been granted.
"""

from __future__ import annotations

import gc
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import pairwise
from math import inf

from tests.linear import model
from tests.linear.history import (
    Compact,
    Delete,
    LeaseGrant,
    LeaseRevoke,
    Operation,
    Outcome,
    Put,
    Range,
    Response,
    Txn,
)
from tests.linear.models import is_verifiable_error, may_be_stale, reads_only
from tests.linear.result import LEGAL, CheckResult, Verdict, illegal, outcome_text


def check(history: Sequence[Operation]) -> CheckResult:
    """Checks a history that began on an empty store."""
    return check_and_replay(history)[0]


def check_and_replay(history: Sequence[Operation]) -> tuple[CheckResult, model.Store | None]:
    """Returns the result of the check and, if the history is legal, the final store."""
    chain = _Chain(history)
    with collector_paused():
        try:
            chain.check()
        except _ViolationError as broken:
            return broken.result, None
    return LEGAL, chain.states[-1]


def writes(request: object, response: Response) -> bool:
    """Returns whether a response shows that the request created a revision.

    Returns False for a lease revocation, whose response does not show whether the lease had keys.
    """
    if isinstance(request, Put):
        return True
    if isinstance(request, Delete):
        return response.deleted > 0
    if isinstance(request, Txn):
        branch = request.success if response.succeeded else request.failure
        return any(writes(*pair) for pair in zip(branch, response.parts, strict=False))
    return False


class _ViolationError(Exception):
    """Aborts the check with a result."""

    def __init__(self, result: CheckResult) -> None:
        super().__init__(result.message)
        self.result = result


def _require(condition: bool, message: str, *operations: Operation | None) -> None:
    if not condition:
        raise _ViolationError(illegal(message, *operations))


@contextmanager
def collector_paused() -> Iterator[None]:
    """Disables garbage collection, which would dominate a check that allocates but frees
    nothing."""
    was = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was:
            gc.enable()


@dataclass(slots=True)
class _Constraint:
    """The ordering constraints of an operation that is not a link of the chain.

    It takes effect after link `after` (-1 for none), before link `before` (None for none) and no
    earlier than time `floor`. If `pushes` is set, it also delays the links that follow it.
    """

    op: Operation
    after: int
    before: int | None
    floor: float
    pushes: bool = True


@dataclass
class _Chain:
    """The ordered chain of writes and compactions (its links), and the checks based on it."""

    history: Sequence[Operation]
    links: list[Operation] = field(default_factory=list)
    link_of_revision: dict[int, int] = field(default_factory=dict)
    states: list[model.Store] = field(default_factory=list)  # indexed by revision - 1
    compactions: list[tuple[int, int]] = field(default_factory=list)  # (value, link), ascending

    def check(self) -> None:
        self.succeeded = [op for op in self.history if op.outcome is Outcome.OK]
        self.unknown = [op for op in self.history if op.outcome is Outcome.UNKNOWN]
        self.errors = [op for op in self.history if is_verifiable_error(op)]
        self._collect()
        self._replay()
        self._link()
        self._check_real_time(
            [*self._read_constraints(), *self._error_constraints(), *self._lease_constraints()]
        )

    # ---- Steps 1 and 2: replay ----

    def _collect(self) -> None:
        """Separates the successful writes, indexed by revision, from the other operations."""
        self.writers: dict[int, Operation] = {}
        self.others: list[Operation] = []
        self.revocations: dict[int, list[Operation]] = {}
        for op in self.succeeded:
            revision = op.response.revision
            _require(revision >= 1, f"a response has invalid revision {revision}", op)
            if isinstance(op.request, LeaseRevoke):
                self.revocations.setdefault(revision, []).append(op)
            elif writes(op.request, op.response):
                twin = self.writers.setdefault(revision, op)
                _require(twin is op, f"two writes returned revision {revision}", twin, op)
                _require(revision > 1, "a write returned the revision of the empty store", op)
            else:
                self.others.append(op)
        self.last = max((op.response.revision for op in self.succeeded), default=1)

    def _replay(self) -> None:
        requests = [op.request for op in self.history if op.outcome is not Outcome.REFUSED]
        granted = frozenset(one.lease_id for one in requests if isinstance(one, LeaseGrant))
        state = model.empty()._replace(leases=granted)
        self.states.append(state)
        for revision in range(2, self.last + 1):
            op = self.writers.get(revision) or self._revocation(revision, state)
            if op is None:
                self._gap(revision)
                return
            state, result = model.apply(state, op.request)
            self._same(op, result, f"at revision {revision}")
            _require(
                state.revision == revision,
                f"revision {revision} belongs to a request that changed nothing",
                op,
            )
            # `_lease_constraints` checks lease lifetimes separately.
            state = state._replace(leases=granted)
            self.states.append(state)
            self.writers[revision] = op
        for revocations in self.revocations.values():
            self.others += revocations
        for op in self.others:
            state = self.states[op.response.revision - 1]
            after, result = model.apply(state, op.request)
            self._same(op, result, f"in the state of revision {state.revision}")
            _require(after.head is state.head, "a write did not increment the revision", op)

    def _revocation(self, revision: int, state: model.Store) -> Operation | None:
        """Returns the lease revocation that deleted keys at this revision, if any."""
        candidates = self.revocations.get(revision, [])
        for op in candidates:
            if model.attached(state.head.keys, op.request.lease_id):
                candidates.remove(op)
                return op
        return None

    def _gap(self, revision: int) -> None:
        seen = next(op for op in self.succeeded if op.response.revision >= revision)
        if any(_could_write(op.request) for op in self.unknown):
            reason = (
                f"no acknowledged write created revision {revision}; one with an unknown outcome "
                "may have"
            )
            raise _ViolationError(CheckResult(Verdict.INCONCLUSIVE, reason, (seen,)))
        before = self.writers.get(revision - 1)
        after = self.writers.get(revision + 1)
        _require(False, f"no write created revision {revision}", before, after, seen)

    def _same(self, op: Operation, result: Response | model.Rejection, where: str) -> None:
        if isinstance(result, model.Rejection):
            _require(False, f"{where} the request should have failed: {result.error}", op)
            return
        if not model.agrees(result, op.response):
            expected = Operation(op.client, op.call, op.request, op.ret, Outcome.OK, result)
            writer = self.writers.get(op.response.revision)
            _require(
                False,
                f"{where} the expected response is {outcome_text(expected)}",
                writer if writer is not op else None,
                op,
            )

    # ---- Step 3: ordering ----

    def _link(self) -> None:
        """Builds the chain: each write, then the compactions that observed its revision, by
        target."""
        compacts = [op for op in self.others if isinstance(op.request, Compact)]
        compacts.sort(key=lambda op: (op.response.revision, op.request.revision))
        for earlier, later in pairwise(compacts):
            _require(
                earlier.request.revision < later.request.revision,
                "a compaction succeeded at or below an already compacted revision",
                earlier,
                later,
            )
        self.others = [op for op in self.others if not isinstance(op.request, Compact)]
        waiting = iter([*compacts, None])
        compact = next(waiting)
        for revision in range(1, self.last + 1):
            if revision > 1:
                self.link_of_revision[revision] = len(self.links)
                self.links.append(self.writers[revision])
            while compact is not None and compact.response.revision == revision:
                self.compactions.append((compact.request.revision, len(self.links)))
                self.links.append(compact)
                compact = next(waiting)

    def _first_compaction_above(self, revision: int) -> int | None:
        """Returns the link of the compaction that made this revision unreadable."""
        first = bisect_right(self.compactions, (revision, inf))
        return self.compactions[first][1] if first < len(self.compactions) else None

    def _read_constraints(self) -> Iterator[_Constraint]:
        """Yields the constraints of reads and no-op writes, which lie between two writes.

        A historical read must also precede the compaction that would have made it fail.
        """
        for op in self.others:
            if isinstance(op.request, LeaseGrant | LeaseRevoke):
                continue
            revision = op.response.revision
            after = self.link_of_revision.get(revision, -1)
            limits = [self.link_of_revision.get(revision + 1)]
            limits.append(self._limit_by_compaction(op, after))
            if may_be_stale(op.request):
                yield _Constraint(op, after, None, -inf, pushes=False)
                continue
            known = [limit for limit in limits if limit is not None]
            yield _Constraint(op, after, min(known, default=None), op.call)
        for link, op in enumerate(self.links):
            self._limit_by_compaction(op, link)

    def _limit_by_compaction(self, op: Operation, position: int) -> int | None:
        oldest = _oldest_read(op.request, op.response)
        link = None if oldest is None else self._first_compaction_above(oldest)
        if link is not None:
            _require(
                position < link,
                f"revision {oldest} was read after it was compacted",
                self.links[link],
                op,
            )
        return link

    def _error_constraints(self) -> Iterator[_Constraint]:
        for op in self.errors:
            stale = may_be_stale(op.request)
            floor = -inf if stale else op.call
            requested = op.request.revision
            if op.error == model.FUTURE:
                before = None if stale else self.link_of_revision.get(requested)
                _require(requested > 1, "the first revision was rejected as a future revision", op)
                yield _Constraint(op, -1, before, floor, pushes=not stale)
                continue
            # A read fails below the compaction revision. A compaction also fails at that revision.
            above = requested - isinstance(op.request, Compact)
            link = self._first_compaction_above(above)
            possible = self._unknown_compaction(above, op)
            if link is not None and not possible:
                yield _Constraint(op, link, None, floor, pushes=not stale)
            else:
                _require(
                    possible,
                    f"revision {requested} was reported as compacted without a compaction",
                    op,
                )

    def _unknown_compaction(self, above: int, op: Operation) -> bool:
        return any(
            isinstance(one.request, Compact)
            and one.request.revision > above
            and (op.ret is None or one.call <= op.ret)
            for one in self.unknown
        )

    def _lease_constraints(self) -> Iterator[_Constraint]:
        """Yields the constraints that a lease is granted before its first use and revoked once
        after its last.

        This is exact for IDs that are granted once, as clients do. For a reused ID, only the first
        grant is checked.
        """
        uses: dict[int, list[int]] = {}
        for link, op in enumerate(self.links):
            for lease_id in _leases_used(op.request, op.response):
                uses.setdefault(lease_id, []).append(link)
        grants: dict[int, list[Operation]] = {}
        for op in sorted(self.history, key=lambda one: one.call):
            if isinstance(op.request, LeaseGrant) and op.outcome is not Outcome.REFUSED:
                grants.setdefault(op.request.lease_id, []).append(op)
        for lease_id, ops in grants.items():
            yield self._between(ops[0], uses.get(lease_id, [None])[0])
            yield from (self._between(op, None) for op in ops[1:])
        ends: dict[int, Operation] = {}
        for op in self.succeeded:
            if isinstance(op.request, LeaseRevoke):
                lease_id = op.request.lease_id
                _require(lease_id in grants, f"lease {lease_id} was never granted", op)
                if len(grants[lease_id]) == 1:
                    twin = ends.setdefault(lease_id, op)
                    _require(twin is op, f"lease {lease_id} was revoked twice", twin, op)
                    last = uses.get(lease_id, [-1])[-1]
                    yield from self._revocation_constraint(op, grants[lease_id][0], last)

    def _revocation_constraint(
        self, op: Operation, grant: Operation, last: int
    ) -> Iterator[_Constraint]:
        """Yields the constraint that a revocation follows the lease's grant and its last use."""
        lease_id = op.request.lease_id
        too_late = f"lease {lease_id} was used after it was revoked"
        own = self.link_of_revision.get(op.response.revision, -1)
        if self.writers.get(op.response.revision) is op:
            _require(last < own, too_late, op, self.links[last])
            return
        constraint = self._between(op, None)
        constraint.floor = max(constraint.floor, grant.call)
        if grant.outcome is Outcome.OK:
            earlier = grant.response.revision <= op.response.revision
            _require(earlier, f"lease {lease_id} was revoked before it was granted", grant, op)
        if last > constraint.after:
            used_in_time = constraint.before is None or last < constraint.before
            _require(used_in_time, too_late, op, self.links[last])
            constraint.after = last
        yield constraint

    def _between(self, op: Operation, before: int | None) -> _Constraint:
        """Returns the constraints of an operation that created no revision and precedes link
        `before`."""
        if op.outcome is Outcome.UNKNOWN:
            return _Constraint(op, -1, before, op.call)
        revision = op.response.revision
        after = self.link_of_revision.get(revision, -1)
        following = self.link_of_revision.get(revision + 1)
        if before is not None:
            _require(after < before, "a lease was used before it was granted", op)
            following = before if following is None else min(before, following)
        return _Constraint(op, after, following, op.call)

    # ---- Step 3: real time ----

    def _check_real_time(self, constraints: Sequence[_Constraint]) -> None:
        """Computes the earliest time of each link. `cause` is the operation that determines that
        time.

        A constraint is evaluated right after its preceding link, so that it can delay later links.
        """
        by_after: dict[int, list[_Constraint]] = {}
        for constraint in constraints:
            by_after.setdefault(constraint.after, []).append(constraint)
        held: dict[int, tuple[float, Operation]] = {}
        moment, cause = -inf, None
        for link in range(-1, len(self.links)):
            if link >= 0:
                op = self.links[link]
                if link in held and held[link][0] > moment:
                    moment, cause = held[link]
                if op.call > moment:
                    moment, cause = op.call, op
                _in_time(op, moment, cause)
            for constraint in by_after.get(link, ()):
                earliest, because = (
                    (moment, cause)
                    if moment >= constraint.floor
                    else (constraint.floor, constraint.op)
                )
                _in_time(constraint.op, earliest, because)
                if not constraint.pushes or constraint.before is None or because is None:
                    continue
                if constraint.before not in held or held[constraint.before][0] < earliest:
                    held[constraint.before] = (earliest, because)


def _in_time(op: Operation, earliest: float, cause: Operation | None) -> None:
    if op.ret is not None and earliest > op.ret:
        _require(
            False,
            "the second operation precedes the first by revision, but was called after the first "
            "returned",
            op,
            cause,
        )


def _could_write(request: object) -> bool:
    return not (reads_only(request) or isinstance(request, Compact | LeaseGrant))


def _oldest_read(request: object, response: Response) -> int | None:
    """Returns the oldest historical revision that a successful request read, if any."""
    if isinstance(request, Range):
        return request.revision if request.revision > 0 else None
    if not isinstance(request, Txn):
        return None
    branch = request.success if response.succeeded else request.failure
    found = [_oldest_read(one, part) for one, part in zip(branch, response.parts, strict=False)]
    return min((one for one in found if one is not None), default=None)


def _leases_used(request: object, response: Response) -> Iterator[int]:
    """Yields the leases to which a successful request attached keys."""
    if isinstance(request, Put):
        if request.lease:
            yield request.lease
    elif isinstance(request, Txn):
        branch = request.success if response.succeeded else request.failure
        for one, part in zip(branch, response.parts, strict=False):
            yield from _leases_used(one, part)
