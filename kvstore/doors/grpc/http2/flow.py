"""HTTP/2 flow control windows."""

from __future__ import annotations

from typing import Final

__all__ = ("DEFAULT_WINDOW", "MAX_WINDOW", "ReceiveWindow")

DEFAULT_WINDOW: Final = 65_535
"""Initial window size in both directions, before any SETTINGS or WINDOW_UPDATE."""
MAX_WINDOW: Final = 2**31 - 1


class ReceiveWindow:
    """Tracks received bytes and replenishes the client's window in a few large increments."""

    __slots__ = ("_low", "_owed", "left")

    def __init__(self, size: int) -> None:
        self.left = size
        """Bytes that the client may still send."""
        self._owed = 0
        self._low = size // 2

    def take(self, count: int) -> bool:
        """Consumes window for received bytes. Returns False if the client exceeded the window."""
        self.left -= count
        return self.left >= 0

    def give_back(self, count: int) -> int:
        """Releases window for processed bytes. Returns the increment to send now, or 0 if it is too
        small to justify a frame."""
        self._owed += count
        if self._owed < self._low:
            return 0
        increment, self._owed = self._owed, 0
        self.left += increment
        return increment

    def pass_through(self, count: int) -> int:
        """Combines `take` and `give_back` for bytes that are processed immediately.

        Returns the increment, or -1, without consuming anything, if the client exceeded the window.
        """
        if count > self.left:
            return -1
        self.left -= count
        self._owed += count
        return 0 if self._owed < self._low else self.give_back(0)
