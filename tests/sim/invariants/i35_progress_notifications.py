"""I35 (etcd #15220): a progress notification for revision r follows all events up to r."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.linear.history import WatchRecord, WatchResponse
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.canonical_history import canonical_history_of
from tests.sim.tracking.watch_progress import (
    PerWatchState,
    expected_events,
    initial_progress,
    name_of,
)

if TYPE_CHECKING:
    from tests.sim.world import World

__all__ = ("AccurateProgressNotifications",)


class AccurateProgressNotifications(Invariant):
    """Checks that no event is outstanding at a notification, and that later events are newer."""

    number = "I35"
    title = (
        "A progress notification for r means that every event ≤ r was already delivered, and no "
        "later event is ≤ r."
    )
    source = "etcd #15220"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._canon = canonical_history_of(world)
        self._delivered = PerWatchState(initial_progress)
        self._mark = PerWatchState(lambda _record: [0])

    def watched(self, record: WatchRecord, response: WatchResponse) -> None:
        delivered, mark = self._delivered.of(record), self._mark.of(record)
        delivered.take(response)
        for event in response.events:
            if event.kv.mod <= mark[0]:
                raise self.violated(
                    f"{name_of(record)} got revision {event.kv.mod} ({event.kv.key!r}) after a "
                    f"progress notification for {mark[0]}"
                )
            delivered.position = event.kv.mod
        if not response.progress:
            return
        missing = expected_events(self._canon, record, delivered.position, response.revision)
        if missing:
            raise self.violated(
                f"{name_of(record)} got a progress notification for {response.revision}, but is "
                f"missing {len(missing)} events, the first at revision {missing[0].kv.mod}"
            )
        mark[0] = max(mark[0], response.revision)
        delivered.position = max(delivered.position, response.revision)
