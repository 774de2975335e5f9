"""I37 (etcd #20221): a watch receives nothing before its start revision, and `prev_kv` is correct.

This covers both events and progress notifications. `prev_kv` and the creation flag match the model
at revision − 1. A compacted previous pair may be omitted.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.linear.history import Event, WatchRecord, WatchResponse
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.canonical_history import canonical_history_of
from tests.sim.tracking.watch_progress import name_of

if TYPE_CHECKING:
    from tests.sim.world import World

__all__ = ("NothingBeforeTheStart",)


class NothingBeforeTheStart(Invariant):
    """Checks each response independently."""

    number = "I37"
    title = (
        "A watch with a future start receives no events or progress notifications below it; "
        "prev_kv and is_create equal the model at revision − 1."
    )
    source = "etcd #20221"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._canon = canonical_history_of(world)

    def watched(self, record: WatchRecord, response: WatchResponse) -> None:
        start = record.start_revision
        if response.progress and response.revision < start:
            raise self.violated(
                f"{name_of(record)} got a progress notification for {response.revision}"
            )
        for event in response.events:
            if event.kv.mod < start:
                raise self.violated(
                    f"{name_of(record)} got an event of revision {event.kv.mod} ({event.kv.key!r})"
                )
            self._check_previous(record, event)

    def _check_previous(self, record: WatchRecord, event: Event) -> None:
        kv = event.kv
        previous = self._canon.state_of_key(kv.key, kv.mod - 1)
        if event.kind == "put" and (kv.create == kv.mod) != (previous is None):
            raise self.violated(
                f"{name_of(record)}: the put of {kv.key!r} at revision {kv.mod} has create "
                f"revision {kv.create}, but the previous pair was {previous}"
            )
        expected = previous if record.prev_kv else None
        compacted = event.prev is None and kv.mod - 1 < self._canon.compacted
        if event.prev != expected and not compacted:
            raise self.violated(
                f"{name_of(record)}: the {event.kind} of {kv.key!r} at revision {kv.mod} has "
                f"prev_kv {event.prev}, expected {expected}"
            )
