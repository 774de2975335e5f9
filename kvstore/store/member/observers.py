"""The components that are notified of what a member applies, before any client gets a response.

All callbacks run synchronously on the event loop, in the middle of the member's work. They must not
block or raise, and must defer any slow work.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from kvstore.store.statemachine import AuthState, Change, Login

type ChangeCallback = Callable[[Sequence[Change] | None], None]
"""Receives the changes of a commit, in order. None means that there were too many to list, or that
a snapshot has replaced the state. Indexes never see that: `KeyIndexer` finds their changes."""
type AuthCallback = Callable[[AuthState, Sequence[Login]], None]


class Overlay(Protocol):
    """The layer on top of a member, which is the registry. It also takes part in lease expiry."""

    def members_changed(self) -> None:
        """Called after a change to the members or their attributes has been applied."""

    def leadership_changed(self, is_leader: bool) -> None:
        """Called when this member gains (True) or loses (False) leadership."""

    def renewed(self, lease_ids: Sequence[int], now: float) -> None:
        """Called on the leader when leases are renewed at lease time `now`."""

    def holds_lease(self, lease_id: int) -> bool:
        """Returns whether to keep a lease alive and renewable past its deadline. Leader only."""


class Observers:
    """The subscribers of one member."""

    def __init__(self) -> None:
        self._overlay: Overlay | None = None
        self._subscribers: list[ChangeCallback] = []
        self._auth_subscribers: list[AuthCallback] = []

    # ---- subscribing -----------------------------------------------------------------------

    def attach(self, overlay: Overlay) -> None:
        """Makes `overlay` the member's only overlay."""
        self._overlay = overlay

    def subscribe(self, callback: ChangeCallback) -> None:
        """Calls `callback` after each commit that changes a key. It is for the member's own parts;
        an index uses `KeyValues.follow`."""
        self._subscribers.append(callback)

    def subscribe_to_auth(self, callback: AuthCallback) -> None:
        """Passes each new authentication state, and each login, to `callback`."""
        self._auth_subscribers.append(callback)

    # ---- notifying -------------------------------------------------------------------------

    def changed(self, changes: Sequence[Change] | None) -> None:
        """Passes the changes of an applied batch to every subscriber.

        None means that the changes are not listed, because there were too many or a snapshot has
        replaced the state.
        """
        for callback in self._subscribers:
            callback(changes)

    def auth_changed(self, auth: AuthState, logins: Sequence[Login]) -> None:
        for callback in self._auth_subscribers:
            callback(auth, logins)

    def members_changed(self) -> None:
        if self._overlay is not None:
            self._overlay.members_changed()

    def leadership_changed(self, is_leader: bool) -> None:
        if self._overlay is not None:
            self._overlay.leadership_changed(is_leader)

    def renewed(self, lease_ids: Sequence[int], now: float) -> None:
        if self._overlay is not None:
            self._overlay.renewed(lease_ids, now)

    def holds_lease(self, lease_id: int) -> bool:
        """Returns whether the overlay keeps a lease alive although its deadline has passed."""
        return self._overlay is not None and self._overlay.holds_lease(lease_id)
