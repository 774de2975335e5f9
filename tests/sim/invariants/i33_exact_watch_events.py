"""I33 (etcd #17529): a watch receives exactly the events that match its range and filters.

Each response must contain all events between the previous response and its own last event. Later
events are not required yet.
"""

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

__all__ = ("ExactWatchEvents",)


class ExactWatchEvents(Invariant):
    """Compares responses with the event log, after reassembling fragments."""

    number = "I33"
    title = (
        "From its start to the last revision or progress notification received, a watch got "
        "exactly the model's events that match its range and filters."
    )
    source = "etcd #17529"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._canon = canonical_history_of(world)
        self._delivered = PerWatchState(initial_progress)

    def watched(self, record: WatchRecord, response: WatchResponse) -> None:
        delivered = self._delivered.of(record)
        events = delivered.take(response)
        if response.progress:
            delivered.position = max(delivered.position, response.revision)
        if not events:
            return
        last = events[-1].kv.mod
        expected = expected_events(self._canon, record, delivered.position, last)
        actual_pairs = [(event.kind, event.kv) for event in events]
        expected_pairs = [(event.kind, event.kv) for event in expected]
        if actual_pairs != expected_pairs:
            missing = [item for item in expected_pairs if item not in actual_pairs][:3]
            extra = [item for item in actual_pairs if item not in expected_pairs][:3]
            raise self.violated(
                f"{name_of(record)}, served up to {delivered.position}, got {len(actual_pairs)} "
                f"events up to {last} instead of {len(expected_pairs)}: missing {missing}, "
                f"unexpected {extra}"
            )
        delivered.position = last
