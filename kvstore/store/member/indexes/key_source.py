"""Routes the changes of each commit to the indexers of keys."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from kvstore.store.member.callbacks import Done
from kvstore.store.member.reads.read_jobs import Reading
from kvstore.store.statemachine import Change


class KeyReceiver(Protocol):
    """A `KeyIndexer`, as its source sees it."""

    def receive(self, changes: Sequence[Change]) -> None:
        """Takes changes that are under its prefixes."""

    def missed_changes(self) -> None:
        """Called instead if the changes after the source's `revision` are not listed."""


class _Route:
    def __init__(
        self, receiver: KeyReceiver, prefixes: tuple[bytes, ...], excluded: tuple[bytes, ...]
    ) -> None:
        self.receiver = receiver
        self.prefixes = prefixes
        self.excluded = excluded


class KeySource:
    """The keys of one member, as a source of changes."""

    def __init__(
        self, applied_revision: Callable[[], int], read: Callable[[Reading[None], Done[None]], None]
    ) -> None:
        """`read` runs a job on a view of the local state."""
        self.applied_revision = applied_revision
        self.read = read
        self.revision = 0
        """The revision up to which the receivers have been notified."""
        self._routes: list[_Route] = []
        """The list is replaced instead of modified, because a receiver may add or remove others."""
        self._roots: tuple[bytes, ...] = ()
        """The first segment of each prefix. One test against them rejects most other keys."""

    def add(
        self, receiver: KeyReceiver, prefixes: tuple[bytes, ...], excluded: tuple[bytes, ...]
    ) -> None:
        """Routes the changes under `prefixes`, except those under `excluded`, to `receiver`."""
        self._set_routes([*self._routes, _Route(receiver, prefixes, excluded)])

    def remove(self, receiver: KeyReceiver) -> None:
        """Undoes `add`."""
        self._set_routes([route for route in self._routes if route.receiver is not receiver])

    def _set_routes(self, routes: list[_Route]) -> None:
        self._routes = routes
        roots = {_root_of(prefix) for route in routes for prefix in route.prefixes}
        self._roots = tuple(sorted(roots))

    def changed(self, changes: Sequence[Change] | None) -> None:
        """Routes the changes of a commit (see `observers.ChangeCallback`)."""
        if changes is None:
            for route in self._routes:
                route.receiver.missed_changes()
            self.revision = self.applied_revision()
            return
        roots = self._roots
        for change in changes:
            if change.key.startswith(roots):
                self._distribute(changes)
                break
        self.revision = changes[-1].revision

    def _distribute(self, changes: Sequence[Change]) -> None:
        for route in self._routes:
            prefixes, excluded = route.prefixes, route.excluded
            matching = [
                change
                for change in changes
                if change.key.startswith(prefixes) and not change.key.startswith(excluded)
            ]
            if matching:
                route.receiver.receive(matching)


def _root_of(prefix: bytes) -> bytes:
    end = prefix.find(b"/", 1)
    return prefix if end < 0 else prefix[: end + 1]
