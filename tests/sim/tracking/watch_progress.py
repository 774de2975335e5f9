"""Helpers for the watch invariants: per-watch state and expected events."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from tests.linear.history import Event, WatchRecord, WatchResponse, covers

if TYPE_CHECKING:
    from tests.sim.tracking.canonical_history import CanonicalHistory

__all__ = ("WatchProgress", "PerWatchState", "initial_progress", "name_of", "expected_events")


class PerWatchState[M]:
    """Per-watch state. Holds a reference to each record so that its `id` is not reused."""

    def __init__(self, make: Callable[[WatchRecord], M]) -> None:
        self._make = make
        self._of: dict[int, tuple[WatchRecord, M]] = {}

    def of(self, record: WatchRecord) -> M:
        """Returns the state for this watch, creating it if needed."""
        entry = self._of.get(id(record))
        if entry is None:
            entry = self._of[id(record)] = (record, self._make(record))
        return entry[1]


class WatchProgress:
    """The progress of a watch, as seen by its client."""

    def __init__(self, record: WatchRecord) -> None:
        self.position = record.start_revision - 1
        """The revision through which all expected events were delivered, or -1 if unknown."""
        self.fragments: list[Event] = []
        """Buffered events of an incomplete fragmented response."""

    def take(self, response: WatchResponse) -> tuple[Event, ...] | None:
        """Returns the events of a complete response, or None while fragments are missing."""
        if response.created and self.position < 0:
            self.position = response.revision
        self.fragments += response.events
        if response.fragment:
            return None
        events, self.fragments = tuple(self.fragments), []
        return events


def initial_progress(record: WatchRecord) -> WatchProgress:
    """Returns the initial progress of a watch."""
    return WatchProgress(record)


def expected_events(
    canon: CanonicalHistory, record: WatchRecord, after: int, upto: int
) -> list[Event]:
    """Returns the events with after < revision ≤ upto that match the watch's range and filters."""
    return [
        event
        for revision in range(after + 1, upto + 1)
        for event in canon.events.get(revision, ())
        if covers(record.key, record.end, event.kv.key) and event.kind not in record.filters
    ]


def name_of(record: WatchRecord) -> str:
    """Describes a watch for violation messages."""
    return (
        f"the watch of client {record.client} on {record.key!r}"
        f"{'' if record.end is None else f' … {record.end!r}'} from {record.start_revision}"
    )
