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
        self._receivers: list[tuple[KeyReceiver, tuple[bytes, ...]]] = []
        """The list is replaced instead of modified, because a receiver may add or remove others."""
        self._roots: tuple[bytes, ...] = ()
        """The first segment of each prefix. One test against them rejects most other keys."""

    def add(self, receiver: KeyReceiver, prefixes: tuple[bytes, ...]) -> None:
        """Routes the changes under `prefixes` to `receiver`."""
        self._route([*self._receivers, (receiver, prefixes)])

    def remove(self, receiver: KeyReceiver) -> None:
        """Undoes `add`."""
        self._route([each for each in self._receivers if each[0] is not receiver])

    def _route(self, receivers: list[tuple[KeyReceiver, tuple[bytes, ...]]]) -> None:
        self._receivers = receivers
        roots = {_root_of(prefix) for _, prefixes in receivers for prefix in prefixes}
        self._roots = tuple(sorted(roots))

    def changed(self, changes: Sequence[Change] | None) -> None:
        """Routes the changes of a commit (see `observers.ChangeCallback`)."""
        if changes is None:
            for receiver, _ in self._receivers:
                receiver.missed_changes()
            self.revision = self.applied_revision()
            return
        roots = self._roots
        candidates = [change for change in changes if change.key.startswith(roots)]
        if candidates:
            for receiver, prefixes in self._receivers:
                matching = [change for change in candidates if change.key.startswith(prefixes)]
                if matching:
                    receiver.receive(matching)
        self.revision = changes[-1].revision


def _root_of(prefix: bytes) -> bytes:
    end = prefix.find(b"/", 1)
    return prefix if end < 0 else prefix[: end + 1]
