"""I33 (etcd #17529): a watch receives exactly the events that match its range and filters.

Each response must contain all events between the previous response and its own last event. Later
events are not required yet.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.linear.history import WatchRecord, WatchResponse
from tests.sim.observer import Invariant
from tests.sim.tracking.canon import canon_of
from tests.sim.tracking.watching import Memories, delivered_before, name_of, owed

if TYPE_CHECKING:
    from tests.sim.world import World

__all__ = ("ExactlyItsEvents",)


class ExactlyItsEvents(Invariant):
    """Compares responses with the event log, after reassembling fragments."""

    number = "I33"
    title = (
        "From its start to the last revision or progress notification received, a watch got "
        "exactly the model's events that match its range and filters."
    )
    source = "etcd #17529"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._canon = canon_of(world)
        self._delivered = Memories(delivered_before)

    def watched(self, record: WatchRecord, response: WatchResponse) -> None:
        delivered = self._delivered.of(record)
        events = delivered.take(response)
        if response.progress:
            delivered.position = max(delivered.position, response.revision)
        if not events:
            return
        last = events[-1].kv.mod
        expected = owed(self._canon, record, delivered.position, last)
        found = [(event.kind, event.kv) for event in events]
        wanted = [(event.kind, event.kv) for event in expected]
        if found != wanted:
            missing = [item for item in wanted if item not in found][:3]
            extra = [item for item in found if item not in wanted][:3]
            raise self.violated(
                f"{name_of(record)}, served up to {delivered.position}, got {len(found)} events "
                f"up to {last} instead of {len(wanted)}: missing {missing}, unexpected {extra}"
            )
        delivered.position = last
