"""Charges a feed to the member's account of memory.

Each selection has its own feed, so small requests can make a member keep many copies of a large
service's tables and events. All of them can be rebuilt, and a feed discards them if there is no
room.
"""

from __future__ import annotations

from typing import Final

from kvstore.base.memory import MEMORY, Reservation

ITEM_BYTES: Final = 128
"""The memory for one event, or for one instance in a table, apart from the instance's own."""
_ALLOWANCE_BYTES: Final = 4096
"""What a feed may keep even if there is no room."""
_EMPTY_FEED_BYTES: Final = 4096


class FeedMemory:
    """The reservations of one feed."""

    def __init__(self) -> None:
        """Raises TOO_MANY_REQUESTS if the member has no room for another feed."""
        self._state = Reservation(MEMORY.state)
        self._state.resize(_EMPTY_FEED_BYTES + _ALLOWANCE_BYTES)
        self._events = Reservation(MEMORY.events)

    def has_room(self, size_bytes: int) -> bool:
        """Returns whether the feed may keep this much. Half of the share is left to watchers of
        keys."""
        share, more_bytes = self._events.share, self._more_bytes(size_bytes)
        return more_bytes <= 0 or share.used_bytes + more_bytes <= share.limit_bytes // 2

    def record(self, size_bytes: int) -> None:
        """Records how much the feed keeps."""
        self._events.charge(self._more_bytes(size_bytes))

    def release(self) -> None:
        """Returns all memory."""
        self._state.release()
        self._events.release()

    def _more_bytes(self, size_bytes: int) -> int:
        return max(size_bytes - _ALLOWANCE_BYTES, 0) - self._events.size_bytes
