"""HTTP/2 flow control windows."""

from __future__ import annotations

from typing import Final

DEFAULT_WINDOW: Final = 65_535
"""Initial window size in both directions, before any SETTINGS or WINDOW_UPDATE."""
MAX_WINDOW: Final = 2**31 - 1


class ReceiveWindow:
    """Tracks received bytes and replenishes the client's window in a few large increments."""

    __slots__ = ("_threshold", "_unannounced", "remaining")

    def __init__(self, size: int) -> None:
        self.remaining = size
        """Bytes that the client may still send."""
        self._unannounced = 0
        self._threshold = size // 2

    def take(self, count: int) -> bool:
        """Consumes window for received bytes. Returns False if the client exceeded the window."""
        self.remaining -= count
        return self.remaining >= 0

    def release(self, count: int) -> int:
        """Releases window for processed bytes. Returns the increment to send now, or 0 if it is too
        small to justify a frame."""
        self._unannounced += count
        if self._unannounced < self._threshold:
            return 0
        increment, self._unannounced = self._unannounced, 0
        self.remaining += increment
        return increment

    def pass_through(self, count: int) -> int:
        """Combines `take` and `release` for bytes that are processed immediately.

        Returns the increment, or -1, without consuming anything, if the client exceeded the window.
        """
        if count > self.remaining:
            return -1
        self.remaining -= count
        self._unannounced += count
        return 0 if self._unannounced < self._threshold else self.release(0)
