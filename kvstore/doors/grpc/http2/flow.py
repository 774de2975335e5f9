"""Flow control: how much the client may send, and how much may be sent to it."""

from __future__ import annotations

from typing import Final

__all__ = ("DEFAULT_WINDOW", "MAX_WINDOW", "ReceiveWindow")

DEFAULT_WINDOW: Final = 65_535
"""How many bytes either side may send before any SETTINGS or WINDOW_UPDATE."""
MAX_WINDOW: Final = 2**31 - 1


class ReceiveWindow:
    """Counts what the client sends, and allows it to send more in few, large steps."""

    __slots__ = ("_low", "_owed", "left")

    def __init__(self, size: int) -> None:
        self.left = size
        """How many bytes the client may still send."""
        self._owed = 0
        self._low = size // 2

    def take(self, count: int) -> bool:
        """Counts bytes that have arrived. Returns False if the client was not
        allowed to send them."""
        self.left -= count
        return self.left >= 0

    def give_back(self, count: int) -> int:
        """Counts bytes that need no more room. Returns the increment to announce now, or 0 if it is
        not worth a frame yet."""
        self._owed += count
        if self._owed < self._low:
            return 0
        increment, self._owed = self._owed, 0
        self.left += increment
        return increment

    def pass_through(self, count: int) -> int:
        """Does `take` and `give_back` for bytes that are read as they arrive. Returns the
        increment, or -1 if the client was not allowed to send them. Then nothing is counted."""
        if count > self.left:
            return -1
        self.left -= count
        self._owed += count
        return 0 if self._owed < self._low else self.give_back(0)
