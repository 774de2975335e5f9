"""A deliberately false invariant, which shows that the campaign detects violations."""

from __future__ import annotations

from typing import ClassVar

from tests.linear.history import Operation, Outcome
from tests.sim.checks.observer import Invariant

__all__ = ("Canary",)

_THRESHOLD = 20


class Canary(Invariant):
    """Asserts that a cluster never completes twenty requests."""

    number: ClassVar[str] = "canary"
    title: ClassVar[str] = "A deliberately false invariant that every working cluster violates."

    succeeded = 0

    def completed(self, op: Operation) -> None:
        self.succeeded += op.outcome is Outcome.OK
        if self.succeeded >= _THRESHOLD:
            raise self.violated(f"{self.succeeded} requests succeeded, as intended")
