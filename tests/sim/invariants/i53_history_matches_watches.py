"""I53 (project requirements): the history API, watches and the log agree.

Each change has the same event type and reason for every watcher and in the history. The history
contains exactly the changes since its oldest retained revision.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from tests.sim.checks.observer import Invariant
from tests.sim.tracking.instances import InstanceChange, instances_of

if TYPE_CHECKING:
    from kvstore.store.statemachine import ApplyResult
    from raft.types import Entry
    from tests.sim.process import Process
    from tests.sim.workloads.registry_history import (
        HistoryResult,
        RegistryEvent,
        RegistryWatch,
        RegistryWatchResponse,
    )
    from tests.sim.world import World

__all__ = ("HistoryMatchesWatches",)


class HistoryMatchesWatches(Invariant):
    """Records each change's description when it is first received, and compares later ones."""

    number = "I53"
    title = "The history matches the sequence of watched events."
    source = "audit trails that disagree with what clients saw"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._history = instances_of(world)
        self._descriptions: dict[tuple[int, str], tuple[str, str, str]] = {}
        self._by_registry: dict[tuple[int, str], bool] = {}
        self._seen = 0

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
        self._history.record_applied(p, entries, results)

    def registry_watched(self, watch: RegistryWatch, response: RegistryWatchResponse) -> None:
        for event in response.events:
            self._check_description(event, f"watcher {watch.client} at {watch.member}")

    def _check_description(self, event: RegistryEvent, receiver: str) -> None:
        key = (event.revision, event.name)
        if not self._is_by_registry(key):
            return
        description = (event.event, event.code, event.text)
        recorded = self._descriptions.setdefault(key, description)
        if recorded != description:
            raise self.violated(
                f"{event.name} at revision {event.revision}: {receiver} received {description}, "
                f"but another client received {recorded}"
            )

    def _is_by_registry(self, key: tuple[int, str]) -> bool:
        for step in self._history.steps[self._seen :]:
            self._by_registry[step.revision, step.name] = step.by_registry
        self._seen = len(self._history.steps)
        return self._by_registry.get(key, False)

    def registry_history(self, past: HistoryResult) -> None:
        for event in past.events:
            self._check_description(event, "the history client")
        if not (past.whole and self._history.complete):
            return
        # Changes after the response's revision may or may not be included.
        returned = {(each.revision, each.name) for each in past.events}
        required = {
            (step.revision, step.name)
            for step in self._history.steps
            if step.service == past.service and self._covers(past, step)
        }
        if missing := sorted(required - returned):
            raise self.violated(
                f"the history of {past.service} from {past.first} (retained since {past.oldest}) "
                f"is missing {missing[:3]}"
            )
        recorded = {(step.revision, step.name) for step in self._history.steps}
        if unexpected := sorted(returned - recorded):
            raise self.violated(
                f"the history of {past.service} has unexpected changes {unexpected[:3]}"
            )

    @staticmethod
    def _covers(past: HistoryResult, step: InstanceChange) -> bool:
        return max(past.first, past.oldest) <= step.revision <= past.revision
