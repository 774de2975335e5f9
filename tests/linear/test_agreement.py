"""Tests that both checkers and a brute-force search agree on small valid and mutated histories."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.linear import generate, revision_check, wgl
from tests.linear.generate import Profile
from tests.linear.history import Operation, Outcome, Response
from tests.linear.models import StoreModel
from tests.linear.result import Verdict
from tests.linear.settle import settle
from tests.sim.campaigns import counts
from tests.sim.prng import Prng

SEEDS = st.integers(0, 2**32)


def history_of(seed: int, operations: int) -> list[Operation]:
    """Returns a history without unknown outcomes, which both checkers can decide."""
    prng = Prng(seed)
    profile = Profile(
        clients=prng.between(2, 5),
        operations=operations,
        keys=prng.between(1, 2),
        unknown=100,
        pause_max=prng.pick([2, 10]),
        wait_max=prng.pick([5, 40]),
    )
    recorded = generate.plan(prng.fork("run"), profile).execute()
    settled = settle(recorded.history, recorded.witness)
    return [op for op in settled if op.outcome is not Outcome.UNKNOWN]


# ---- Mutation ----


def mutate(history: list[Operation], prng: Prng) -> None:
    """Makes one small random change, which may leave the history legal."""
    succeeded = [i for i, op in enumerate(history) if op.outcome is Outcome.OK]
    if not succeeded:
        return
    at = prng.pick(succeeded)
    op = history[at]
    change = prng.below(6)
    if change == 0:
        history[at] = replace(op, call=op.call - prng.below(60))
    elif change == 1 and op.ret is not None:
        history[at] = replace(op, ret=max(op.call, op.ret - prng.below(40)))
    elif change == 2:
        shift = prng.between(1, 60)
        ret = None if op.ret is None else op.ret + shift
        history[at] = replace(op, call=op.call + shift, ret=ret)
    elif change == 3:
        revision = max(1, op.response.revision + prng.pick([-1, 1]))
        history[at] = replace(op, response=replace(op.response, revision=revision))
    elif change == 4:
        other = prng.pick(succeeded)
        history[at] = replace(op, response=history[other].response)
    else:
        del history[at]


def verdicts(history: Sequence[Operation]) -> tuple[Verdict, Verdict]:
    by_revision = revision_check.check(history).verdict
    return by_revision, wgl.check(StoreModel(), history).verdict


@settings(max_examples=60, derandomize=True, deadline=None, database=None)
@given(SEEDS, st.integers(1, 25), st.integers(0, 3))
def test_checkers_agree(seed: int, operations: int, changes: int) -> None:
    history = history_of(seed, operations)
    prng = Prng(seed).fork("spoil")
    for _ in range(changes):
        mutate(history, prng)
    by_revision, by_search = verdicts(history)
    assert by_revision is by_search
    if not changes:
        assert by_search is Verdict.LEGAL


@pytest.mark.nightly
def test_checkers_agree_on_many_histories() -> None:
    legal = illegal = 0
    for seed in range(3000):
        history = history_of(seed, 5 + seed % 20)
        prng = Prng(seed).fork("spoil")
        for _ in range(seed % 4):
            mutate(history, prng)
        by_revision, by_search = verdicts(history)
        assert by_revision is by_search, f"seed {seed}"
        legal += by_search is Verdict.LEGAL
        illegal += by_search is Verdict.ILLEGAL
    counts.record("linear", histories=legal + illegal, agreed_legal=legal, agreed_illegal=illegal)
    assert min(legal, illegal) > 750


# ---- Brute force ----


def some_order(model: wgl.Model[Any], items: list[wgl.Item]) -> bool:
    """Returns whether any order explains the items, by trying all orders without memoization."""

    def explained(state: object, left: list[wgl.Item]) -> bool:
        must = [one for one in left if one.op.outcome is not Outcome.UNKNOWN]
        if not must:
            return True
        soonest = min((one.ret for one in must if one.ret is not None), default=None)
        for position, one in enumerate(left):
            if soonest is not None and one.call > soonest:
                continue
            after = model.step(state, one.op)
            if after is not None and explained(after, left[:position] + left[position + 1 :]):
                return True
        return False

    return explained(model.initial(), items)


@pytest.mark.integration
@settings(
    max_examples=200,
    derandomize=True,
    deadline=None,
    database=None,
    suppress_health_check=[HealthCheck.too_slow],
)
@given(SEEDS, st.integers(1, 9), st.integers(0, 2))
def test_search_agrees_with_brute_force(seed: int, operations: int, changes: int) -> None:
    prng = Prng(seed)
    profile = Profile(
        clients=3, operations=operations, keys=1, unknown=300, expiring=0, pause_max=2
    )
    history = generate.plan(prng.fork("run"), profile).execute().history
    for _ in range(changes):
        mutate(history, prng)
    model = StoreModel()
    (items,) = model.parts(history)
    found = wgl.check(model, history).verdict is Verdict.LEGAL
    assert found is some_order(model, items)


def test_mutation_produces_both_verdicts() -> None:
    seen = set()
    for seed in range(40):
        history = history_of(seed, 15)
        mutate(history, Prng(seed))
        seen.add(verdicts(history)[1])
    assert seen == {Verdict.LEGAL, Verdict.ILLEGAL}


def test_response_of_wrong_type_is_illegal() -> None:
    history = history_of(3, 20)
    for op in history:
        if op.outcome is Outcome.OK:
            op.response = Response(op.response.revision, deleted=1, succeeded=True)
    assert verdicts(history) == (Verdict.ILLEGAL, Verdict.ILLEGAL)
