"""Tests for checking a whole run: preconditions, the event log and the printed counterexample."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.linear import generate, wgl
from tests.linear.fault_injection import inject
from tests.linear.history import (
    KV,
    TO_THE_END,
    Event,
    Operation,
    Outcome,
    Put,
    Range,
    Response,
    WatchRecord,
    WatchResponse,
)
from tests.linear.result import LEGAL
from tests.linear.run_check import check_run
from tests.sim.prng import Prng

FIRST = KV(b"a", b"1", 2, 2, 1)
LOG = [(2, (Event("put", FIRST),))]


def history() -> list[Operation]:
    return [
        Operation(1, 10, Put(b"a", b"1"), 20, Outcome.OK, Response(2)),
        Operation(2, 30, Range(b"a"), 40, Outcome.OK, Response(2, (FIRST,), 1)),
    ]


def test_legal_run_passes() -> None:
    report = check_run([Operation(3, 5, Put(b"z", b"")), *history()], [], LOG)
    report.assert_ok()
    assert (report.legal, str(report)) == (True, "no violations")
    assert (report.operations, report.unknown, report.watches) == (3, 1, 0)


def test_two_requests_in_flight_are_reported() -> None:
    ops = history()
    ops[1].client, ops[1].call = 1, 15
    assert "a client had two requests in flight" in str(check_run(ops, [], LOG))


def test_client_may_continue_after_an_unknown_outcome() -> None:
    ops = [Operation(2, 5, Range(b"a")), *history()]
    assert check_run(ops, [], LOG).legal


def test_incomplete_record_is_reported() -> None:
    last = Operation(3, 50, Range(b"a"), 60, Outcome.REFUSED, error="no leader")
    assert "nothing was recorded" in str(check_run([], [], []))
    assert "nothing succeeded" in str(check_run([last], [], []))
    # A complete log reveals the final state. Without one, the last request must succeed.
    assert check_run([*history(), last], [], LOG).legal
    assert "the last operation did not succeed" in str(check_run([*history(), last]))
    assert check_run(history()).legal


def test_search_resolves_unknown_outcomes_without_a_log() -> None:
    unacknowledged = [Operation(5, 1, Put(b"a", b"1")), history()[1]]
    check_run(unacknowledged).assert_ok()
    stale = Operation(3, 50, Range(b"a"), 60, Outcome.OK, Response(1))
    assert "by search: illegal" in str(check_run([*unacknowledged, stale]))


def test_rejected_write_that_took_effect_is_illegal() -> None:
    refused = replace(history()[0], outcome=Outcome.REFUSED, error="no leader", response=None)
    check_run(
        [replace(refused, outcome=Outcome.UNKNOWN, ret=None), history()[1]], [], LOG
    ).assert_ok()
    assert not check_run([refused, history()[1]], [], LOG).legal


@pytest.mark.parametrize(
    ("log", "words"),
    [
        ([], "revision 2 is missing in the event log"),
        ([(2, (Event("put", replace(FIRST, value=b"2")),))], "revision 2 is (Event("),
        ([*LOG, (3, (Event("put", KV(b"b", b"", 3, 3, 1)),))], "the requests produced nothing"),
        ([(3, (Event("put", replace(FIRST, mod=3)),))], "has revision 3 instead of 2"),
    ],
)
def test_log_that_differs_from_responses_is_reported(
    log: list[tuple[int, tuple[Event, ...]]], words: str
) -> None:
    assert words in str(check_run(history(), [], log))


def test_log_may_omit_previous_values() -> None:
    recorded = generate.plan(Prng(3)).execute()
    bare = [
        (revision, tuple(replace(event, prev=None) for event in events))
        for revision, events in recorded.witness
    ]
    check_run(recorded.history, [], bare).assert_ok()


def test_watch_violation_names_the_guarantee() -> None:
    record = WatchRecord(7, b"a", TO_THE_END, 2, responses=[WatchResponse(0, 2, progress=True)])
    problem = "progress notification 2 arrived before the put of a at revision 2"
    assert check_run(history(), [record], LOG).problems == [
        f"bookmarkable: client 7, watch of a from 2: {problem}"
    ]


EXAMPLE = """
by revisions: illegal: the second operation precedes the first by revision, \
but was called after the first returned
  client  call  return  request    response
  1       10    20      put a = 1  rev 2
  1       50    60      get a      rev 1
by search: illegal: no linearization exists: the longest prefix has 2 of 4 operations, \
and the last one shown cannot follow it
  client  call  return  request    response
  1       10    20      put a = 1  rev 2
  2       30    40      get a      rev 2 a=1 (c2 m2 v1)
  1       50    60      get a      rev 1
""".strip()


def test_counterexample_is_a_short_table() -> None:
    ops = history()
    ops.append(Operation(1, 50, Range(b"a"), 60, Outcome.OK, Response(1)))
    ops.append(Operation(1, 70, Range(b"a"), 80, Outcome.OK, Response(2, (FIRST,), 1)))
    report = check_run(ops, [], LOG)
    assert str(report) == EXAMPLE
    with pytest.raises(AssertionError, match="by search"):
        report.assert_ok()


def test_inconclusive_search_fails() -> None:
    report = check_run(history(), [], LOG, states_max=1)
    assert report.undecided
    with pytest.raises(AssertionError, match="state limit"):
        report.assert_ok()


def test_disagreement_between_checkers_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    recorded = inject("phantom", generate.plan(Prng(1)), Prng(1))
    monkeypatch.setattr(wgl, "check", lambda *_: LEGAL)
    assert "the two checkers disagree" in check_run(recorded.history, [], recorded.witness).problems
