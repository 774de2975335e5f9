"""Decides when the history must give way because the disk would be full before the quota is.

This is the fourth step of `disk_space`, which also sets the limit.
"""

from __future__ import annotations

from typing import Final

KEPT_BYTES: Final = 16 * 1024**2
"""This much history stays however full the disk is, because lagging watchers need it."""
_GROWTH_BYTES: Final = KEPT_BYTES // 4
_STEP_DIVISOR: Final = 8
"""A step frees this fraction of the store in addition to the excess."""


class DiskHeadroom:
    """Compares the size of the store with what its disk can hold."""

    def __init__(self) -> None:
        self._excess_bytes = 0
        self._smallest_bytes: int | None = None
        """The smallest size of the store since the disk became short, or since the last step."""

    def update(self, used_bytes: int, limit_bytes: int) -> None:
        """Records a measurement."""
        self._excess_bytes = max(used_bytes - max(limit_bytes, KEPT_BYTES), 0)
        if not self._excess_bytes:
            self._smallest_bytes = None
        elif self._smallest_bytes is None or used_bytes < self._smallest_bytes:
            self._smallest_bytes = used_bytes

    @property
    def is_short(self) -> bool:
        """Whether the store is too large for its disk."""
        return self._excess_bytes > 0

    def take_step(self, used_bytes: int, is_needed: bool) -> int:
        """Returns how much to free, which is 0 unless the store grows or a write needs space."""
        if self._smallest_bytes is None:
            return 0
        if not is_needed and used_bytes < self._smallest_bytes + _GROWTH_BYTES:
            return 0
        self._smallest_bytes = used_bytes
        return self._excess_bytes + used_bytes // _STEP_DIVISOR
