"""I34 (etcd): the events of a revision arrive in one response or in consecutive fragments."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.linear.history import WatchRecord, WatchResponse
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.watch_progress import PerWatchState, name_of

if TYPE_CHECKING:
    from tests.sim.world import World

__all__ = ("AtomicWatchRevisions",)


class _Before:
    def __init__(self, record: WatchRecord) -> None:
        self.revision = 0
        self.fragment = False


class AtomicWatchRevisions(Invariant):
    """Checks the boundaries between responses. I33 checks for missing events."""

    number = "I34"
    title = (
        "All events of one revision arrive together, or as marked fragments with nothing in "
        "between."
    )
    source = "etcd"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._before = PerWatchState(_Before)

    def watched(self, record: WatchRecord, response: WatchResponse) -> None:
        before = self._before.of(record)
        if before.fragment and not response.events and not response.canceled:
            raise self.violated(
                f"{name_of(record)} got another response between the fragments of revision "
                f"{before.revision}"
            )
        if response.events:
            if response.events[0].kv.mod == before.revision and not before.fragment:
                raise self.violated(
                    f"{name_of(record)} got revision {before.revision} in two responses, but the "
                    "first was not marked as a fragment"
                )
            before.revision = response.events[-1].kv.mod
        before.fragment = response.fragment
