"""The hooks through which a higher layer, such as the registry, observes and extends a member."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from kvstore.store.statemachine import Change


class Overlay(Protocol):
    """A layer on top of a member.

    All methods are called synchronously on the event loop, in the middle of the member's work. They
    must not block or raise, and must defer any slow work.
    """

    def changed(self, changes: Sequence[Change] | None) -> None:
        """Called with locally committed changes, in order, before any client gets a response.

        None means that there were too many changes to list or that the whole state was replaced, so
        the overlay must reload it.
        """

    def members_changed(self) -> None:
        """Called after a change to the members or their attributes has been applied."""

    def leadership_changed(self, is_leader: bool) -> None:
        """Called when this member gains (True) or loses (False) leadership."""

    def renewed(self, lease_ids: Sequence[int], now: float) -> None:
        """Called on the leader when leases are renewed at lease time `now`."""

    def holds_lease(self, lease_id: int) -> bool:
        """Returns whether to keep a lease alive and renewable past its deadline. Leader only."""
