"""I62: a write is completed in the order apply, observers, response, watchers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from tests.sim.checks.observer import Invariant

if TYPE_CHECKING:
    from kvstore.store.statemachine import ApplyResult
    from raft.types import Entry
    from tests.sim.process import Process

__all__ = ("CompletionOrder",)


@dataclass
class _Completion:
    """A batch that is in the state machine, and whose effects are being published."""

    watched_revision: int
    """The revision that watchers had received before the batch."""
    awaits_observers: bool


class CompletionOrder(Invariant):
    """Covers every kind of entry, because it observes the callback of every proposal."""

    number = "I62"
    title = "A write is completed in the order apply, observers, response, watchers."
    source = "docs/internals/write-path.md"

    def __init__(self, world) -> None:
        super().__init__(world)
        self._open: dict[str, _Completion] = {}

    def stopped(self, p: Process, why: str) -> None:
        self._open.pop(p.name, None)

    def completing(self, p: Process, has_changes: bool) -> None:
        if has_changes and p.core.hub.revision >= p.machine.revision:
            raise self.violated(f"{p.name} gave revision {p.core.hub.revision} to watchers first")
        self._open[p.name] = _Completion(p.core.hub.revision, has_changes)

    def observed(self, p: Process) -> None:
        # Outside of a batch, observers are told that a snapshot has replaced the state.
        if completion := self._open.get(p.name):
            self._check_watchers_wait(p, completion, "its observers")
            completion.awaits_observers = False

    def responded(self, p: Process, result: ApplyResult) -> None:
        completion = self._open.get(p.name)
        request = f"request {result.request_id:x}"
        if completion is None or result.revision > p.machine.revision:
            raise self.violated(f"{p.name} responded to {request} before it had applied it")
        if completion.awaits_observers:
            raise self.violated(f"{p.name} responded to {request} before it notified its observers")
        self._check_watchers_wait(p, completion, f"the proposer of {request}")

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
        completion = self._open.pop(p.name, None)
        if completion is not None and completion.awaits_observers:
            raise self.violated(f"{p.name} applied {entries[-1].index} without its observers")

    def _check_watchers_wait(self, p: Process, completion: _Completion, receiver: str) -> None:
        if p.core.hub.revision != completion.watched_revision:
            raise self.violated(
                f"{p.name} gave revision {p.core.hub.revision} to watchers before {receiver}"
            )
