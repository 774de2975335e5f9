"""The events of a feed, and which subscribers receive the final event of an instance.

A watch delivers the removal of every instance that it has reported, even if the instance had left
the selection by then. No state per subscriber is needed to decide that. A watch has reported an
instance if the instance was selected at any revision since the watch's first snapshot, so a feed
only remembers when each instance left its selection.

A feed does not know what was selected before it was created or before a gap in the catalog. A
watch that is older than that receives the removal of every instance that it may have reported.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from kvstore.model.instances import REGISTERED, Reason
from kvstore.model.names import InstanceName
from kvstore.registry.catalog_entries import CatalogEntry, Delta
from kvstore.registry.history import Removal
from kvstore.registry.selection import HealthFilter, Selection

_ENTERED: Final = Reason("updated", "selected because other instances changed")
_LEFT: Final = Reason("updated", "no longer selected because other instances changed")
_NEVER: Final = 0
_ELSEWHERE: Final = 1
"""Stands for the revision at which an instance left, if it was only outranked by others here.
Another member, which groups changes differently, may have selected it briefly. Only resumed watches
are older than this revision."""


class FeedEvent(NamedTuple):
    """A change to the set of selected instances, or the removal of one that was in it."""

    event: str
    reason: Reason
    revision: int
    entry: CatalogEntry
    """The current entry, or the last one if the instance was removed."""
    left: bool
    """Whether the instance is no longer selected."""
    left_at: int = 0
    """For the removal of an instance that had already left the selection, the revision at which it
    left. Otherwise 0."""

    def concerns(self, started_at: int) -> bool:
        """Returns whether a watch whose first snapshot had this revision receives the event."""
        return not self.left_at or started_at < self.left_at


class EventBuilder:
    """Builds the events of one selection from every change after a revision, in order.

    It holds at most one number for each registered instance that is not selected.
    """

    def __init__(self, selection: Selection, revision: int) -> None:
        self._selection = selection
        self._revision = revision
        self._left_at: dict[InstanceName, int] = {}
        """The revision at which each instance left the selection, `_NEVER` or `_ELSEWHERE`."""

    @property
    def unselected_count(self) -> int:
        """The number of instances for which it holds a number."""
        return len(self._left_at)

    def changed(self, delta: Delta, *, was: bool, now: bool) -> FeedEvent | None:
        """Returns the event for a change, if any. `was` and `now` tell whether the instance is
        selected before and after it."""
        before, is_removal = delta.before, delta.after is None
        if was or now:
            self._record(delta.name, delta.revision, left=not (now or is_removal))
            return _event(delta, left=not now)
        if before is None:
            return None
        left_at = self._take_left_at(before)
        if is_removal:
            return None if left_at == _NEVER else _event(delta, left=True, left_at=left_at)
        if left_at != _NEVER or self._predates(before):
            self._left_at[before.name] = left_at
        return None

    def moved(self, entry: CatalogEntry, revision: int, *, left: bool) -> FeedEvent:
        """Returns the event for an instance that left or entered because others changed."""
        self._record(entry.name, revision, left=left)
        return FeedEvent("updated", _LEFT if left else _ENTERED, revision, entry, left)

    def missed(
        self, removals: Iterable[Removal], snapshot: Sequence[CatalogEntry]
    ) -> list[FeedEvent]:
        """Returns the events that accompany a snapshot, given the removals that it skips.

        Clients apply the events after the snapshot. An instance that has registered again therefore
        gets that event as well, or its removal would drop its successor.
        """
        events = [
            _event(removal.delta, left=True)
            for removal in removals
            if removal.earlier is None or not self._was_never_selected(removal.earlier)
        ]
        removed = {event.entry.name for event in events}
        events += [_registration(entry) for entry in snapshot if entry.name in removed]
        events.sort(key=lambda event: event.revision)
        return events

    def _record(self, name: InstanceName, revision: int, *, left: bool) -> None:
        if left:
            self._left_at[name] = revision
        else:
            self._left_at.pop(name, None)

    def _predates(self, entry: CatalogEntry) -> bool:
        return entry.created <= self._revision

    def _take_left_at(self, entry: CatalogEntry) -> int:
        """Removes and returns the last revision at which an unselected instance can have left."""
        left_at = self._left_at.pop(entry.name, None)
        if left_at is None:
            is_unknown = self._predates(entry) and not self._was_never_selected(entry)
            left_at = self._revision if is_unknown else _NEVER
        return _ELSEWHERE if left_at == _NEVER and self._qualifies(entry) else left_at

    def _was_never_selected(self, entry: CatalogEntry) -> bool:
        return entry.revision == entry.created and not self._qualifies(entry)

    def _qualifies(self, entry: CatalogEntry) -> bool:
        """Returns whether the selection takes this state, unless other instances outrank it."""
        instance, selection = entry.instance, self._selection
        if instance is None:
            return False
        if selection.health is HealthFilter.HEALTHY_OR_ELSE_ALL:
            return selection.matches(instance)
        return selection.takes(instance)


def _registration(entry: CatalogEntry) -> FeedEvent:
    """Returns the event that created an instance, but with its current state."""
    reason = None if entry.revision == entry.created else REGISTERED
    return _event(Delta(entry.created, None, entry, reason), left=False)


def _event(delta: Delta, *, left: bool, left_at: int = 0) -> FeedEvent:
    entry = delta.after
    if entry is None or entry.instance is None:
        # Removed, or overwritten with an invalid value.
        entry = delta.before or entry
    assert entry is not None
    return FeedEvent(delta.event, delta.reason, delta.revision, entry, left, left_at)
