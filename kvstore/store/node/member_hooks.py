"""What a member tells a layer on top of it, and asks it. The member itself knows
nothing of that layer."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from kvstore.store.machine import Change

__all__ = ("Overlay",)


class Overlay(Protocol):
    """The layer on top of a member. All methods are called on the loop, in the middle of
    the member's work.

    So they must not wait, raise, or take long. Whatever takes long is put off.
    """

    def changed(self, changes: Sequence[Change] | None) -> None:
        """These changes were committed here, in ascending order. No client has been answered yet.

        None means that there were too many to list, or that the whole state was replaced. It can
        then be read anew.
        """

    def members_changed(self) -> None:
        """The cluster's members have changed, or what is known of them, as of
        what was applied here."""

    def led(self, leads: bool) -> None:
        """This member begins to lead (True), or leads no more."""

    def renewed(self, lease_ids: Sequence[int], now: float) -> None:
        """These leases were renewed at lease time `now`. Only called while this member leads."""

    def held(self, lease_id: int) -> bool:
        """Whether a lease goes on although its time is over. It can then still be renewed.

        This is only called while this member leads.
        """
