"""I32 (etcd #17247): no event is delivered twice on a watch."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from tests.linear.history import WatchRecord, WatchResponse
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.canonical_history import canonical_history_of
from tests.sim.tracking.watch_progress import PerWatchState, name_of

if TYPE_CHECKING:
    from tests.sim.world import World

__all__ = ("NoDuplicateEvents",)


class _Seen:
    def __init__(self, record: WatchRecord) -> None:
        self.times: Counter[tuple[int, bytes, str]] = Counter()


class NoDuplicateEvents(Invariant):
    """Counts deliveries of each (revision, key, kind) and compares them with the history."""

    number = "I32"
    title = "No event (revision, key) is delivered twice on a watch."
    source = "etcd #17247"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._canon = canonical_history_of(world)
        self._seen = PerWatchState(_Seen)

    def watched(self, record: WatchRecord, response: WatchResponse) -> None:
        times = self._seen.of(record).times
        for event in response.events:
            identity = (event.kv.mod, event.kv.key, event.kind)
            times[identity] += 1
            if times[identity] > 1 and times[identity] > self._happened(*identity):
                raise self.violated(
                    f"{name_of(record)} got the {event.kind} of {event.kv.key!r} at revision "
                    f"{event.kv.mod} {times[identity]} times"
                )

    def _happened(self, revision: int, key: bytes, kind: str) -> int:
        return sum(
            event.kv.key == key and event.kind == kind
            for event in self._canon.events.get(revision, ())
        )
