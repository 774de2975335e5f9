"""Tests of I62 on every order of the steps that complete a write."""

from contextlib import nullcontext
from itertools import permutations
from types import SimpleNamespace

import pytest

from kvstore.store.statemachine import ApplyResult
from tests.sim.checks.stubs import expect_violation
from tests.sim.invariants.i62_completion_order import CompletionOrder

ORDER = ("apply", "observers", "response", "watchers")


@pytest.mark.parametrize("order", list(permutations(ORDER)))
def test_i62_accepts_only_one_order(order) -> None:
    invariant = CompletionOrder(None)
    hub, machine = SimpleNamespace(revision=1), SimpleNamespace(revision=1)
    process = SimpleNamespace(name="a", core=SimpleNamespace(hub=hub), machine=machine)

    def apply() -> None:
        machine.revision = 2
        invariant.completing(process, True)

    steps = {
        "apply": apply,
        "observers": lambda: invariant.observed(process),
        "response": lambda: invariant.responded(process, ApplyResult(7, 2)),
        "watchers": lambda: setattr(hub, "revision", 2),
    }
    with nullcontext() if order == ORDER else expect_violation("I62"):
        for step in order:
            steps[step]()
        invariant.applied(process, [SimpleNamespace(index=5)], [])
