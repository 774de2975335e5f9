"""A deliberately false invariant, which shows that the campaign detects violations."""

from __future__ import annotations

from typing import ClassVar

from tests.linear.history import Operation, Outcome
from tests.sim.observer import Invariant

__all__ = ("Canary",)

_ENOUGH = 20


class Canary(Invariant):
    """Asserts that a cluster never completes twenty requests."""

    number: ClassVar[str] = "canary"
    title: ClassVar[str] = "A deliberately false invariant that every working cluster violates."

    answered = 0

    def completed(self, op: Operation) -> None:
        self.answered += op.outcome is Outcome.OK
        if self.answered >= _ENOUGH:
            raise self.violated(f"{self.answered} requests succeeded, as intended")
