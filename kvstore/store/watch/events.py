"""Events shared by many watchers, encoded at most once with and once without prev_kv."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from kvstore.store.watch.encoding import event_field
from kvstore.store.watch.history import DELETE, HistoryView, KeyChange


class PreviousValues:
    """Looks up previous values, opening a view of the store on first use."""

    __slots__ = ("_open_view", "_view", "size_bytes")

    def __init__(self, open_view: Callable[[], HistoryView]) -> None:
        self._open_view = open_view
        self._view: HistoryView | None = None
        self.size_bytes = 0
        """The size of the values that have been encoded."""

    def view(self) -> HistoryView:
        """Returns the view that serves all lookups."""
        if self._view is None:
            self._view = self._open_view()
        return self._view

    def previous(self, change: KeyChange) -> bytes | None:
        """Returns the key's value before `change`, or None if it did not exist or was compacted."""
        if change.created and change.kind != DELETE:
            return None
        view = self.view()
        revision = change.revision - 1
        if revision < view.compact_revision:
            return None
        return view.previous(change.key, revision)

    def close(self) -> None:
        """Closes the view if it was opened."""
        if self._view is not None:
            self._view.close()
            self._view = None


class SharedEvent:
    """A change with its cached `events` field encodings, with and without the previous value."""

    __slots__ = ("_full", "_plain", "change")

    def __init__(self, change: KeyChange) -> None:
        self.change = change
        self._plain: bytes | None = None
        self._full: bytes | None = None

    def plain(self) -> bytes:
        """Returns the encoding without prev_kv."""
        if self._plain is None:
            self._plain = event_field(self.change.kind, self.change.kv, None)
        return self._plain

    def full(self, lookup: PreviousValues) -> bytes:
        """Returns the encoding with prev_kv, if a previous value exists."""
        if self._full is None:
            previous = lookup.previous(self.change)
            if previous is None:
                self._full = self.plain()
            else:
                self._full = event_field(self.change.kind, self.change.kv, previous)
                lookup.size_bytes += len(previous)
        return self._full

    @staticmethod
    def filtered(events: Iterable[SharedEvent], drops: int) -> list[SharedEvent]:
        """Returns the events that pass a watcher's filters."""
        return [event for event in events if not drops >> event.change.kind & 1]
