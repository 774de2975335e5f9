"""Tests that both checkers accept legal histories and detect all six kinds of injected fault."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.linear import generate, revision_check, wgl
from tests.linear.fault_injection import INJECTORS, inject
from tests.linear.generate import Profile, Recorded
from tests.linear.models import StoreModel
from tests.linear.result import Verdict
from tests.linear.run_check import check_run
from tests.linear.settle import settle
from tests.sim.campaigns import counts
from tests.sim.prng import Prng

SMOKE = 12
CAMPAIGN = 400


def profile(seed: int) -> Profile:
    """Returns history parameters that vary with the seed."""
    prng = Prng(seed).fork("profile")
    return Profile(
        clients=prng.between(2, 8),
        operations=prng.between(40, 90),
        keys=prng.between(1, 6),
        unknown=prng.pick([0, 30, 100]),
        pause_max=prng.pick([5, 20, 80]),
    )


def run_of(seed: int) -> generate.Plan:
    return generate.plan(Prng(seed).fork("run"), profile(seed))


def verdicts(recorded: Recorded) -> tuple[Verdict, Verdict]:
    settled = settle(recorded.history, recorded.witness)
    by_revision = revision_check.check(settled).verdict
    return by_revision, wgl.check(StoreModel(), settled).verdict


def accept_clean(seeds: range) -> None:
    wrong = []
    for seed in seeds:
        recorded = run_of(seed).execute()
        report = check_run(recorded.history, (), recorded.witness)
        if not report.legal or report.undecided:
            wrong.append(f"seed {seed}: {report}")
    counts.record("linear", histories=len(seeds), clean_histories=len(seeds))
    assert not wrong, wrong[0]


def detect_injected(kind: str, count: int) -> None:
    missed: list[str] = []
    caught = seed = 0
    while caught + len(missed) < count:
        seed += 1
        assert seed < 2 * count, f"too few runs allow injecting a {kind}"
        prng = Prng(seed).fork(kind)
        try:
            recorded = inject(kind, run_of(seed), prng)
        except LookupError:
            continue
        found = verdicts(recorded)
        if found == (Verdict.ILLEGAL, Verdict.ILLEGAL):
            caught += 1
        else:
            missed.append(f"seed {seed}: {found}")
    counts.record("linear", histories=count, planted_faults=count, caught_by_both=caught)
    assert missed == []


def test_clean_histories_are_accepted() -> None:
    accept_clean(range(SMOKE))


@pytest.mark.parametrize("kind", INJECTORS)
def test_injected_faults_are_detected(kind: str) -> None:
    detect_injected(kind, SMOKE // 2)


@pytest.mark.nightly
def test_many_clean_histories_are_accepted() -> None:
    accept_clean(range(SMOKE, SMOKE + CAMPAIGN))


@pytest.mark.nightly
@pytest.mark.parametrize("kind", INJECTORS)
def test_many_injected_faults_are_detected(kind: str) -> None:
    detect_injected(kind, CAMPAIGN)


def test_generator_produces_every_outcome_for_every_request_type() -> None:
    kinds = ("Put", "Range", "Delete", "Txn", "Compact", "LeaseGrant", "LeaseRevoke")
    missing = {(kind, outcome) for kind in kinds for outcome in ("ok", "refused", "unknown")}
    for seed in range(100):
        history = run_of(seed).execute().history
        missing -= {(type(op.request).__name__, op.outcome.value) for op in history}
        if not missing:
            break
    assert not missing


def test_the_same_seed_gives_the_same_history() -> None:
    assert run_of(7).execute() == run_of(7).execute()
    assert run_of(7).execute() != run_of(8).execute()


def test_only_the_search_is_conclusive_without_a_log() -> None:
    undecided = 0
    for seed in range(SMOKE):
        no_expiry = replace(profile(seed), expiring=0)  # expiries are visible only in the log
        recorded = generate.plan(Prng(seed), no_expiry).execute()
        assert wgl.check(StoreModel(), recorded.history).legal
        by_revision = revision_check.check(recorded.history).verdict
        assert by_revision is not Verdict.ILLEGAL
        undecided += by_revision is Verdict.INCONCLUSIVE
    assert undecided  # otherwise no history had a write with an unknown outcome


@pytest.mark.parametrize("operations", [500, pytest.param(2000, marks=pytest.mark.nightly)])
def test_long_history_is_checked(operations: int) -> None:
    long = Profile(clients=10, operations=operations, keys=8, unknown=30)
    recorded = generate.plan(Prng(1), long).execute()
    assert verdicts(recorded) == (Verdict.LEGAL, Verdict.LEGAL)


def test_search_stops_at_its_state_limit() -> None:
    recorded = run_of(1).execute()
    settled = settle(recorded.history, recorded.witness)
    finding = wgl.check(StoreModel(), settled, states_max=5)
    assert finding.verdict is Verdict.INCONCLUSIVE
