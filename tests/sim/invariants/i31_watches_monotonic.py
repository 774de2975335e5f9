"""I31 (etcd #15271): revisions on one watch never decrease.

This holds across leader changes and snapshot restores. A client that reconnects starts a new watch
from its last revision.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.linear.history import WatchRecord, WatchResponse
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.watch_progress import PerWatchState, name_of

if TYPE_CHECKING:
    from tests.sim.world import World

__all__ = ("MonotonicWatches",)


class _Last:
    def __init__(self, record: WatchRecord) -> None:
        self.event = 0
        self.header = 0


class MonotonicWatches(Invariant):
    """Checks event revisions, and the headers of event responses and progress notifications."""

    number = "I31"
    title = (
        "Revisions on one watch never decrease, across reconnect of the hub, leader change and "
        "snapshot restore."
    )
    source = "etcd #15271"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._last = PerWatchState(_Last)

    def watched(self, record: WatchRecord, response: WatchResponse) -> None:
        last = self._last.of(record)
        if response.events or response.progress:
            if response.revision < last.header:
                raise self.violated(
                    f"{name_of(record)} got a response of revision {response.revision} after one "
                    f"of {last.header}"
                )
            last.header = response.revision
        for event in response.events:
            if event.kv.mod < last.event:
                raise self.violated(
                    f"{name_of(record)} got revision {event.kv.mod} ({event.kv.key!r}) after "
                    f"{last.event}"
                )
            last.event = event.kv.mod
