"""Checks a recorded run with both linearizability checkers and all watch checks.

The result is meaningful only under these preconditions:

- The store was empty when the history began.
- Each client waited for one request at a time. An abandoned request may still take effect.
- The record is complete: either the event log is complete and at least one operation succeeded, or
  there is no log and the last operation succeeded.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import islice

from tests.linear import model, revision_check, wgl
from tests.linear.history import Compact, Event, Operation, Outcome, RevisionLog, WatchRecord
from tests.linear.models import StoreModel
from tests.linear.result import CheckResult, Verdict, table
from tests.linear.settle import settle
from tests.linear.watch_check import EventLog, faults

__all__ = ("RunReport", "check_run")

_PROBLEMS_MAX = 10


@dataclass(slots=True)
class RunReport:
    """The violations found in a run, and counts of what was checked."""

    problems: list[str] = field(default_factory=list)
    operations: int = 0
    unknown: int = 0
    watches: int = 0
    events: int = 0
    undecided: bool = False
    """Whether the search hit its limit, so that only the revision check produced a verdict."""

    @property
    def legal(self) -> bool:
        return not self.problems

    def __str__(self) -> str:
        listed = self.problems[:_PROBLEMS_MAX]
        more = len(self.problems) - len(listed)
        return "\n".join([*listed, f"… and {more} more"] if more > 0 else listed) or "no violations"

    def assert_ok(self) -> None:
        """Raises AssertionError if there is a violation or the search was inconclusive."""
        if not self.legal:
            raise AssertionError(str(self))
        assert not self.undecided, "the search reached its state limit"


def check_run(
    history: Sequence[Operation],
    watches: Sequence[WatchRecord] = (),
    witness: RevisionLog | None = None,
    *,
    states_max: int = wgl.STATES_MAX,
) -> RunReport:
    """Checks a run. `witness` is the store's complete event log.

    Without the log, the search must resolve unknown outcomes, no lease with keys may have expired,
    and watches cannot be checked.
    """
    assert witness is not None or not watches, "checking watches requires the event log"
    report = RunReport(
        operations=len(history),
        unknown=sum(op.outcome is Outcome.UNKNOWN for op in history),
        watches=len(watches),
        events=sum(len(each.events) for record in watches for each in record.responses),
    )
    problems = report.problems
    problems += _violated_preconditions(history, witness)
    if problems:
        return report
    with revision_check.collector_paused():
        settled = list(history) if witness is None else settle(history, witness)
        by_revision, store = revision_check.check_and_replay(settled)
        by_search = wgl.check(StoreModel(), settled, states_max)
    report.undecided = by_search.verdict is Verdict.INCONCLUSIVE
    if by_revision.verdict is Verdict.ILLEGAL or (witness is not None and not by_revision.legal):
        problems.append(f"by revisions: {by_revision}")
    if by_search.verdict is Verdict.ILLEGAL:
        problems.append(f"by search: {by_search}")
    if _disagree(by_revision, by_search):
        problems.append("the two checkers disagree")
    if witness is not None:
        if store is not None:
            problems += islice(_log_differs(store, witness), _PROBLEMS_MAX + 1)
        log = EventLog(witness, _compactions(history))
        problems += islice(faults(watches, log), _PROBLEMS_MAX + 1)
    return report


def _compactions(history: Sequence[Operation]) -> list[tuple[int, int]]:
    """Returns the call time and revision of each compaction that may have taken effect."""
    return [
        (op.call, op.request.revision)
        for op in history
        if isinstance(op.request, Compact) and op.outcome is not Outcome.REFUSED
    ]


def _disagree(one: CheckResult, other: CheckResult) -> bool:
    decided = Verdict.INCONCLUSIVE not in (one.verdict, other.verdict)
    return decided and one.verdict is not other.verdict


def _log_differs(store: model.Store, witness: RevisionLog) -> list[str]:
    """Returns the differences between the event log and the effects of the recorded writes.

    Previous values are ignored, because a log does not have to include them.
    """
    produced = {revision: _without_prev(events) for revision, events in model.log_of(store)}
    logged = {revision: _without_prev(events) for revision, events in witness}
    return [
        (
            f"revision {revision} is {logged.get(revision, 'missing')} in the event log, but the "
            f"requests produced {produced.get(revision, 'nothing')}"
        )
        for revision in sorted({*produced, *logged})
        if produced.get(revision) != logged.get(revision)
    ]


def _without_prev(events: Sequence[Event]) -> tuple[Event, ...]:
    return tuple(replace(event, prev=None) for event in events)


def _violated_preconditions(history: Sequence[Operation], witness: RevisionLog | None) -> list[str]:
    """Returns the preconditions that the history violates."""
    expected = 2
    for revision, _ in witness or ():
        if revision != expected:
            return [f"the event log has revision {revision} instead of {expected}"]
        expected += 1
    if not history:
        return ["nothing was recorded"]
    ordered = sorted(history, key=lambda op: op.call)
    busy: dict[int, Operation] = {}
    for op in ordered:
        before = busy.get(op.client)
        if before is not None and before.ret is not None and before.ret > op.call:
            return [f"a client had two requests in flight\n{table([before, op])}"]
        busy[op.client] = op
    if not any(op.outcome is Outcome.OK for op in history):
        return [f"nothing succeeded\n{table(ordered[:3])}"]
    if witness is None and ordered[-1].outcome is not Outcome.OK:
        return [f"the last operation did not succeed\n{table(ordered[-1:])}"]
    return []
