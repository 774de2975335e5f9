"""I36 (etcd #18089, #19179): a watch that starts at or above the compact revision is served in
full.

A watch below it is canceled with the compact revision. I33 checks that no events are missing,
including those at the compact revision itself.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.linear.history import WatchRecord, WatchResponse
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.canonical_history import canonical_history_of
from tests.sim.tracking.watch_progress import PerWatchState, initial_progress, name_of

if TYPE_CHECKING:
    from tests.sim.world import World

__all__ = ("WatchCompaction",)


class WatchCompaction(Invariant):
    """Checks each cancellation due to compaction."""

    number = "I36"
    title = (
        "A start revision ≥ compact revision is served in full, including events at that "
        "revision; below it, the watch is canceled with the compact revision."
    )
    source = "etcd #18089, #19179"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._canon = canonical_history_of(world)
        self._delivered = PerWatchState(initial_progress)

    def watched(self, record: WatchRecord, response: WatchResponse) -> None:
        delivered = self._delivered.of(record)
        delivered.take(response)
        compact = response.compact_revision
        if response.canceled and compact:
            if compact > self._canon.compacted:
                raise self.violated(
                    f"{name_of(record)} was canceled with compact revision {compact}, but the "
                    f"latest compaction is at {self._canon.compacted}"
                )
            if delivered.position + 1 >= compact:
                raise self.violated(
                    f"{name_of(record)} was canceled as compacted at {compact}, although it had "
                    f"been served up to {delivered.position} and needed no compacted revision"
                )
        if response.events:
            delivered.position = response.events[-1].kv.mod
        elif response.progress:
            delivered.position = max(delivered.position, response.revision)
