"""The three protocols through which the watch package reads the state machine.

`kvstore.store.statemachine` implements them. Tests use a small model.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, Protocol

PUT: Final = 0
DELETE: Final = 1


class KeyChange(Protocol):
    """A change to one key at one revision."""

    @property
    def revision(self) -> int: ...

    @property
    def kind(self) -> int:
        """PUT or DELETE."""

    @property
    def key(self) -> bytes: ...

    @property
    def kv(self) -> bytes:
        """The encoded mvccpb.KeyValue. For a deletion, only key and mod_revision are set."""

    @property
    def created(self) -> bool:
        """Whether this put created the key (version 1), which then has no previous value."""


class HistoryView(Protocol):
    """A consistent view of the store, pinned until it is closed."""

    @property
    def revision(self) -> int: ...

    @property
    def compact_revision(self) -> int:
        """The revision below which history was compacted; -1 if there was no compaction."""

    @property
    def lost_revisions(self) -> tuple[tuple[int, int], ...]:
        """For each restore, the last revision before those that it skipped, and the first after."""

    def changes(self, start_revision: int, stop_revision: int) -> Iterator[KeyChange]:
        """Yields all changes with start <= revision < stop, in ascending order.

        `start_revision` must not be below `compact_revision`. Changes at exactly that revision are
        still available (I36).
        """

    def previous(self, key: bytes, revision: int) -> bytes | None:
        """Returns the encoded KeyValue of `key` at `revision` (>= compact_revision), or None."""

    def close(self) -> None: ...


class History(Protocol):
    """The committed state. Its revision never decreases."""

    @property
    def revision(self) -> int: ...

    def view(self) -> HistoryView: ...

    def unswept_view(self) -> HistoryView:
        """Returns a view that ignores the compactions whose sweep has not begun."""

    def peek(self) -> HistoryView:
        """Returns a cheaper view, which must be closed before anything else uses the store."""
